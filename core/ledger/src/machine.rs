//! Contract between consensus and the replicated state machine.
//!
//! Never: defines a rule of the KMS; those are in [`crate::commands`].
//! Source: architecture.md §7; threshold.md §2.6.

use std::{collections::BTreeSet, sync::Arc};

use dstack_protocol::Seat;

/// One leaf of the audit log, made by applying a command (threshold.md §2.6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leaf {
    /// Its number, counted from 0 over the whole log.
    pub pos: u64,
    /// The record: the bytes that are hashed into the tree.
    pub record: Vec<u8>,
    /// The body whose hash the record holds.
    pub body: Vec<u8>,
}

/// The result of applying one command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied<E> {
    /// Sent only to the proposer. It must fit into one Raft answer.
    pub response: Vec<u8>,
    /// Leaves made by this command, ascending and without a gap; made durable before the response is sent.
    pub leaves: Vec<Leaf>,
    /// Passed to this node's observer before the response is sent, for example a tree head to sign.
    pub effects: Vec<E>,
}

/// Identifies a Raft log entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EntryId {
    /// Term of the leader that wrote it.
    pub term: u64,
    /// Node id of that leader.
    pub leader: u64,
    pub index: u64,
}

/// Gives the serialization of a state that the machine may have left since.
pub type DeferredSnapshot = Arc<dyn Fn() -> Arc<Vec<u8>> + Send + Sync>;

/// The replicated state: pure, synchronous, deterministic. Same commands in the same order give the same state on all nodes.
///
/// It lives in memory. A start rebuilds it from the newest snapshot and the log behind it, so `apply` runs again for entries that
/// were applied before the stop.
pub trait Machine: Send + Sync + Sized + 'static {
    /// A notification to this node's observer about an applied command.
    type Effect: Send + 'static;

    /// Announces the Raft entry of the next command. If snapshots include it, a receiver can check their place in the log.
    fn enter(&mut self, _entry: EntryId) {}

    /// The entry of the last applied command, where the state holds it.
    fn entry(&self) -> Option<EntryId> {
        None
    }

    /// The cost of a command to each node, in bytes of log. The total that one seat may propose is limited.
    fn weight(command: &[u8]) -> usize {
        command.len()
    }

    /// The only seat that may propose this command, if it is restricted. Seat 0 stands for the leader, which forwards nothing.
    fn proposer(_command: &[u8]) -> Option<Seat> {
        None
    }

    /// Applies one committed command. Never fails and never panics, whatever the bytes: a bad command is answered with a refusal.
    fn apply(&mut self, command: &[u8]) -> Applied<Self::Effect>;

    /// The canonical serialization of the state.
    fn snapshot(&self) -> Arc<Vec<u8>>;

    /// The present [`Machine::snapshot`], for later. A machine with a large state leaves the encoding to that call, on another thread.
    fn deferred_snapshot(&self) -> DeferredSnapshot {
        let snapshot = self.snapshot();
        Arc::new(move || Arc::clone(&snapshot))
    }

    /// A machine with the state of `snapshot` and the unreplicated parts of `self`, such as the trust roots.
    ///
    /// A snapshot is untrusted, so its signatures, admissions and commitments are all checked.
    ///
    /// # Errors
    /// A description of the defect. The snapshot is then refused, and `self` stays in use.
    fn restored(&self, snapshot: &[u8]) -> Result<Self, String>;

    /// Like [`Machine::restored`], for a snapshot that this node has made or checked itself. Its signatures need not be verified again.
    ///
    /// # Errors
    /// As [`Machine::restored`].
    fn reloaded(&self, snapshot: &[u8]) -> Result<Self, String> {
        self.restored(snapshot)
    }

    /// Whether the state is now at a checkpoint position: the only positions where snapshots are taken.
    fn at_checkpoint(&self) -> bool;

    /// The number of leaves so far; the next leaf has this `pos`.
    fn size(&self) -> u64;

    /// The sets of voters that a Raft configuration may have, oldest first; `None` if the machine does not restrict them.
    fn voter_sets(&self) -> Option<Vec<BTreeSet<Seat>>> {
        None
    }
}
