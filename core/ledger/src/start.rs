//! The start of a node as one state machine, and the rule that a member is a key.
//!
//! A host can restart a node, empty its disk, and run a second process beside it. So a process begins by counting for nothing, and gains
//! each permission from what it holds itself: a marker in its sealed store, its node key, and the state that it has applied.
//!
//! | phase | acknowledges | votes | trusts its state | authentic | ends with |
//! | --- | --- | --- | --- | --- | --- |
//! | `Blank` | | | | | blank reports: `Founding`; members or a snapshot: `Joining` |
//! | `Founding` | yes | yes | yes | | members that it founded: `Member`; other members or a snapshot: `Joining` |
//! | `Joining` | | | | | the others confirm its head: `Confirmed` |
//! | `Confirmed` | yes | | yes | yes | position reports: `Member` |
//! | `Restarted` | yes | | | unless founding | position reports: `Resuming` |
//! | `Resuming` | yes | yes | | unless founding | a linearizable read: `Member`, or `Founding` |
//! | `Member` | yes | yes | yes | yes | |
//! | `Displaced` | | | | yes | its marker is cleared: `Joining` |
//! | `Replaced` | | | | yes | never |
//!
//! An authentic state that shows another key in the node's seat ends every phase: with `Replaced` if the node's key had the seat, and
//! with `Displaced` if it never had.
//!
//! Source: architecture.md §7; ADR 0074.

use dstack_protocol::Seat;
use dstack_protocol::state::State;

use crate::KmsMachine;

/// How far a process has come on its way to take part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phase {
    /// Its key is new, so no quorum ever included it.
    Blank,
    /// It helps to form a cluster, whose log has no members yet.
    Founding,
    /// It follows a log that anybody may have made up.
    Joining,
    /// The others have confirmed its state. It does not know yet in which terms its seat has voted.
    Confirmed,
    /// It has its own records, which may be those of an older disk.
    Restarted {
        is_founding: bool,
    },
    /// It votes again, and may still lack entries that were committed before its start.
    Resuming {
        is_founding: bool,
    },
    Member,
    /// It waited for a new seat, and another key was admitted first. It must join like any process that takes a seat over.
    Displaced,
    /// Its seat has gone to another key. It keeps its shares and receives the log.
    Replaced,
}

/// What a sealed store says about the records in it. A store without a marker holds nothing that counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Marker {
    Founding,
    Member,
}

/// A step that a node has completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// [`blank_reports_needed`] other founders have reported an empty log.
    BlankReports,
    /// [`confirmations_needed`] other voters have named its head, each by its admitted key.
    HeadConfirmed,
    /// Enough others have reported their terms and logs.
    PositionsReported,
    /// It has applied the index of a linearizable read.
    CaughtUp,
    MarkerCleared,
}

/// What an applied state says about a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Observation {
    /// The state rests on a snapshot, so the node has not checked each of its commands.
    pub is_from_snapshot: bool,
    pub has_members: bool,
    /// The node's key is among the signers of members version 0.
    pub is_founder: bool,
    pub tenure: Tenure,
}

/// The relation of a key to a seat, once the state has members.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Tenure {
    #[default]
    Vacant,
    Holds,
    /// Another key has the seat, and this one had it before.
    Former,
    /// Another key has the seat, and this one never had it.
    Stranger,
}

impl Phase {
    /// The phase in which a log begins. `is_key_unused`: this process drew its node key, and nothing shows an earlier part in the cluster.
    #[must_use]
    pub fn at_start(marker: Option<Marker>, is_key_unused: bool) -> Self {
        match marker {
            Some(marker) => Self::Restarted { is_founding: marker == Marker::Founding },
            None if is_key_unused => Self::Blank,
            None => Self::Joining,
        }
    }

