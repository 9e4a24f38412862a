//! Recovery of a safe term and log index after a node lost its persisted vote.
//!
//! A node that lost its vote could vote twice in one term, and a node that lost its log could elect a leader that lacks entries which the
//! node once acknowledged. It therefore neither votes nor stands for election until it knows the highest term in which it may have voted
//! and has those entries again. Reports from `n − majority + 1` confirmed nodes suffice, because they intersect every majority that
//! included this node.
//!
//! Source: architecture.md §7, "Rollback of a disk"; threshold.md §6 (without its record key a node starts empty).

use std::time::Duration;

use dstack_protocol::Seat;
use serde::{Deserialize, Serialize};

use crate::guard::Abstention;

/// Interval between polls of the other nodes.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Time limit for one node's response.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long reads through one leader must have had a majority before a position that a peer claimed, and that is still not reached, is
/// dropped. Longer than any election that this node's lost vote could still decide.
pub(crate) const CLAIM_PATIENCE: Duration = Duration::from_secs(5);

/// No two honest nodes differ by more, in term or index: terms are bounded by the Unix time in milliseconds.
const PLAUSIBLE_GAP: u64 = 1 << 44;

/// Completeness of a node's records, which determines whether its reported position counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RecordState {
    /// The node lost its votes and its log, and has not been confirmed yet.
    Unconfirmed,
    /// The node never took part in a cluster, so no quorum ever included it.
    FirstRun,
    /// The node has everything that it ever acknowledged.
    Confirmed,
}

/// A node's report of its term and log position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) record_state: RecordState,
    /// Highest term in which it voted, or knows that it may have.
    pub(crate) highest_term: u64,
    /// Last entry of its log.
    pub(crate) last_index: Option<u64>,
    /// Term and seat of the leader that it follows or the candidate that it voted for last. The seat is 0 if it only heard of the term.
    pub(crate) followed: (u64, u64),
}

impl Position {
    /// Whether the log holds at most the entry that forms a cluster.
    fn blank(&self) -> bool {
        self.record_state != RecordState::Unconfirmed && self.empty()
    }

    fn empty(&self) -> bool {
        self.last_index.is_none_or(|index| index == 0)
    }
}

/// Conclusion drawn from the reports of the other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Confirmation {
    /// Term and index up to which this node must not vote.
    pub abstention: Abstention,
    /// Nobody has a log yet: this node may help to form the cluster.
    pub forming: bool,
    /// Number of reports that counted.
    pub answers: usize,
}

/// Evaluates the reports; `None` if they do not suffice yet. `first_run`: this node never took part. `voters` includes this node.
pub(crate) fn conclude(first_run: bool, voters: usize, answers: &[Position]) -> Option<Confirmation> {
    let need = voters.saturating_sub(voters / 2);
    let forming = answers.iter().all(Position::empty);
    let confirmed = answers.iter().filter(|answer| answer.record_state == RecordState::Confirmed).count();
    // Nothing can be lost before anything was acknowledged. Proving that takes as many empty logs as a confirmation takes reports: with
    // fewer, one malicious node could make this node form a second cluster. A single node has no peers to poll.
    let blank = first_run && forming && answers.iter().filter(|answer| answer.blank()).count() >= need.min(voters.saturating_sub(1));
    if confirmed < need && !blank {
        return None;
    }
    let abstention = Abstention {
        terms_to: highest_plausible(answers.iter().map(|answer| answer.highest_term)),
        until_index: highest_plausible(answers.iter().filter_map(|answer| answer.last_index)),
    };
    Some(Confirmation { abstention, forming, answers: answers.len() })
}

/// The highest claim that is not absurdly far above the lowest. One that is plausible and still not reached is dropped later, see
/// [`crate::RaftHandle::vote_again`].
fn highest_plausible(claims: impl Iterator<Item = u64> + Clone) -> u64 {
    let lowest = claims.clone().min().unwrap_or(0);
    claims.filter(|claim| *claim <= lowest.saturating_add(PLAUSIBLE_GAP)).max().unwrap_or(0)
}

