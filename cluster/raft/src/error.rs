//! Errors of starting, proposing, reading and changing members.
//!
//! Never: exposes an openraft type.
//! Source: style.md §4 (a timed-out write is unknown, not failed).

use dstack_protocol::limits::COMMAND_BYTES_MAX;

use crate::{apply::StateBroken, config::ConfigError};

/// Raft cannot start on this node.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum StartError {
    /// The configuration is invalid. The operator must fix it.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The stored log, snapshot or vote is unusable; the message explains how to rejoin.
    #[error("raft cannot start from its store: {detail}")]
    Store { detail: String },
}

/// A proposal was not applied, or its outcome is unknown.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum ProposeError {
    /// The command exceeds the size limit. The caller's fault.
    #[error("command of {got_bytes} bytes, the limit is {COMMAND_BYTES_MAX}")]
    TooLong { got_bytes: usize },
    /// No leader was found in time; nothing was appended. Retry later.
    #[error("no leader within {waited_ms} ms")]
    NoLeader { waited_ms: u64 },
    /// The command may have been applied, or may be later. Retry with the same idempotency key, or read the state.
    #[error("outcome unknown after {waited_ms} ms: {detail}")]
    Unknown { waited_ms: u64, detail: String },
    /// The leader refused the RPC. Do not retry.
    #[error("leader refused the proposal: {code}: {detail}")]
    Refused { code: String, detail: String },
    /// Raft on this node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A linearizable read failed. All variants but `Stopped` are transient.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum ReadError {
    /// No leader with a quorum was found in time.
    #[error("no leader with a quorum within {waited_ms} ms")]
    NoLeader { waited_ms: u64 },
    /// The leader answered, but this node did not catch up in time.
    #[error("index {index} not applied within {waited_ms} ms")]
    Behind { index: u64, waited_ms: u64 },
    /// Raft on this node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Raft on this node has stopped permanently.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum Stopped {
    /// A fork is proven, and this node is on one of its branches. An operator must investigate.
    #[error("{detail}")]
    Fork { detail: String },
    /// Shut down, or stopped by an error of its store.
    #[error("raft has stopped: {detail}")]
    Raft { detail: String },
    /// The state cannot be trusted any more.
    #[error(transparent)]
    State(#[from] StateBroken),
}

/// Members cannot be changed.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum MembersError {
    /// Seats that may not vote: not admitted in the applied state.
    #[error("seats without admission: {seats:?}")]
    NotAdmitted { seats: Vec<u64> },
    /// The cluster exists already; nothing to do.
    #[error("the cluster is already formed")]
    AlreadyFormed,
    /// This node is not among the first members.
    #[error("this node is not among the members it should form a cluster of")]
    NotAmong,
    /// Only the leader can change members. Retry at `leader`, if it is known.
    #[error("not the leader, which is {leader:?}")]
    NotLeader { leader: Option<u16> },
    /// Another change is in progress, or the seat is not a learner yet. Retry later.
    #[error("change of members refused: {detail}")]
    Refused { detail: String },
    /// Not finished in time; it may still happen.
    #[error("change of members not finished within {waited_ms} ms")]
    Unknown { waited_ms: u64 },
    /// Raft on this node has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}
