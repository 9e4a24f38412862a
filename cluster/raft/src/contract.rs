//! Ports of the Raft node: observers of applied commands, and the store of audit leaves.
//!
//! Source: architecture.md §7; threshold.md §2.6.

use std::io;

use dstack_ledger::{Effect, Leaf};

/// Log position of an applied entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedAt {
    pub index: u64,
    /// Raft term it was written in.
    pub term: u64,
    /// Whether a starting node is replaying an entry that it applied before. The last entries before a stop may be repeated without this
    /// flag, so observers must be idempotent.
    pub replayed: bool,
}

/// Observer of every command applied on this node. It is called in log order, after the sink has taken the command's leaves and before its
/// proposer gets the response.
///
/// Calls run on the apply task, so blocking here blocks the log. Implementations queue the effects and return.
pub trait AppliedObserver: Send + Sync + 'static {
    fn applied(&self, at: AppliedAt, effects: Vec<Effect>);

    /// The state was replaced by a snapshot whose last entry is `index`.
    fn restored(&self, index: u64);

    /// Whether other nodes would accept a snapshot of `size` leaves. Until then it is not stored, so that the log behind it stays.
    fn is_transferable(&self, _size: u64) -> bool {
        true
    }
}

/// Store of audit leaves. Calls block and run on a worker thread.
pub trait LeafSink: Send + 'static {
    /// Makes `leaves` durable. Leaves that are already stored with equal bytes are skipped, so a replay is harmless.
    ///
    /// # Errors
    /// Any error stops the node. A full disk is [`io::ErrorKind::StorageFull`]. A stored leaf with other bytes is an error too, because it
    /// means that this node's log was rewritten.
    fn append(&mut self, leaves: &[Leaf]) -> io::Result<()>;

    /// Takes `leaves` without blocking, if it accepts that only a replay of the Raft log restores them after a crash. The next
    /// [`LeafSink::append`], which may be empty, makes them durable.
    fn defer(&mut self, _leaves: &[Leaf]) -> bool {
        false
    }

    /// Continues after a snapshot of `size` leaves; the missing leaves are fetched elsewhere. Has no effect if at least `size` leaves are
    /// stored. An error stops the node.
    fn skip_to(&mut self, size: u64) -> io::Result<()>;
}
