//! Views of the seats on their way to the roster: which may be filled, which should hold shares, and at what threshold.
//!
//! A listed seat follows the log as a learner, is admitted, and then votes and gets a share. A seat that the roster no longer lists gives
//! up its share first, and is then retired. All of this is derived from the roster, the filled seats and the retirements.
//!
//! Source: ADR 0055.

use std::collections::{BTreeMap, BTreeSet};

use dstack_policy::roster;
use dstack_protocol::ceremony::Admitted;
use dstack_protocol::genesis::Genesis;
use dstack_protocol::governance::Object;
use dstack_protocol::limits::NODES_MAX;
use dstack_protocol::roster::{MEMBERS_MIN, Roster};
use dstack_protocol::state::State;
use dstack_protocol::{NodeIndex, Seat, Wire as _};

use crate::view;

/// The stage of a seat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It follows the log, and waits for a member to be retired.
    Spare,
    /// Its node may be admitted.
    Joining,
    /// It is filled and listed.
    Member,
    /// It is filled and no longer listed.
    Leaving,
    /// It was retired.
    Retired,
    /// It is neither listed nor filled, and never was filled.
    Unlisted,
}

impl Standing {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Spare => "spare",
            Self::Joining => "joining",
            Self::Member => "member",
            Self::Leaving => "leaving",
            Self::Retired => "retired",
            Self::Unlisted => "unlisted",
        }
    }

    /// Whether the other nodes talk to a node of this seat.
    #[must_use]
    pub fn is_current(self) -> bool {
        !matches!(self, Self::Retired | Self::Unlisted)
    }
}

#[must_use]
pub fn standing(state: &State, seat: Seat) -> Standing {
    match (state.seats.contains_key(&seat), state.seating.roster.listing(seat)) {
        _ if state.seating.retired.contains_key(&seat) => Standing::Retired,
        (true, Some(_)) => Standing::Member,
        (true, None) => Standing::Leaving,
        (false, None) => Standing::Unlisted,
        (false, Some(listing)) if listing.is_spare && places_for_spares(state) == 0 => Standing::Spare,
        (false, Some(_)) => Standing::Joining,
    }
}

/// The seats that are filled or listed, ascending.
pub fn current(state: &State) -> impl Iterator<Item = Seat> {
    state.grants().iter().map(|grant| grant.seat).filter(|seat| standing(state, *seat).is_current())
}

/// The number of members that were retired and that no spare has replaced yet.
pub(crate) fn places_for_spares(state: &State) -> usize {
    let (roster, retired) = (&state.seating.roster, &state.seating.retired);
    let replacing = roster.seats.iter().filter(|listing| listing.is_spare && state.seats.contains_key(&listing.grant.seat)).count();
    roster.members().filter(|seat| retired.contains_key(seat)).count().saturating_sub(replacing)
}

/// The listed seats that were never filled and are not revoked.
pub(crate) fn unfilled(state: &State) -> impl Iterator<Item = Seat> {
    let is_unfilled = |seat: &Seat| matches!(standing(state, *seat), Standing::Spare | Standing::Joining);
    current(state).filter(is_unfilled).filter(|seat| !state.governance.revoked.contains(&Object::Seat(*seat)))
}

/// Whether the log takes an Admit for `seat`.
#[must_use]
pub fn may_admit(state: &State, seat: Seat) -> bool {
    state.seats.contains_key(&seat) || (standing(state, seat) == Standing::Joining && state.seats.len() < NODES_MAX)
}

/// The seats that should hold shares: the members, and leaving seats for as long as their successors are not admitted.
#[must_use]
pub fn keepers(state: &State) -> BTreeSet<Seat> {
    let (members, mut leaving): (Vec<_>, Vec<_>) = state.seats.iter().partition(|(seat, _)| state.seating.roster.listing(**seat).is_some());
    leaving.sort_by_key(|(_, row)| !view::node_in_force(state, row.index));
    leaving.truncate(usize::from(state.seating.roster.size()).saturating_sub(members.len()));
    members.into_iter().chain(leaving).map(|(seat, _)| *seat).collect()
}