    /// The phase after `step`. A step that belongs to another phase changes nothing, because the state may have ended that phase meanwhile.
    #[must_use]
    pub fn after(self, step: Step) -> Self {
        match (self, step) {
            (Self::Blank, Step::BlankReports) | (Self::Resuming { is_founding: true }, Step::CaughtUp) => Self::Founding,
            (Self::Joining, Step::HeadConfirmed) => Self::Confirmed,
            (Self::Confirmed, Step::PositionsReported) | (Self::Resuming { is_founding: false }, Step::CaughtUp) => Self::Member,
            (Self::Restarted { is_founding }, Step::PositionsReported) => Self::Resuming { is_founding },
            (Self::Displaced, Step::MarkerCleared) => Self::Joining,
            _ => self,
        }
    }

    /// The phase of a node whose applied state shows `seen`. It is evaluated after every command, snapshot and step.
    #[must_use]
    pub fn observing(self, seen: Observation) -> Self {
        let phase = self.after_founding(seen);
        // A state that nobody has confirmed takes nothing away: a forged one would otherwise stop an honest node for good.
        if !phase.is_authentic() || phase == Self::Replaced {
            return phase;
        }
        match seen.tenure {
            Tenure::Vacant | Tenure::Holds => phase,
            Tenure::Former => Self::Replaced,
            Tenure::Stranger => Self::Displaced,
        }
    }

    /// Blank reports show only that some processes have no log, and a host can start such processes at will. They therefore vouch for
    /// nothing but an empty state.
    fn after_founding(self, seen: Observation) -> Self {
        if !seen.has_members && !seen.is_from_snapshot {
            return self;
        }
        // A leader can fill founding seats with keys of its own, so such a log proves nothing to others. The guard of a holder requires the
        // founders that it has seen.
        let has_founded = seen.is_founder && !seen.is_from_snapshot;
        match self {
            Self::Founding if has_founded => Self::Member,
            Self::Restarted { is_founding: true } if has_founded => Self::Restarted { is_founding: false },
            Self::Resuming { is_founding: true } if has_founded => Self::Resuming { is_founding: false },
            Self::Blank | Self::Founding | Self::Restarted { is_founding: true } | Self::Resuming { is_founding: true } => Self::Joining,
            _ => self,
        }
    }

    /// Whether a leader may count this node's copy of an entry.
    #[must_use]
    pub fn acknowledges(self) -> bool {
        self.votes() || matches!(self, Self::Confirmed | Self::Restarted { .. })
    }

    /// Whether it may vote, stand for election and lead.
    #[must_use]
    pub fn votes(self) -> bool {
        matches!(self, Self::Founding | Self::Resuming { .. } | Self::Member)
    }

    /// Whether it signs tree heads, vouches and serves.
    #[must_use]
    pub fn trusts_state(self) -> bool {
        matches!(self, Self::Founding | Self::Confirmed | Self::Member)
    }

    /// Whether its state is one that the cluster has had, though perhaps an old one. Only a snapshot with a cosigned head replaces it.
    #[must_use]
    pub fn is_authentic(self) -> bool {
        match self {
            Self::Blank | Self::Founding | Self::Joining => false,
            Self::Restarted { is_founding } | Self::Resuming { is_founding } => !is_founding,
            Self::Confirmed | Self::Member | Self::Displaced | Self::Replaced => true,
        }
    }

    /// Whether it has started on its own records and does not know yet that they are the newest.
    #[must_use]
    pub fn is_restarting(self) -> bool {
        matches!(self, Self::Restarted { .. } | Self::Resuming { .. })
    }

    /// The marker that belongs in the store, which has `stored` now.
    #[must_use]
    pub fn marker(self, stored: Option<Marker>) -> Option<Marker> {
        match self {
            Self::Blank | Self::Joining | Self::Confirmed | Self::Displaced => None,
            Self::Founding | Self::Restarted { is_founding: true } | Self::Resuming { is_founding: true } => Some(Marker::Founding),
            Self::Member | Self::Restarted { is_founding: false } | Self::Resuming { is_founding: false } => Some(Marker::Member),
            Self::Replaced => stored,
        }
    }
}

