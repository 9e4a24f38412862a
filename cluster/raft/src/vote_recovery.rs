//! Recovery of a safe term and log position at a start.
//!
//! A node that lost its vote could vote twice in one term, and a node that lost entries could elect a leader that lacks what the node once
//! acknowledged. A node cannot tell its newest disk from an older one, so this holds for every start. It therefore neither votes nor stands
//! for election until it knows the highest term in which it may have voted, and the longest log that it may have had.
//!
//! | situation | reports needed, of `n` voters |
//! | --- | --- |
//! | the cluster runs | `n − majority + 1` confirmed nodes; they intersect every majority that included this node |
//! | after a full stop | `n − majority + 2`, this node's included; one of them may come from an old or an empty disk |
//! | operators consent | `n − majority + 1` with records, this node's included |
//!
//! Source: architecture.md §7, "Rollback of a disk"; ADR 0014, ADR 0056.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dstack_ledger::start::{blank_reports_needed, confirmations_needed, intersecting};
use dstack_protocol::Seat;
use serde::{Deserialize, Serialize};

use crate::{
    guard::Abstention,
    types::{LeaderId, LogId},
};

/// Interval between polls of the other nodes.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Time limit for one node's response.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long reads through one leader must have had a majority before a position that a peer claimed, and that is still not reached, is
/// dropped. Longer than any election that this node's lost vote could still decide.
pub(crate) const CLAIM_PATIENCE: Duration = Duration::from_secs(5);

/// No two honest nodes differ by more, in term or index: terms are bounded by the Unix time in milliseconds.
const PLAUSIBLE_GAP: u64 = 1 << 44;

/// What a node knows of the voters apart from its log, which may be old or empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Electorate {
    /// The seats that may be voters, this node's included.
    pub seats: BTreeSet<Seat>,
    /// The voters once all changes that operators approved are made.
    pub members: BTreeSet<Seat>,
    /// Whether no change is known, so that `members` are the voters.
    pub is_fixed: bool,
}

impl Electorate {
    /// The voters of a cluster that never changed them.
    pub fn fixed(seats: impl IntoIterator<Item = Seat>) -> Self {
        let seats: BTreeSet<Seat> = seats.into_iter().collect();
        Self { members: seats.clone(), seats, is_fixed: true }
    }
}

/// Completeness of a node's records, which determines whether its reported position counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RecordState {
    /// The node lost its votes and its log, and has not been confirmed yet.
    Unconfirmed,
    /// The node never took part in a cluster, so no quorum ever included it.
    FirstRun,
    /// The node accounts for everything that it ever acknowledged.
    Confirmed,
    /// The node has started on its own records, which may be those of an older disk.
    Restarted,
    /// The restarted node votes, but its log is still shorter than one that it may have had. That log may be lost with its node, so it is
    /// not passed on: each node draws its conclusion from logs that exist.
    Behind,
}

const WITH_RECORDS: [RecordState; 3] = [RecordState::Confirmed, RecordState::Restarted, RecordState::Behind];

/// A node's report of its term and log position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) record_state: RecordState,
    /// Highest term in which it voted, or knows that it may have.
    pub(crate) highest_term: u64,
    /// Last entry of its log.
    pub(crate) last_index: Option<u64>,
    /// Term and seat of the leader that it follows or the candidate that it voted for last. The seat is 0 if it only heard of the term.
    pub(crate) followed: (u64, u64),
    /// Term and seat of the leader that wrote the entry at `last_index`.
    pub(crate) last_leader: (u64, u64),
    /// The sets of voters of its newest configuration.
    pub(crate) voters: Vec<BTreeSet<u16>>,
    /// Last entry that it knows to be committed.
    pub(crate) committed_index: Option<u64>,
}

impl Position {
    /// Whether the log holds at most the entry that forms a cluster.
    fn blank(&self) -> bool {
        self.record_state != RecordState::Unconfirmed && self.empty()
    }

    fn empty(&self) -> bool {
        self.last_index.is_none_or(|index| index == 0)
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        let (term, node_id) = self.last_leader;
        self.last_index.map(|index| LogId::new(LeaderId { term, node_id }, index))
    }

    fn voter_sets(&self) -> impl Iterator<Item = BTreeSet<Seat>> {
        self.voters.iter().map(|voters| voters.iter().copied().map(Seat).collect())
    }
}

/// Conclusion drawn from the reports of the other nodes, for a node without records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Confirmation {
    /// Term and index up to which this node must not vote.
    pub abstention: Abstention,
    /// Number of reports that counted.
    pub answers: usize,
}

/// The conclusion for a node with records: it acts as if it had had the highest term and the longest log that were reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Floor {
    pub(crate) term: u64,
    pub(crate) log: Option<LogId>,
}

/// The reports of one round.
pub(crate) struct Poll {
    pub(crate) seat: Seat,
    /// This node's own position, unless its log is of no use.
    pub(crate) own: Option<Position>,
    pub(crate) electorate: Electorate,
    pub(crate) reports: BTreeMap<Seat, Position>,
    /// The seats whose reports came from a key that this node's state does not know. Such a report counts as that of an empty disk. Its
    /// log is still respected, because the key may be unknown only to an old disk of this node.
    pub(crate) strangers: BTreeSet<Seat>,
}

type Reports<'a> = [(&'a Seat, &'a Position)];

impl Poll {
    /// Evaluates the reports for a node that never took part; `None` unless they show that nobody has a log.
    pub(crate) fn conclude_blank(&self) -> Option<Confirmation> {
        let founders = &self.electorate.members;
        let is_forming = self.electorate.is_fixed && founders.contains(&self.seat) && self.reports.values().all(Position::empty);
        // Nothing can be lost before anything was acknowledged. Proving that takes as many empty logs as a confirmation takes reports: with
        // fewer, one malicious node could make this node form a second cluster.
        let blanks = self.reports.iter().filter(|(seat, report)| founders.contains(seat) && report.blank()).count();
        let reports: Vec<_> = self.reports.iter().collect();
        (is_forming && blanks >= blank_reports_needed(founders.len())).then(|| confirmation(&reports))
    }

