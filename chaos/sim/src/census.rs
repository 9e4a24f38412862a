//! The simulator's knowledge of who holds shares. It outlives the nodes, and limits the faults to those that a cluster must survive.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::ceremony::CeremonyKind;
use dstack_protocol::state::{RootRow, State};
use dstack_protocol::{Epoch, Generation, NodeIndex, RootTag, Seat};

/// The states of a resharing, named after what the log waits for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    #[default]
    Open,
    Joins,
    Deals,
    Ready,
    Switched,
    Live,
    Erased,
}

impl Phase {
    pub(crate) const ALL: [Self; 7] = [Self::Open, Self::Joins, Self::Deals, Self::Ready, Self::Switched, Self::Live, Self::Erased];

    fn of(state: &State) -> Self {
        match &state.attempt {
            Some(attempt) if attempt.awaited.is_empty() => Self::Switched,
            Some(attempt) if attempt.open.what == CeremonyKind::Backup => Self::Deals,
            Some(attempt) if attempt.joins.len() < attempt.open.holders.len() => Self::Joins,
            Some(attempt) if attempt.messages.len() < attempt.open.dealers.len() * attempt.open.roots.len() => Self::Deals,
            Some(_) => Self::Ready,
            None if dstack_ledger::commands::epochs::kept(state) > 1 => Self::Live,
            None if state.seats.values().any(|row| state.resharing.unerased.contains_key(&row.index)) => Self::Erased,
            None => Self::Open,
        }
    }
}

#[derive(Default)]
pub(crate) struct Census {
    /// Seats that have lost their records, until they vote again.
    pub(crate) lost: BTreeSet<Seat>,
    /// The seat that runs on an old disk, until it votes again. A second bad disk could hide that from the others.
    pub(crate) restored: Option<Seat>,
    /// Node keys whose shares a fault has destroyed, or may have.
    pub(crate) spent: BTreeSet<[u8; 32]>,
    /// The sharings of root `prf`.
    pub(crate) sharings: BTreeMap<(Epoch, Generation), RootRow>,
    /// Whether a forking attack has begun.
    pub(crate) may_be_forked: bool,
    /// The last entry that any node has applied. The remaining fields describe the state after it.
    entry: u64,
    pub(crate) epoch: Epoch,
    pub(crate) phase: Phase,
    pub(crate) attempts: u32,
    /// Empty until the first members version.
    pub(crate) filled: BTreeSet<Seat>,
    pub(crate) retired: BTreeSet<Seat>,
    /// The threshold and the seats and keys of the holders in force, and the same of the open attempt.
    holders: Vec<(u16, BTreeMap<Seat, [u8; 32]>)>,
}

impl Census {
    /// Notes `state` if it is the newest so far, and returns whether it is.
    pub(crate) fn note(&mut self, state: &State) -> bool {
        if state.entry.index <= self.entry {
            return false;
        }
        (self.entry, self.epoch, self.phase, self.attempts) = (state.entry.index, state.epoch, Phase::of(state), state.attempts);
        let active = state.roots.values().next().filter(|_| state.resharing.recovering.is_none());
        self.filled = state.seats.keys().copied().filter(|_| !state.members.is_empty()).collect();
        self.retired = state.seating.retired.keys().copied().collect();
        for (&(generation, _), row) in state.roots.iter().filter(|((_, root), _)| *root == RootTag::Prf && active.is_some()) {
            self.sharings.entry((row.epoch, generation)).or_insert_with(|| row.clone());
        }
        let active = active.map(|row| (row.t, self.sharings[&(row.epoch, state.oldest_generation())].vks.keys().copied().collect()));
        let coming =
            state.attempt.iter().filter(|row| row.open.what != CeremonyKind::Backup).map(|row| (row.open.t, row.open.holders.clone()));
        let seated = |(t, holders): (u16, Vec<NodeIndex>)| {
            (t, state.seats.iter().filter(|(_, row)| holders.contains(&row.index)).map(|(seat, row)| (*seat, row.node_key)).collect())
        };
        self.holders = coming.chain(active).map(seated).collect();
        true
    }

    /// The generations that have shares of `epoch`.
    pub(crate) fn generations(&self, epoch: Epoch) -> impl Iterator<Item = Generation> {
        self.sharings.range((epoch, Generation(0))..=(epoch, Generation(u32::MAX))).map(|((_, generation), _)| *generation)
    }

    /// Whether those of `seats` that have their records are a majority of each set of voters, and have `t` shares whether or not the open
    /// attempt succeeds.
    pub(crate) fn suffice(&self, mut seats: Vec<Seat>, voter_sets: &[BTreeSet<Seat>]) -> bool {
        seats.retain(|seat| !self.lost.contains(seat));
        let shares = |holders: &BTreeMap<Seat, [u8; 32]>| {
            holders.iter().filter(|(seat, key)| seats.contains(seat) && !self.spent.contains(*key)).count()
        };
        let has_majority = |voters: &BTreeSet<Seat>| seats.iter().filter(|seat| voters.contains(seat)).count() > voters.len() / 2;
        self.restored.is_none()
            && voter_sets.iter().all(has_majority)
            && self.holders.iter().all(|(t, holders)| shares(holders) >= (*t).into())
    }
}