/// Whether each of `nodes` is in force on a seat that should hold shares.
#[must_use]
pub fn are_keepers<'a>(state: &State, nodes: impl IntoIterator<Item = &'a NodeIndex>) -> bool {
    let keepers = keepers(state);
    let is_keeper = |index: NodeIndex| view::seat_of(state, index).is_some_and(|seat| keepers.contains(&seat));
    nodes.into_iter().all(|index| is_keeper(*index) && view::node_in_force(state, *index))
}

/// The threshold of the next sharing: a majority of the keepers. It falls only as far as the operators asked, so that a leader cannot lower
/// it by holding back the admission of a successor.
#[must_use]
pub fn threshold(state: &State) -> u16 {
    let Some(active) = state.roots.values().next().filter(|_| state.resharing.recovering.is_none()) else {
        return state.genesis.t;
    };
    let keepers = u16::try_from(keepers(state).len()).unwrap_or(u16::MAX);
    Genesis::threshold_for(keepers.max(MEMBERS_MIN)).max(active.t.min(state.seating.roster.threshold()))
}

/// The lowest threshold that the operators ever agreed to, in any lineage.
pub(crate) fn threshold_min(state: &State) -> u16 {
    let rosters = state.governance.rosters.iter().filter_map(|proof| Roster::decode(&proof.action.body).ok());
    rosters.map(|roster| roster.threshold()).fold(state.genesis.t, u16::min)
}

/// Whether the filled seats and the shares match the roster.
#[must_use]
pub fn is_settled(state: &State) -> bool {
    let are_at_rest = current(state).all(|seat| matches!(standing(state, seat), Standing::Member | Standing::Spare));
    let is_shared = |row: &dstack_protocol::state::RootRow| {
        row.t == threshold(state) && state.seats.values().map(|seat| seat.index).collect::<BTreeSet<_>>().iter().eq(row.vks.keys())
    };
    are_at_rest && state.roots.values().all(is_shared)
}

/// The seat on which the node `index` was admitted, also if it has lost that seat since.
#[must_use]
pub fn seat_admitted_to(state: &State, index: NodeIndex) -> Option<Seat> {
    Admitted::of(&state.admissions.get(&index)?.admit.body).ok().map(|body| body.seat)
}

/// The seats on which the holders of the active epoch were admitted.
#[must_use]
pub fn holder_seats(state: &State) -> BTreeSet<Seat> {
    let holders = state.roots.values().next().into_iter().flat_map(|row| row.vks.keys());
    holders.filter_map(|index| seat_admitted_to(state, *index)).collect()
}

/// Whether `seat` is listed and has never been filled.
#[must_use]
pub fn is_newcomer(state: &State, seat: Seat) -> bool {
    !state.members.is_empty() && matches!(standing(state, seat), Standing::Spare | Standing::Joining)
}

/// The sets of voters that a Raft configuration may have, oldest first. They are those of the members versions since the last retirement,
/// because nobody signs a retirement before Raft has caught up with the signers.
#[must_use]
pub fn voter_sets(state: &State) -> Vec<BTreeSet<Seat>> {
    if state.members.is_empty() {
        return vec![state.founders().iter().map(|grant| grant.seat).collect()];
    }
    let first = state.seating.retired.values().map(|retirement| retirement.members_version).max().unwrap_or(0);
    let seats = |signers: &BTreeMap<NodeIndex, _>| signers.keys().filter_map(|index| seat_admitted_to(state, *index)).collect();
    let mut sets: Vec<BTreeSet<Seat>> = state.members.range(first..).map(|(_, members)| seats(&members.signers)).collect();
    sets.dedup();
    sets
}

/// Recomputes the roster in force and the grants from the applied actions.
pub(crate) fn follow_rosters(state: &State) -> (Roster, Vec<dstack_protocol::genesis::SeatGrant>) {
    let founding = Roster::founding(state.lineage_number(), state.founders());
    let later: Vec<Roster> = roster::of_lineage(&state.governance.rosters, founding.lineage).collect();
    let grants = roster::grants(std::iter::once(&founding).chain(&later));
    (later.into_iter().next_back().unwrap_or(founding), grants)
}