    /// Evaluates the reports for a node without records; `None` if they do not suffice yet.
    pub(crate) fn conclude(&self) -> Option<Confirmation> {
        self.sufficient(0, |voters, reports| self.is_confirmed_by(voters, reports)).map(|reports| confirmation(&reports))
    }

    /// Evaluates the reports for a node with records; `None` if they do not suffice yet. Up to `doubted` of the longest logs are left out
    /// if the others suffice, because a liar may claim one that no candidate has.
    pub(crate) fn floor(&self, has_consent: bool, doubted: usize) -> Option<Floor> {
        let tolerated = usize::from(!has_consent);
        let suffice = |voters: &BTreeSet<Seat>, reports: &Reports<'_>| {
            let answers = reports.iter().filter(|(seat, _)| voters.contains(seat));
            let (with_records, without) = answers.partition::<Vec<&(&Seat, &Position)>, _>(|(seat, report)| {
                WITH_RECORDS.contains(&report.record_state) && (has_consent || !self.strangers.contains(seat))
            });
            let kept = with_records.len() + usize::from(voters.contains(&self.seat));
            let empty = without.len().min(tolerated);
            self.is_confirmed_by(voters, reports) || kept + empty >= (intersecting(voters.len()) + tolerated).min(voters.len())
        };
        let reports = (0..=doubted.min(self.reports.len())).rev().find_map(|doubted| self.sufficient(doubted, suffice))?;
        // An empty disk has acknowledged nothing of the log that it is being sent.
        let with_records = reports.iter().filter(|(_, report)| WITH_RECORDS.contains(&report.record_state));
        Some(Floor {
            term: reports.iter().map(|(_, report)| report.highest_term).max().unwrap_or(0),
            log: with_records.filter_map(|(_, report)| report.last()).max(),
        })
    }

    fn is_confirmed_by(&self, voters: &BTreeSet<Seat>, reports: &Reports<'_>) -> bool {
        let admitted = reports.iter().filter(|(seat, _)| voters.contains(seat) && !self.strangers.contains(seat));
        admitted.filter(|(_, report)| report.record_state == RecordState::Confirmed).count() >= confirmations_needed(voters.len())
    }

    /// The most reports, without the `doubted` longest logs, that `suffice` for every set of voters. A liar may report a configuration that
    /// nobody can satisfy, so shorter lists are tried too.
    fn sufficient(&self, doubted: usize, suffice: impl Fn(&BTreeSet<Seat>, &Reports<'_>) -> bool) -> Option<Vec<(&Seat, &Position)>> {
        let mut reports: Vec<_> = self.reports.iter().collect();
        reports.sort_by_key(|(_, report)| report.last());
        reports.truncate(reports.len().saturating_sub(doubted));
        loop {
            let sets = self.voter_sets(&reports);
            if !sets.is_empty() && sets.iter().all(|voters| suffice(voters, &reports)) {
                return Some(reports);
            }
            reports.pop()?;
        }
    }

    /// The voters as far as this node knows them, and those of the longest log among `reports`, which are sorted by their logs.
    fn voter_sets(&self, reports: &Reports<'_>) -> BTreeSet<BTreeSet<Seat>> {
        let positions = self.own.iter().chain(reports.last().map(|(_, report)| *report));
        let fixed = self.electorate.is_fixed.then(|| self.electorate.members.clone());
        positions.flat_map(Position::voter_sets).chain(fixed).collect()
    }

    /// A description for operators of the time in which the reports do not suffice.
    pub(crate) fn waiting(&self) -> String {
        let mut reports: Vec<_> = self.reports.iter().collect();
        reports.sort_by_key(|(_, report)| report.last());
        let voters: BTreeSet<Seat> = self.voter_sets(&reports).into_iter().flatten().collect();
        let voters = if voters.is_empty() { &self.electorate.members } else { &voters };
        let missing = voters.iter().filter(|seat| **seat != self.seat).filter_map(|seat| {
            let state = match self.reports.get(seat).map(|report| report.record_state) {
                None => "does not answer",
                Some(_) if self.strangers.contains(seat) => "answers with a key that this node has not seen admitted",
                Some(RecordState::Confirmed) => return None,
                Some(RecordState::Restarted | RecordState::Behind) => "has restarted too",
                Some(RecordState::Unconfirmed | RecordState::FirstRun) => "has no records",
            };
            Some(format!("; seat {seat} {state}"))
        });
        format!("needs {} confirmed nodes{}", intersecting(voters.len()), missing.collect::<String>())
    }
}

fn confirmation(reports: &Reports<'_>) -> Confirmation {
    let abstention = Abstention {
        terms_to: highest_plausible(reports.iter().map(|(_, report)| report.highest_term)),
        until_index: highest_plausible(reports.iter().filter_map(|(_, report)| report.last_index)),
    };
    Confirmation { abstention, answers: reports.len() }
}

/// The highest claim that is not absurdly far above the lowest. One that is plausible and still not reached is dropped later, see
/// [`crate::RaftHandle::vote_again`].
fn highest_plausible(claims: impl Iterator<Item = u64> + Clone) -> u64 {
    let lowest = claims.clone().min().unwrap_or(0);
    claims.filter(|claim| *claim <= lowest.saturating_add(PLAUSIBLE_GAP)).max().unwrap_or(0)
}

#[cfg(test)]
mod tests;