/// Log message for the time in which the reports do not suffice.
pub(crate) fn waiting(voters: usize, answers: &[(Seat, Position)]) -> String {
    let need = voters.saturating_sub(voters / 2);
    let states: Vec<String> = answers.iter().map(|(seat, answer)| format!("seat {seat}: {:?}", answer.record_state)).collect();
    format!("needs {need} confirmed nodes, has [{}]", states.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(record_state: RecordState, highest_term: u64, last_index: Option<u64>) -> Position {
        Position { record_state, highest_term, last_index, followed: (highest_term, 1) }
    }

    fn allowed(terms_to: u64, until_index: u64) -> Option<Abstention> {
        Some(Abstention { terms_to, until_index })
    }

    fn check(first_run: bool, voters: usize, answers: &[Position]) -> Option<Abstention> {
        conclude(first_run, voters, answers).map(|confirmation| confirmation.abstention)
    }

    #[test]
    fn takes_the_highest_of_enough_confirmed_answers() {
        let (low, high) = (at(RecordState::Confirmed, 4, Some(90)), at(RecordState::Confirmed, 3, Some(100)));
        assert_eq!(check(false, 3, &[low, high]), allowed(4, 100));
        assert_eq!(check(false, 3, &[high]), None, "the other may have more");
        assert_eq!(check(false, 5, &[low, high]), None);
        assert_eq!(check(false, 5, &[low, high, low]), allowed(4, 100));
        assert_eq!(check(false, 7, &[low, high, low]), None);
        assert_eq!(check(false, 4, &[low, high]), allowed(4, 100));
    }

    #[test]
    fn reports_of_unconfirmed_nodes_do_not_count() {
        let (lost, kept) = (at(RecordState::Unconfirmed, 0, None), at(RecordState::Confirmed, 4, Some(90)));
        assert_eq!(check(false, 3, &[lost, kept]), None);
        assert_eq!(check(true, 3, &[lost, kept]), None);
        assert_eq!(check(false, 3, &[lost, lost]), None);
        assert_eq!(check(true, 3, &[lost, lost]), None, "two of three lost their disks: what they acknowledged is not known");
        assert_eq!(check(true, 5, &[lost, kept, kept, kept]), allowed(4, 90));
    }

    #[test]
    fn a_cluster_forms_when_enough_nodes_never_took_part() {
        let (new, begun) = (at(RecordState::FirstRun, 0, None), at(RecordState::Confirmed, 1, Some(0)));
        assert!(conclude(true, 3, &[new, new]).unwrap().forming);
        assert_eq!(check(true, 3, &[new]), None, "that nobody has a log would be one node's word");
        assert_eq!(check(true, 3, &[begun, new]), allowed(1, 0), "one that was quicker stands already");
        assert_eq!(check(true, 5, &[new, new]), None);
        assert_eq!(check(true, 1, &[]), allowed(0, 0));
        // No cluster is formed if any node has a log, or if this node took part before.
        assert_eq!(check(true, 3, &[new, at(RecordState::Confirmed, 2, Some(7))]), None);
        assert_eq!(check(false, 3, &[new, new]), None, "all others are new: this node's cluster is gone");
    }

    #[test]
    fn m10_one_answer_cannot_name_a_position_that_no_log_reaches() {
        let (honest, liar) = (at(RecordState::Confirmed, 4, Some(90)), at(RecordState::Confirmed, u64::MAX, Some(u64::MAX)));
        let abstention = check(false, 3, &[honest, liar]);
        let never = abstention.is_some_and(|abstention| abstention.until_index == u64::MAX || abstention.terms_to == u64::MAX);
        assert!(!never, "no vote in any term, nor before an index that is never applied: {abstention:?}");
    }
}