impl Observation {
    /// What `machine` says about the node with `key` on `seat`.
    #[must_use]
    pub fn of(machine: &KmsMachine, seat: Seat, key: &[u8; 32]) -> Self {
        let is_from_snapshot = machine.received().is_some();
        let Some(state) = machine.state().filter(|state| !state.members.is_empty()) else {
            return Self { is_from_snapshot, ..Self::default() };
        };
        let is_founder = state.members.get(&0).is_some_and(|members| members.signers.values().any(|signer| signer == key));
        Self { is_from_snapshot, has_members: true, is_founder, tenure: Tenure::of(state, seat, key) }
    }
}

impl Tenure {
    #[must_use]
    pub fn of(state: &State, seat: Seat, key: &[u8; 32]) -> Self {
        match state.seats.get(&seat).filter(|_| !state.members.is_empty()) {
            None => Self::Vacant,
            Some(row) if row.node_key == *key => Self::Holds,
            Some(_) if state.members.values().any(|members| members.signers.values().any(|signer| signer == key)) => Self::Former,
            Some(_) => Self::Stranger,
        }
    }

    /// Whether Raft counts the votes, acknowledgements and reports of such a key.
    ///
    /// Any key counts for a vacant seat. Either that is a learner's seat, which is in no quorum; or the cluster still forms, and nothing of
    /// value exists until all founders have vouched for each other in one history.
    #[must_use]
    pub fn counts(self) -> bool {
        matches!(self, Self::Vacant | Self::Holds)
    }
}

/// Whether Raft counts a vote, an acknowledgement or a report that `key` gives for `seat`. A machine can run two processes, so a member is
/// a key and not a seat.
#[must_use]
pub fn counts_in_raft(state: &State, seat: Seat, key: &[u8; 32]) -> bool {
    Tenure::of(state, seat, key).counts()
}

/// The number of nodes that intersect every majority of `voters`: `n − majority + 1`.
#[must_use]
pub fn intersecting(voters: usize) -> usize {
    voters.div_ceil(2)
}

/// The number of other voters that must confirm a head or a position. It is at least two, because one Byzantine node could otherwise make
/// up a cluster of two, and confirm it alone.
#[must_use]
pub fn confirmations_needed(voters: usize) -> usize {
    intersecting(voters).max(2)
}

/// The number of other founders that must report an empty log. A single node has nobody to ask.
#[must_use]
pub fn blank_reports_needed(founders: usize) -> usize {
    intersecting(founders).min(founders.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOUNDED: Observation = Observation { is_from_snapshot: false, has_members: true, is_founder: true, tenure: Tenure::Holds };

    #[test]
    fn blank_reports_vouch_for_an_empty_state_only() {
        let empty_snapshot = Observation { is_from_snapshot: true, ..Observation::default() };
        for seen in [FOUNDED, empty_snapshot] {
            assert_eq!(Phase::Blank.observing(seen).after(Step::BlankReports), Phase::Joining);
        }
        assert_eq!(Phase::Blank.observing(Observation::default()).after(Step::BlankReports), Phase::Founding);
    }

    #[test]
    fn a_founder_trusts_only_the_members_that_it_has_applied_itself_and_is_among() {
        assert_eq!(Phase::Founding.observing(FOUNDED), Phase::Member);
        assert_eq!(Phase::Founding.observing(Observation { is_from_snapshot: true, ..FOUNDED }), Phase::Joining);
        assert_eq!(Phase::Founding.observing(Observation { is_founder: false, ..FOUNDED }), Phase::Joining);
    }

    #[test]
    fn only_an_authentic_state_replaces_a_node_and_it_does_so_for_good() {
        let replaced = Observation { tenure: Tenure::Former, ..FOUNDED };
        assert_eq!(Phase::Joining.observing(replaced), Phase::Joining);
        assert_eq!(Phase::at_start(Some(Marker::Member), false).observing(replaced), Phase::Replaced);
        assert_eq!(Phase::Member.observing(replaced).observing(FOUNDED).after(Step::PositionsReported), Phase::Replaced);
    }
}
