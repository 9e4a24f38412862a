//! The verdict on a cluster, and the operator's next step.
//!
//! `SERVES` and `DEGRADED` take `t` ready nodes. `SHARES LOST` takes so many nodes that each report the loss of their own share that fewer
//! than `t` can have one. A silent node counts as one that has its share, so neither an outage nor one node's claim leads to a recovery.

use std::collections::BTreeSet;

use dstack_ledger::seating::Standing;
use serde::{Deserialize as _, Serialize};
use serde_json::Value;

use super::overview::NodeRow;
use super::seat_list;
use crate::policy::roster::{SEATING, Seating};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Verdict {
    /// The cluster has no roots yet, or a recovery has not restored them yet.
    Forming,
    /// Every member releases keys.
    Serves,
    /// At least `t` members release keys, but not all.
    Degraded,
    /// Fewer than `t` nodes are known to release keys.
    Down,
    /// Fewer than `t` shares are left.
    #[serde(rename = "SHARES LOST")]
    SharesLost,
}

/// The numbers that a verdict rests on.
#[derive(Clone, Copy)]
pub(super) struct Quorum {
    /// Members of the roster, also those that were not asked.
    pub(super) size: usize,
    /// Seats that have left the roster, but may not have given up their share yet.
    pub(super) unasked: usize,
    pub(super) threshold: usize,
    /// Ready nodes that are believed.
    pub(super) enough: usize,
}

impl Verdict {
    pub(super) fn of(nodes: &[NodeRow], quorum: Quorum) -> Self {
        if nodes.iter().filter(|row| row.ready).count() >= quorum.enough {
            return if nodes.iter().all(|row| row.ready || !row.is_member) { Self::Serves } else { Self::Degraded };
        }
        let stages: Vec<&str> = nodes.iter().filter_map(stage).collect();
        let was_formed = stages.contains(&FORMED);
        if !was_formed && stages.iter().any(|stage| *stage != BLANK) {
            return Self::Forming;
        }
        // A node that has no state is new. Beside one that has formed, it has lost its disk.
        let is_gone = |row: &&NodeRow| has_lost_share(row) || (was_formed && stage(row) == Some(BLANK));
        let members = || nodes.iter().filter(|row| row.is_member);
        let gone = members().filter(is_gone).count();
        match members().count().max(quorum.size).saturating_sub(gone) + quorum.unasked {
            left if left < quorum.threshold => Self::SharesLost,
            _ if stages.is_empty() || was_formed || gone > 0 => Self::Down,
            _ => Self::Forming,
        }
    }

    pub(crate) fn serves(self) -> bool {
        matches!(self, Self::Serves | Self::Degraded)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Forming => "FORMING",
            Self::Serves => "SERVES",
            Self::Degraded => "DEGRADED",
            Self::Down => "DOWN",
            Self::SharesLost => "SHARES LOST",
        }
    }

    pub(super) fn next_step(self, nodes: &[NodeRow]) -> Option<String> {
        let seats = |is_meant: fn(&NodeRow) -> bool| Vec::from_iter(nodes.iter().filter(|row| is_meant(row)).filter_map(|row| row.seat));
        let (silent, unready) = (seats(|row| row.is_member && row.status.is_none()), seats(|row| row.is_member && !row.ready));
        let is_waiting = |row: &NodeRow| row.status.as_ref().is_some_and(|status| status.get("resume").is_some_and(Value::is_object));
        Some(match self {
            Self::Serves => return None,
            Self::Degraded => format!("bring back {} as its NOTE says, or replace it; stop no other node before that", seat_list(&unready)),
            Self::Forming if nodes.iter().any(|row| stage(row) == Some("awaiting-custodians")) => {
                "the recovery waits for the custodians' deals; run `dstack recover submit`".to_owned()
            }
            Self::Forming => {
                "start the nodes of all seats, and wait with `dstack cluster init`, or in a recovery `dstack recover submit`".to_owned()
            }
            Self::Down if nodes.iter().all(|row| row.status.is_none()) => {
                "check this machine's network and the addresses before you touch a node; then start those that do not run".to_owned()
            }
            Self::Down if nodes.iter().any(is_waiting) => {
                "start the nodes that are down, and restart no other; if one cannot return, see `dstack cluster resume --help`".to_owned()
            }
            Self::Down if !silent.is_empty() => {
                format!("bring back {}, and restart no node that runs: it may lose its share", seat_list(&silent))
            }
            Self::Down => "read each NOTE, and restart no node: it may lose its share; `dstack explain CODE` gives a remedy".to_owned(),
            Self::SharesLost => {
                "if an upgrade did this, start the old build again; else keep the data folders, and see `dstack recover plan --help`"
                    .to_owned()
            }
        })
    }
}

/// The leaving seats that have no row. One report suffices, because too few nodes may be left to agree, and it can only delay a recovery.
pub(super) fn unasked_holders(nodes: &[NodeRow]) -> Vec<u16> {
    let seatings = nodes.iter().filter_map(|row| Seating::deserialize(row.status.as_ref()?.pointer(SEATING)?).ok());
    let leaving = seatings.flat_map(|seating| seating.standings()).filter(|(_, standing)| *standing == Standing::Leaving);
    let unasked = leaving.map(|(seat, _)| seat.0).filter(|seat| nodes.iter().all(|row| row.seat != Some(*seat)));
    Vec::from_iter(BTreeSet::from_iter(unasked))
}

const FORMED: &str = "formed";
const BLANK: &str = "awaiting-genesis";

fn stage(row: &NodeRow) -> Option<&str> {
    row.status.as_ref()?.pointer("/state/formation")?.as_str()
}

fn has_lost_share(row: &NodeRow) -> bool {
    row.status.as_ref().is_some_and(|status| status.get("share_gone") == Some(&Value::Bool(true)))
}
