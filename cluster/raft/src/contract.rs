//! Ports of the Raft node: observers of applied commands, and the store of audit leaves.
//!
//! The state machine's own contract is [`dstack_ledger::Machine`]. Source: architecture.md §7; threshold.md §2.6.

use std::io;

use dstack_ledger::{Leaf, Machine};

/// Where an applied entry stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedAt {
    /// Raft log index.
    pub index: u64,
    /// Raft term it was written in.
    pub term: u64,
    /// Whether this node starts and repeats what it knows to have applied before. The newest entries before a stop may come again
    /// without this mark: observers do nothing that may not be done twice.
    pub replayed: bool,
}

/// Told of every applied command on this node, in order, after its leaves are durable and before its proposer hears of it.
///
/// Called on the apply task: implementations hand the effects to a queue and return; whatever blocks here blocks the log.
pub trait AppliedObserver<M: Machine>: Send + Sync + 'static {
    /// One command was applied.
    fn applied(&self, at: AppliedAt, effects: Vec<M::Effect>);

    /// The state was replaced by a snapshot whose last entry is `index`.
    fn restored(&self, index: u64);
}

/// An observer for nodes that need none (tests, read-only tools).
#[derive(Debug, Default, Clone, Copy)]
pub struct NoObserver;

impl<M: Machine> AppliedObserver<M> for NoObserver {
    fn applied(&self, _at: AppliedAt, _effects: Vec<M::Effect>) {}
    fn restored(&self, _index: u64) {}
}

/// The audit store as Raft sees it. Blocking; called on a worker thread.
pub trait LeafSink: Send + 'static {
    /// Makes `leaves` durable. Those already stored with equal bytes are skipped, so a replay is harmless.
    /// # Errors
    /// Says why, a full disk as [`io::ErrorKind::StorageFull`]; also when a stored leaf differs, which means that this node's log was
    /// rewritten. The node then stops.
    fn append(&mut self, leaves: &[Leaf]) -> io::Result<()>;

    /// The state now comes from a snapshot of `size` leaves: what is missing below is fetched by others. No effect when
    /// at least `size` leaves are stored.
    /// # Errors
    /// Says why the store cannot; the node then stops.
    fn skip_to(&mut self, size: u64) -> io::Result<()>;
}
