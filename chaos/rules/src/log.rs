//! Audit log of a run, assembled from the leaves that were observed at honest nodes.
//!
//! Source: threshold.md §2.6; RFC 6962 §2.1.

use std::collections::BTreeMap;

use dstack_protocol::codec::sha256;
use dstack_protocol::genesis::Genesis;
use dstack_protocol::log::{Record, RecordKind};
use dstack_protocol::release::Intent;
use dstack_protocol::{Seat, Wire};

use crate::history::{Digest, Event, Timed};

/// A leaf, with the event and the node of its first observation.
#[derive(Clone, Copy)]
pub(crate) struct Leaf<'a> {
    pub(crate) event: usize,
    pub(crate) node: Seat,
    pub(crate) record: &'a Record,
    pub(crate) body: &'a [u8],
}

impl Leaf<'_> {
    /// The body, if the leaf is of this kind and has this outcome.
    pub(crate) fn decode<T: Wire>(&self, kind: RecordKind, outcome: u16) -> Option<T> {
        (self.record.kind == kind && self.record.outcome == outcome).then(|| T::decode(self.body).ok())?
    }

    pub(crate) fn accepted<T: Wire>(&self, kind: RecordKind) -> Option<T> {
        self.decode(kind, 0)
    }
}

pub(crate) struct Log<'a> {
    /// The distinct leaves of each position, in the order of observation. There is more than one only if logs diverge.
    observed: BTreeMap<u64, Vec<Leaf<'a>>>,
    /// The first leaf of each position, up to the first position that was not observed before an equivocation.
    pub(crate) agreed: Vec<Leaf<'a>>,
    /// Whether a position below the last one was never observed. The absence of a leaf then proves nothing.
    pub(crate) has_gap: bool,
    pub(crate) genesis: Option<Genesis>,
    /// The accepted intents of all nodes by intent id and position.
    pub(crate) intents: BTreeMap<(Digest, u64), Intent>,
    /// The hashes of the complete subtrees of `agreed`, by height.
    subtrees: Vec<Vec<Digest>>,
}

impl<'a> Log<'a> {
    /// Assembles the log. The first `trusted` events precede any equivocation.
    pub(crate) fn of(events: &'a [Timed], trusted: usize) -> Self {
        let (mut observed, mut intents) = (BTreeMap::<u64, Vec<Leaf<'a>>>::new(), BTreeMap::new());
        for (event, timed) in events.iter().enumerate() {
            let Event::Leaf { node, record, body } = &timed.event else { continue };
            let known = observed.entry(record.pos).or_default();
            if !known.iter().any(|leaf| leaf.record == record && leaf.body == body) {
                let leaf = Leaf { event, node: *node, record, body };
                intents.extend(leaf.accepted(RecordKind::Intent).map(|intent| ((sha256(&[body]), record.pos), intent)));
                known.push(leaf);
            }
        }
        let agreed: Vec<_> = (0..).map_while(|pos| observed.get(&pos)?.first().copied().filter(|leaf| leaf.event < trusted)).collect();
        let hashes: Vec<Digest> = agreed.iter().map(|leaf| leaf.record.leaf()).collect();
        let subtrees = std::iter::successors(Some(hashes), |level| {
            (level.len() > 1).then(|| level.as_chunks::<2>().0.iter().map(|pair| sha256(&[&[1], pair.as_flattened()])).collect())
        });
        Self {
            has_gap: observed.keys().next_back().is_some_and(|last| *last >= observed.len() as u64),
            genesis: agreed.first().and_then(|leaf| leaf.accepted(RecordKind::Genesis)),
            subtrees: subtrees.collect(),
            observed,
            agreed,
            intents,
        }
    }

    /// The distinct leaves of all nodes, by position.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Leaf<'a>> {
        self.observed.values().flatten()
    }

    /// The distinct leaves at one position, in the order of observation.
    pub(crate) fn at(&self, pos: u64) -> &[Leaf<'a>] {
        self.observed.get(&pos).map_or(&[], Vec::as_slice)
    }

    /// The Merkle root of the first `size` agreed leaves; `None` if there are fewer.
    pub(crate) fn root(&self, size: u64) -> Option<Digest> {
        let size = usize::try_from(size).ok().filter(|size| *size <= self.agreed.len())?;
        let levels = self.subtrees.iter().enumerate().filter(|(height, _)| (size >> height) & 1 == 1);
        let peaks = levels.filter_map(|(height, level)| level.get((size >> height) - 1).copied());
        Some(peaks.reduce(|right, left| sha256(&[&[1], &left, &right])).unwrap_or_else(|| sha256(&[])))
    }
}
