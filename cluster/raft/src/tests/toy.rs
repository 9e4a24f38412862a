//! Minimal state machine for tests: an ordered map with leaves, checkpoints and seats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dstack_protocol::Seat;

use dstack_ledger::{Applied, EntryId, Leaf, Machine};

/// `set <key> <value>`, `checkpoint`, `seats <n>,<n>`; anything else is refused, never a panic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Toy {
    pub(crate) map: BTreeMap<String, String>,
    pub(crate) size: u64,
    /// The sets of voters so far.
    pub(crate) seats: Vec<BTreeSet<u16>>,
    pub(crate) at_checkpoint: bool,
    pub(crate) entry: (u64, u64, u64),
    /// Set in tests that need snapshots anywhere.
    pub(crate) checkpoint_everywhere: bool,
}

impl Machine for Toy {
    type Effect = u64;

    fn enter(&mut self, entry: EntryId) {
        self.entry = (entry.term, entry.leader, entry.index);
    }

    fn entry(&self) -> Option<EntryId> {
        let (term, leader, index) = self.entry;
        Some(EntryId { term, leader, index })
    }

    fn apply(&mut self, command: &[u8]) -> Applied<u64> {
        let text = String::from_utf8_lossy(command).into_owned();
        let words: Vec<&str> = text.splitn(3, ' ').collect();
        self.at_checkpoint = false;
        let response = match words.as_slice() {
            ["set", key, value] => {
                let before = self.map.insert((*key).to_owned(), (*value).to_owned());
                format!("was {}", before.as_deref().unwrap_or("nothing"))
            }
            ["checkpoint"] => {
                self.at_checkpoint = true;
                "checkpoint".to_owned()
            }
            ["seats", list] => {
                self.seats.push(list.split(',').filter_map(|seat| seat.parse().ok()).collect());
                "seats".to_owned()
            }
            _ => "refused".to_owned(),
        };
        let leaf = Leaf { pos: self.size, record: response.clone().into_bytes(), body: command.to_vec() };
        self.size += 1;
        Applied { response: response.into_bytes(), leaves: vec![leaf], effects: vec![self.size] }
    }

    fn snapshot(&self) -> Arc<Vec<u8>> {
        Arc::new(postcard::to_stdvec(&(&self.map, self.size, &self.seats, self.entry)).unwrap_or_default())
    }

    fn restored(&self, snapshot: &[u8]) -> Result<Self, String> {
        type Stored = (BTreeMap<String, String>, u64, Vec<BTreeSet<u16>>, (u64, u64, u64));
        let (map, size, seats, entry): Stored = postcard::from_bytes(snapshot).map_err(|error| error.to_string())?;
        if size < self.size {
            return Err("older than the applied state".to_owned());
        }
        Ok(Self { map, size, seats, entry, at_checkpoint: true, checkpoint_everywhere: self.checkpoint_everywhere })
    }

    fn at_checkpoint(&self) -> bool {
        self.at_checkpoint || self.checkpoint_everywhere
    }

    fn size(&self) -> u64 {
        self.size
    }

    fn voter_sets(&self) -> Option<Vec<BTreeSet<Seat>>> {
        (!self.seats.is_empty()).then(|| self.seats.iter().map(|set| set.iter().copied().map(Seat).collect()).collect())
    }
}
