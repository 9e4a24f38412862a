//! The leader's next act towards a Raft configuration and a set of signers that match the roster, as a pure function.
//!
//! The leader calls [`next`], does the act and looks again. All progress is in the log, so a new leader simply continues. The first rule
//! that applies decides:
//!
//! | condition | act |
//! | --- | --- |
//! | the configuration is joint | complete it |
//! | a filled seat, or a listed one that answers, gets no log | add a learner |
//! | the voters are not the filled seats | change the voters |
//! | a learner is no longer listed, or does not catch up | remove it |
//! | the leader's own seat is leaving | hand over |
//! | a seat has given up its share, or is silent and has a successor | retire it |
//!
//! Admissions and resharings need no act here: nodes request their seats themselves, and [`crate::planner`] follows the keepers.
//!
//! Never: decides what is valid. Followers check each configuration, and signers each retirement. Source: ADR 0055.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dstack_protocol::genesis::Genesis;
use dstack_protocol::limits::NODES_MAX;
use dstack_protocol::roster::PATIENCE_S_MIN;
use dstack_protocol::state::State;
use dstack_protocol::{NodeIndex, Seat};

use crate::commands::{epochs, retirement};
use crate::seating::{self, Standing};
use crate::view;

/// Silence after which a leaving holder is retired although it is the last reserve, seconds. A retired node deals no more, so a restart or a
/// short partition must not suffice.
const RESERVE_PATIENCE_S: u32 = 120;

/// A Raft configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Configuration {
    /// One set, or the old and the new one while it is joint. Empty before the first entry of the log.
    pub voters: Vec<BTreeSet<Seat>>,
    pub learners: BTreeSet<Seat>,
}

/// What any node knows of the others.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub state: &'a State,
    pub own: Seat,
    /// The newest configuration in this node's log.
    pub configuration: &'a Configuration,
    /// The seats that answer, this node's included.
    pub answering: &'a BTreeSet<Seat>,
    /// The time for which each other seat has not answered.
    pub silent_for: &'a BTreeMap<Seat, Duration>,
}

/// What only the leader knows.
#[derive(Debug, Clone, Copy)]
pub struct Replication<'a> {
    /// The seats that have nearly all of the log, the leader's included. A filled seat that is no voter yet must also be confirmed.
    pub caught_up: &'a BTreeSet<Seat>,
    /// The learners that did not catch up in time, until they get another try.
    pub stalled: &'a BTreeSet<Seat>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Act {
    AddLearner(Seat),
    RemoveLearner(Seat),
    SetVoters(BTreeSet<Seat>),
    HandOver(Seat),
    Retire(Seat),
}

/// What the leader should do now.
#[must_use]
pub fn next(view: &View<'_>, replication: &Replication<'_>) -> Option<Act> {
    let (state, learners) = (view.state, &view.configuration.learners);
    let voters = match view.configuration.voters.as_slice() {
        [voters] if !state.members.is_empty() => voters,
        [_, new] => return Some(Act::SetVoters(new.clone())),
        _ => return None,
    };
    let filled: BTreeSet<Seat> = state.seats.keys().copied().collect();
    let may_learn =
        |seat: &Seat| filled.contains(seat) || (seating::standing(state, *seat).is_current() && !replication.stalled.contains(seat));
    let lacks_log =
        |seat: &Seat| !voters.contains(seat) && !learners.contains(seat) && (filled.contains(seat) || view.answering.contains(seat));
    let newcomer = seating::current(state).filter(may_learn).find(lacks_log).filter(|_| voters.len() + learners.len() < NODES_MAX);
    let is_ready = |seat: &&Seat| view.answering.contains(seat) && replication.caught_up.contains(seat);
    let (ready, majority) = (filled.iter().filter(is_ready).count(), filled.len() / 2 + 1);
    // A silent node raises the majority without helping it. It is taken along only with a voter to spare, or to be retired.
    let may_vote = |seat: &Seat| {
        is_ready(&seat) || (!view.answering.contains(seat) && (ready > majority || seating::standing(state, *seat) == Standing::Leaving))
    };
    let may_change = ready >= majority && filled.difference(voters).all(may_vote);
    let keepers = seating::keepers(state);
    let successor = keepers.intersection(voters).find(is_ready).filter(|_| !keepers.contains(&view.own));
    (newcomer.map(Act::AddLearner))
        .or_else(|| (*voters != filled && may_change).then(|| Act::SetVoters(filled.clone())))
        .or_else(|| learners.iter().find(|seat| !may_learn(seat)).copied().map(Act::RemoveLearner))
        .or_else(|| successor.copied().map(Act::HandOver))
        .or_else(|| filled.iter().copied().find(|seat| *seat != view.own && view.may_retire(*seat)).map(Act::Retire))
}

impl View<'_> {
    /// Whether this node signs the retirement of `seat`.
    #[must_use]
    pub fn may_retire(&self, seat: Seat) -> bool {
        let state = self.state;
        let Some(index) = state.seats.get(&seat).map(|row| row.index) else { return false };
        // One seat at a time: operators switch a retired node off, and Raft must not need it then.
        let is_other = |other: &&Seat| **other != seat;
        let is_level = |voters: &BTreeSet<Seat>| voters.iter().filter(is_other).eq(state.seats.keys().filter(is_other));
        let is_raft_level = matches!(self.configuration.voters.as_slice(), [voters] if is_level(voters));
        let roster_s = state.seating.roster.patience_s;
        let patience_s = match seating::standing(state, seat) {
            Standing::Member => roster_s,
            _ if self.is_reserve(seat, index) => roster_s.min(RESERVE_PATIENCE_S),
            _ => PATIENCE_S_MIN,
        };
        let is_gone = self.silent_for.get(&seat).is_some_and(|silent| silent.as_secs() >= patience_s.into());
        let has_share = epochs::is_holder(state, index) || state.resharing.unerased.contains_key(&index);
        // A node that answers and keeps its old share must not keep its vote with it.
        let is_overdue =
            !epochs::is_holder(state, index) && state.log_time.since(state.resharing.switched_at) >= u64::from(roster_s) * 1000;
        let is_done = !seating::keepers(state).contains(&seat) && (!has_share || is_overdue);
        is_raft_level && (is_gone || is_done) && retirement::is_dispensable(state, seat, |other| self.answering.contains(&other))
    }

    /// Whether the node may return with a share, and no other holder is to spare.
    fn is_reserve(&self, seat: Seat, index: NodeIndex) -> bool {
        let others = seating::holder_seats(self.state).into_iter().filter(|other| *other != seat && self.answering.contains(other)).count();
        epochs::may_deal(self.state, index) && epochs::active(self.state).is_some_and(|row| others <= row.t.into())
    }

    /// Whether this node vouches for the first node of a new seat: the present signers must make the larger quorum without it. Otherwise
    /// its restart would leave too few to admit it again.
    #[must_use]
    pub fn may_grow(&self) -> bool {
        let present = view::seats_in_force(self.state).filter(|(seat, _)| self.answering.contains(seat)).count();
        self.state.members.is_empty() || present >= Genesis::cosignature_quorum(self.state.seats.len() + 1, self.state.genesis.f)
    }
}
