//! Contract between consensus and the replicated state: what applies commands, what applying one produces.
//!
//! Never: a rule of the KMS; those are in [`crate::commands`]. Source: architecture.md §7; threshold.md §2.6.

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

/// What applying one command produced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied<E> {
    /// For the proposer, and only for the proposer; at most what one Raft answer may hold.
    pub response: Vec<u8>,
    /// Leaves made by this command, ascending and without a gap; made durable before the response is sent.
    pub leaves: Vec<Leaf>,
    /// For the observer of this node: a head to sign, a ceremony step to answer. Called before the response is sent.
    pub effects: Vec<E>,
}

/// A Raft log entry by its name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EntryId {
    /// Term of the leader that wrote it.
    pub term: u64,
    /// Node id of that leader.
    pub leader: u64,
    /// Its index.
    pub index: u64,
}

/// The replicated state: pure, synchronous, deterministic. Same commands in the same order give the same state on all nodes.
///
/// It lives in memory. A start rebuilds it from the newest snapshot and the log behind it, so `apply` runs again for entries that
/// were applied before the stop.
pub trait Machine: Send + Sync + Sized + 'static {
    /// What the observer is told of an applied command.
    type Effect: Send + 'static;

    /// Tells of which entry the next command is. A machine whose snapshots hold it lets a receiver check where they belong in the log.
    fn enter(&mut self, _entry: EntryId) {}

    /// The entry of the last applied command, where the state holds it.
    fn entry(&self) -> Option<EntryId> {
        None
    }

    /// What a command costs each node, in bytes of log: how much of it one seat may propose is bounded.
    fn weight(command: &[u8]) -> usize {
        command.len()
    }

    /// The seat whose node alone may propose a command, where it has one.
    fn proposer(_command: &[u8]) -> Option<Seat> {
        None
    }

    /// Applies one committed command. Never fails and never panics, whatever the bytes: a bad command is answered with a refusal.
    fn apply(&mut self, command: &[u8]) -> Applied<Self::Effect>;

    /// The canonical serialization of the state. Asked for again at the same position, it costs nothing.
    fn snapshot(&self) -> Arc<Vec<u8>>;

    /// A machine holding the state of `snapshot`, with what is not replicated (trust roots, own seat) taken from `self`.
    ///
    /// A snapshot is data from a stranger: everything in it is checked (signatures, admissions, commitments).
    /// # Errors
    /// Says what is wrong with it; the snapshot is then refused and `self` stays in use.
    fn restored(&self, snapshot: &[u8]) -> Result<Self, String>;

    /// Whether the state is now at a checkpoint position: the only positions where snapshots are taken.
    fn at_checkpoint(&self) -> bool;

    /// The number of leaves so far; the next leaf has this `pos`.
    fn size(&self) -> u64;

    /// Seats that may vote in a Raft configuration; `None` before genesis, when nothing is known yet.
    fn seats(&self) -> Option<BTreeSet<Seat>>;
}
