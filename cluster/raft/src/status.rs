//! Status of a Raft node, for operators, metrics and vote recovery.

use std::collections::BTreeSet;

use dstack_protocol::Seat;
use openraft::{RaftMetrics, ServerState, errors::Fatal};

use crate::{
    gate::Gate,
    guard::Contradiction,
    types::{TypeConfig, seat_of},
};

/// Term and leader as known to this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<Seat>,
    /// Whether this node is the leader.
    pub is_leader: bool,
}

/// Whether a node votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Voting {
    /// The node has started and is polling its peers for a safe position.
    AwaitingConfirmation,
    /// The peers confirmed a safe position, which the node has not reached yet.
    CatchingUp {
        /// The entry that it must have applied.
        until_index: u64,
    },
    Votes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub seat: Seat,
    pub leadership: Leadership,
    /// Highest term in which this node voted or follows.
    pub voted_term: u64,
    /// Last entry of the log.
    pub last_index: Option<u64>,
    /// Last entry known to be committed.
    pub committed_index: Option<u64>,
    /// Last entry applied.
    pub applied_index: Option<u64>,
    /// Last entry of the newest stored snapshot.
    pub snapshot_index: Option<u64>,
    /// Last entry removed from the log.
    pub purged_index: Option<u64>,
    /// Voters of the configuration in force.
    pub voters: BTreeSet<Seat>,
    /// Members that do not vote.
    pub learners: BTreeSet<Seat>,
    pub voting: Voting,
    /// Whether Raft runs; the reason if it stopped by an error.
    pub running: Result<(), String>,
    /// The last leader that was banned because its log contradicted an applied entry.
    pub contradicted: Option<Contradiction>,
    /// Set once a fork is proven and the state is closed.
    pub fork: Option<String>,
}

/// Fatal error of Raft. The process exits and may be restarted.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum Halt {
    /// The disk is full; the failed write was not acknowledged. The operator must free space.
    #[error("no space for what must be durable: {detail}")]
    DiskFull { detail: String },
    /// The store failed for another reason. After a failed flush, the disk's content is unknown until it is read again.
    #[error("the store failed: {detail}")]
    Store { detail: String },
    /// Our fault.
    #[error("raft panicked")]
    Panicked,
}

/// `None` while Raft runs, and after a requested stop.
pub(crate) fn halt(metrics: &RaftMetrics<TypeConfig>, disk_was_full: bool) -> Option<Halt> {
    match &metrics.running_state {
        Ok(()) | Err(Fatal::Stopped) => None,
        Err(Fatal::Panicked) => Some(Halt::Panicked),
        Err(Fatal::StorageError(error)) if disk_was_full => Some(Halt::DiskFull { detail: error.to_string() }),
        Err(Fatal::StorageError(error)) => Some(Halt::Store { detail: error.to_string() }),
    }
}

pub(crate) fn leadership(metrics: &RaftMetrics<TypeConfig>) -> Leadership {
    Leadership {
        term: metrics.current_term,
        leader: metrics.current_leader.and_then(seat_of),
        is_leader: metrics.state == ServerState::Leader,
    }
}

pub(crate) fn status(seat: Seat, metrics: &RaftMetrics<TypeConfig>, gate: &Gate) -> RaftStatus {
    let membership = metrics.membership_config.membership();
    RaftStatus {
        seat,
        leadership: leadership(metrics),
        voted_term: metrics.vote.leader_id.term,
        last_index: metrics.last_log_index,
        committed_index: metrics.local_committed.map(|log_id| log_id.index),
        applied_index: metrics.last_applied.map(|log_id| log_id.index),
        snapshot_index: metrics.snapshot.map(|log_id| log_id.index),
        purged_index: metrics.purged.map(|log_id| log_id.index),
        voters: membership.voter_ids().filter_map(seat_of).collect(),
        learners: membership.learner_ids().filter_map(seat_of).collect(),
        voting: gate.voting(metrics.last_applied.map_or(0, |log_id| log_id.index)),
        running: metrics.running_state.clone().map_err(|fatal| fatal.to_string()),
        contradicted: *gate.watch_contradicted().borrow(),
        fork: gate.fork().map(str::to_owned),
    }
}
