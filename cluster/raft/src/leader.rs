//! Leader-only operations: appending a proposal and confirming a read index.
//!
//! Both run on this node and have a time limit. [`crate::handle`] forwards them to a remote leader.
//! Source: ADR 0002, pitfalls 8 and 11 (a missing leader is normal and transient).

use std::time::Duration;

use openraft::{
    ReadPolicy,
    async_runtime::watch::WatchReceiver as _,
    errors::{ClientWriteError, LinearizableReadError, RaftError},
};

use crate::apply::Raft;
use crate::pipeline::Reads;
use crate::types::{Command, seat_of};
use dstack_protocol::Seat;

/// Outcome of a proposal on this node.
pub(crate) enum Proposal {
    Applied {
        index: u64,
        term: u64,
        response: Vec<u8>,
    },
    /// Nothing was appended.
    NotLeader(Option<Seat>),
    /// The entry may have been appended, and may still be committed.
    Unknown,
    /// Raft had stopped before, so nothing was appended.
    Stopped(String),
}

pub(crate) async fn propose(raft: &Raft, command: Vec<u8>, patience: Duration) -> Proposal {
    if let Err(fatal) = &raft.metrics().borrow_watched().running_state {
        return Proposal::Stopped(fatal.to_string());
    }
    let Ok(result) = tokio::time::timeout(patience, raft.client_write(Command(command))).await else {
        return Proposal::Unknown;
    };
    match result {
        Ok(done) => Proposal::Applied { index: done.log_id.index, term: done.log_id.leader_id.term, response: done.data.0 },
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => Proposal::NotLeader(forward.leader_id.and_then(seat_of)),
        Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Proposal::Unknown,
        // A command causes neither error, and both mean that nothing was appended.
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_))) => {
            Proposal::NotLeader(None)
        }
        // Raft may have replicated the entry before it stopped.
        Err(RaftError::Fatal(_)) => Proposal::Unknown,
    }
}

/// Outcome of a request for a read index.
pub(crate) enum ReadIndex {
    Index(u64),
    NotLeader(Option<Seat>),
    NoQuorum,
    Stopped(String),
}

pub(crate) async fn read_index(raft: &Raft, reads: &Reads, patience: Duration) -> ReadIndex {
    reads.begin();
    // A quorum round is used instead of the lease, which would rely on clocks that the host controls.
    let Ok(result) = tokio::time::timeout(patience, raft.get_read_linearizer(ReadPolicy::ReadIndex)).await else {
        return ReadIndex::NoQuorum;
    };
    match result {
        Ok(linearizer) => ReadIndex::Index(linearizer.read_log_id().index()),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
            ReadIndex::NotLeader(forward.leader_id.and_then(seat_of))
        }
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => ReadIndex::NoQuorum,
        Err(RaftError::Fatal(fatal)) => ReadIndex::Stopped(fatal.to_string()),
    }
}
