//! The sharings that this node trusts its state with.
//!
//! A received state names its own voters, so a few liars or former members can forge one and confirm it. They cannot forge who holds a real
//! sharing. A share is therefore used, dealt or made only if `t` holders of the sharing in force have confirmed the state, or if this node
//! made it from such a sharing. Only holders count that trust the sharing themselves, or one deceived node would vouch for the next.
//!
//! The record names sharings by their transcripts, because a forged ceremony can have any epoch and public key. It is in the sealed store,
//! so it is lost and rolled back together with the state that it is about. Source: ADR 0055.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context as _;
use dstack_actors::ceremony::{ShareTrust, Sharing};
use dstack_protocol::{Seat, Wire as _, wire_layout};
use dstack_storage::LogStore;
use tokio::sync::watch;
use tracing::warn;

const RECORD: &str = "trusted-sharings";

/// Transcripts of the sharing that a node trusts, and of the last one that it made from it. They may be equal, and are zero at first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Transcripts {
    source: [u8; 32],
    made: [u8; 32],
}

wire_layout! {
    Transcripts, max 64;
    source,
    made,
}

impl Transcripts {
    fn contains(&self, sharing: &Sharing) -> bool {
        [self.source, self.made].contains(&sharing.transcript)
    }
}

pub(crate) struct TrustedSharings {
    store: Arc<LogStore>,
    own: Mutex<Transcripts>,
    /// The seats that last confirmed the state, each with the sharings that it trusts.
    witnesses: Mutex<BTreeMap<Seat, Transcripts>>,
    /// The sharing that waits for a confirmation.
    pub(crate) awaited: watch::Sender<Sharing>,
}

impl TrustedSharings {
    pub(crate) fn load(store: Arc<LogStore>) -> anyhow::Result<Self> {
        let stored = store.load_state(RECORD).context("store")?.and_then(|bytes| Transcripts::decode(&bytes).ok());
        Ok(Self { store, own: Mutex::new(stored.unwrap_or_default()), witnesses: Mutex::default(), awaited: watch::Sender::default() })
    }

    pub(crate) fn own(&self) -> Transcripts {
        *self.own.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note_witnesses(&self, witnesses: BTreeMap<Seat, Transcripts>) {
        *self.witnesses.lock().unwrap_or_else(PoisonError::into_inner) = witnesses;
    }

    /// Whether the state is confirmed for `sharing`. The record follows the witnesses.
    pub(crate) fn is_trusted(&self, sharing: &Sharing) -> bool {
        if self.own().contains(sharing) {
            return true;
        }
        let witnesses = self.witnesses.lock().unwrap_or_else(PoisonError::into_inner);
        let trusting = sharing.holders.iter().filter_map(|seat| witnesses.get(seat)).filter(|trusted| trusted.contains(sharing));
        let is_witnessed = trusting.count() >= usize::from(sharing.t).max(2);
        if is_witnessed {
            self.record(Transcripts { source: sharing.transcript, made: sharing.transcript });
        }
        is_witnessed
    }

    fn record(&self, transcripts: Transcripts) {
        *self.own.lock().unwrap_or_else(PoisonError::into_inner) = transcripts;
        if let Err(error) = self.store.save_state(RECORD, &transcripts.encode()) {
            warn!(%error, "the trusted sharing is not stored; after a restart the other holders must confirm this node's state");
        }
    }
}

impl ShareTrust for TrustedSharings {
    fn allows(&self, sharing: &Sharing) -> bool {
        let is_trusted = self.is_trusted(sharing);
        if !is_trusted {
            self.awaited.send_replace(sharing.clone());
        }
        is_trusted
    }

    fn note_made(&self, from: Option<&Sharing>, made: [u8; 32]) {
        if from.is_none_or(|sharing| self.own().contains(sharing)) {
            self.record(Transcripts { source: from.map_or(made, |sharing| sharing.transcript), made });
        }
    }
}

#[cfg(test)]
mod tests {
    use dstack_secret::Secret;
    use dstack_storage::{EngineKind, RecordKey, StoreConfig};

    use super::*;

    fn store() -> Arc<LogStore> {
        let key = RecordKey::new(Secret::take(&mut [1; 32]));
        Arc::new(LogStore::open(&StoreConfig::new(EngineKind::Memory, ""), &key).unwrap())
    }

    fn sharing(mark: u8) -> Sharing {
        Sharing { transcript: [mark; 32], t: 3, holders: [1, 2, 3, 6].map(Seat).into() }
    }

    fn witnesses(marks: &[(u16, u8)]) -> BTreeMap<Seat, Transcripts> {
        marks.iter().map(|(seat, mark)| (Seat(*seat), Transcripts { source: [*mark; 32], made: [*mark; 32] })).collect()
    }

    #[test]
    fn deceived_holders_and_former_members_are_no_witnesses() {
        let allows = |marks: &[(u16, u8)]| {
            let trust = TrustedSharings::load(store()).unwrap();
            trust.note_witnesses(witnesses(marks));
            trust.allows(&sharing(9))
        };
        assert!(allows(&[(1, 9), (2, 9), (6, 9)]));
        assert!(!allows(&[(1, 9), (2, 9)]), "half of the holders are fewer than t");
        assert!(!allows(&[(1, 9), (2, 9), (6, 0)]), "seat 6 has lost its records too");
        assert!(!allows(&[(1, 9), (2, 9), (6, 3)]), "seat 6 runs on an old disk");
        assert!(!allows(&[(1, 9), (4, 9), (5, 9), (7, 9)]));
    }

    #[test]
    fn trust_outlives_a_restart_and_grows_only_from_a_trusted_sharing() {
        let store = store();
        let start = || TrustedSharings::load(Arc::clone(&store)).unwrap();
        start().note_made(Some(&sharing(8)), [9; 32]);
        start().note_made(None, [7; 32]);
        assert!(!start().allows(&sharing(9)), "neither a restart nor a forged ceremony opens the real sharing");
        let confirmed = start();
        confirmed.note_witnesses(witnesses(&[(1, 9), (2, 9), (6, 9)]));
        assert!(confirmed.allows(&sharing(9)));
        assert!(!start().allows(&sharing(10)), "a file that the host kept from another life");
        start().note_made(Some(&sharing(9)), [10; 32]);
        assert!(start().allows(&sharing(10)));
        assert!(start().allows(&sharing(9)), "the attempt may be aborted");
    }
}
