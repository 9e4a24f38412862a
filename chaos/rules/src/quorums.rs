//! Bounds on the quorums and thresholds of a run, which follow its rosters.
//!
//! No leaf marks a completed admission, so the number of voters is a lower bound. It is exact while the log has no roster.
//! Source: architecture.md §2, "Quorums"; ADR 0055.

use std::ops::RangeInclusive;

use dstack_protocol::Wire as _;
use dstack_protocol::ceremony::{CeremonyKind, Open};
use dstack_protocol::governance::{ActionKind, Entry};
use dstack_protocol::log::RecordKind;
use dstack_protocol::roster::{Retirement, Roster};

use crate::history::History;
use crate::log::{Leaf, Log};

/// A cluster of three retires a dead node before it admits the next.
const VOTERS_MIN: usize = 2;

pub(crate) struct Quorums {
    /// The thresholds from the lowest to the highest that the genesis document or a roster asks for.
    pub(crate) thresholds: RangeInclusive<u16>,
    /// The number of voters before each agreed leaf.
    voters: Vec<usize>,
    /// Their number at any other position.
    voters_otherwise: usize,
    faulty: usize,
}

impl Quorums {
    pub(crate) fn of(history: &History, log: &Log<'_>) -> Self {
        let asked: Vec<u16> = log.all().filter_map(roster).map(|roster| roster.size() / 2 + 1).collect();
        let extreme = |choose: fn(u16, u16) -> u16| asked.iter().copied().fold(history.threshold, choose);
        let voters = log.agreed.iter().scan(usize::from(history.nodes), |voters, leaf| {
            let before = *voters;
            if leaf.accepted::<Retirement>(RecordKind::Retirement).is_some() {
                *voters = before.saturating_sub(1).max(VOTERS_MIN);
            } else if let Some(Open { what: CeremonyKind::Reshare, holders, .. }) = leaf.accepted(RecordKind::Ceremony) {
                *voters = before.max(holders.len());
            }
            Some(before)
        });
        Self {
            thresholds: extreme(u16::min)..=extreme(u16::max),
            voters: voters.collect(),
            voters_otherwise: if asked.is_empty() { history.nodes.into() } else { VOTERS_MIN },
            faulty: log.genesis.as_ref().map_or(0, |genesis| genesis.f.into()),
        }
    }

    /// The number of signers that a tree head of `size`, or an admission at that position, needs.
    pub(crate) fn signers(&self, size: u64) -> usize {
        (self.voters(size) + self.faulty) / 2 + 1
    }

    /// The number of clocks that the leaf at `pos` needs.
    pub(crate) fn clocks(&self, pos: u64) -> usize {
        self.voters(pos) / 2 + 1
    }

    fn voters(&self, size: u64) -> usize {
        usize::try_from(size).ok().and_then(|size| self.voters.get(size)).copied().unwrap_or(self.voters_otherwise)
    }
}

fn roster(leaf: &Leaf<'_>) -> Option<Roster> {
    let Entry::Propose { action, .. } = leaf.accepted(RecordKind::Governance)? else { return None };
    Roster::decode(&action.body).ok().filter(|_| action.kind == ActionKind::SetRoster)
}
