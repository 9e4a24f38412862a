//! Values that pass between consensus and the replicated state machine.
//!
//! Never: defines a rule of the KMS; those are in [`crate::commands`].
//! Source: architecture.md §7; threshold.md §2.6.

use std::sync::Arc;

use crate::effect::Effect;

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
pub struct Applied {
    /// Sent only to the proposer. It must fit into one Raft answer.
    pub response: Vec<u8>,
    /// Leaves made by this command, ascending and without a gap; made durable before the response is sent.
    pub leaves: Vec<Leaf>,
    /// Passed to this node's observer before the response is sent, for example a tree head to sign.
    pub effects: Vec<Effect>,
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
