//! Observer of applied commands, which passes their effects and the applied index on to the duties.
//!
//! Never: blocks the apply task.

use std::sync::{Arc, OnceLock, Weak};

use dstack_actors::receipt_cache::ReceiptCache;
use dstack_ledger::Effect;
use dstack_raft::{AppliedAt, AppliedObserver};
use tokio::sync::{mpsc, watch};

use crate::tree_heads::TreeHeads;

/// The tree heads need the log, so they are filled in after Raft has started.
pub(crate) type LateHeads = Arc<OnceLock<Weak<TreeHeads>>>;

/// Queue of the effects of applied commands, for [`crate::tasks::spawn`].
pub struct Effects(pub(crate) mpsc::UnboundedReceiver<AppliedEffect>);

#[derive(Debug)]
pub(crate) struct AppliedEffect {
    pub(crate) effect: Effect,
    /// Whether the entry was applied before the last restart.
    pub(crate) replayed: bool,
}

pub(crate) struct Observer {
    receipt_cache: Arc<ReceiptCache>,
    heads: LateHeads,
    effects: mpsc::UnboundedSender<AppliedEffect>,
    applied: watch::Sender<u64>,
    changes: watch::Sender<u64>,
}

/// The index of the last applied entry, and that of the last one that changed more than a release does.
pub(crate) struct Progress {
    pub(crate) applied: watch::Receiver<u64>,
    pub(crate) changes: watch::Receiver<u64>,
}

impl Observer {
    pub(crate) fn new(receipt_cache: Arc<ReceiptCache>, heads: LateHeads) -> (Self, Effects, Progress) {
        // The consumer never waits for the log, so the queue holds only what is applied between two of its turns.
        let (effects, noted) = mpsc::unbounded_channel();
        let (applied, changes) = (watch::Sender::new(0), watch::Sender::new(0));
        let progress = Progress { applied: applied.subscribe(), changes: changes.subscribe() };
        (Self { receipt_cache, heads, effects, applied, changes }, Effects(noted), progress)
    }
}

impl AppliedObserver for Observer {
    fn applied(&self, at: AppliedAt, effects: Vec<Effect>) {
        if effects.iter().any(|effect| matches!(effect, Effect::Changed(_))) {
            self.changes.send_replace(at.index);
        }
        for effect in effects {
            match effect {
                Effect::IntentsRecorded(receipts) => self.receipt_cache.post(receipts),
                Effect::BeaconApplied { log_time, .. } => self.receipt_cache.expire(log_time),
                effect => {
                    // At shutdown nobody listens any more.
                    let _ = self.effects.send(AppliedEffect { effect, replayed: at.replayed });
                }
            }
        }
        self.applied.send_replace(at.index);
    }

    fn is_transferable(&self, size: u64) -> bool {
        self.heads.get().and_then(Weak::upgrade).is_some_and(|heads| heads.is_stored(size))
    }

    fn restored(&self, index: u64) {
        self.applied.send_replace(index);
        self.changes.send_replace(index);
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::RefusalCode;
    use dstack_protocol::log::RecordKind;

    use super::*;

    #[test]
    fn releases_and_refusals_wake_no_search_of_the_apps() {
        let (observer, _effects, progress) = Observer::new(Arc::default(), LateHeads::default());
        let seen = || (*progress.applied.borrow(), *progress.changes.borrow());
        let apply = |index, effect| observer.applied(AppliedAt { index, term: 1, replayed: false }, vec![effect]);
        apply(1, Effect::Changed(RecordKind::Env));
        apply(2, Effect::IntentsRecorded(Vec::new()));
        apply(3, Effect::Rejected { kind: RecordKind::Env, code: RefusalCode::EnvKeyPinned });
        assert_eq!(seen(), (3, 1));
        observer.restored(9);
        assert_eq!(seen(), (9, 9));
    }
}
