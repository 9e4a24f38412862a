//! Limits on how far and how often a peer can raise this node's term.
//!
//! Raft adopts any higher term. A malicious member could exhaust the terms that way, or restart every election before it ends.
//! Source: ADR 0039.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use dstack_ratls::Now;
use tokio::{sync::watch, time::Instant};

use crate::types::LogId;

/// The ceiling of a node whose clock is not set. Honest elections never reach it.
const CEILING_MIN: u64 = 1 << 32;
/// Raises by one peer, while nothing is applied, before it must pause between them.
const RAISES_FREE: u32 = 8;
/// That pause in election timeouts, which leaves the other nodes time for several rounds.
const PAUSE_ELECTIONS: u32 = 8;

pub(crate) struct TermLimits {
    now: Now,
    applied: watch::Receiver<Option<LogId>>,
    pause: Duration,
    raises: Mutex<BTreeMap<u64, Raises>>,
}

/// The raises by one peer since this node applied the entry `since`.
struct Raises {
    since: Option<LogId>,
    count: u32,
    last: Instant,
}

impl TermLimits {
    pub(crate) fn new(now: Now, applied: watch::Receiver<Option<LogId>>, election_max: Duration) -> Self {
        Self { now, applied, pause: election_max * PAUSE_ELECTIONS, raises: Mutex::default() }
    }

    /// The highest term that a peer may name: the Unix time in milliseconds.
    ///
    /// All nodes share this ceiling, and it rises faster than elections use terms up. A bound relative to the own term would let a liar
    /// push one node, step by step, out of the reach of the others.
    pub(crate) fn max(&self, our_term: u64) -> u64 {
        (self.now)().0.max(CEILING_MIN).max(our_term)
    }

    /// Whether `peer` may get this node's vote, or interrupt its candidacy, now.
    pub(crate) fn may_raise(&self, peer: u64) -> bool {
        self.current().get(&peer).is_none_or(|raises| raises.count < RAISES_FREE || raises.last.elapsed() >= self.pause)
    }

    pub(crate) fn note_raise(&self, peer: u64) {
        let mut raises = self.current();
        let count = raises.get(&peer).map_or(1, |raises| raises.count.saturating_add(1));
        raises.insert(peer, Raises { since: *self.applied.borrow(), count, last: Instant::now() });
    }

    fn current(&self) -> MutexGuard<'_, BTreeMap<u64, Raises>> {
        let applied = *self.applied.borrow();
        let mut raises = self.raises.lock().unwrap_or_else(PoisonError::into_inner);
        raises.retain(|_, raises| raises.since == applied);
        raises
    }
}
