//! Consistent copy of the state that the ceremony task needs.
//!
//! Never: replays a run while the state is locked; a [`Replay`] is copied out and run later.

use std::collections::BTreeMap;

use dstack_guard::ErasurePermit;
use dstack_ledger::commands::{ceremony, epochs};
use dstack_ledger::runs::Replay;
use dstack_ledger::runs::Roots;
use dstack_ledger::view;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::state::{AttemptRow, State};
use dstack_protocol::{Epoch, NodeIndex, Seat};

use super::parts::Parts;

/// A cheap summary of the state, which changes whenever a ceremony advances.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Progress {
    attempts: u32,
    /// The number of messages of the open attempt, and whether it has ended.
    open: Option<(usize, bool)>,
    live: usize,
    epochs_kept: u64,
}

impl Progress {
    pub(super) fn of(state: &State) -> Self {
        let open = state.attempt.as_ref().map(|row| (state.challenges.len() + row.joins.len() + row.messages.len(), row.ended));
        Self { attempts: state.attempts, open, live: state.resharing.live.len(), epochs_kept: epochs::kept(state) }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.open.is_some() || self.epochs_kept > 1
    }
}

pub(super) struct Observation {
    /// This node's index, while its key is in force.
    pub(super) index: Option<NodeIndex>,
    pub(super) attempt: Option<OpenAttempt>,
    pub(super) roots: Roots,
    /// Whether this process trusts these sharings.
    pub(super) is_trusted: bool,
    pub(super) erasure: Option<ErasurePermit>,
    /// The body of this node's Live, if the log lacks it.
    pub(super) live_due: Option<Vec<u8>>,
    /// The epoch of the last old share whose erasure this node has not reported.
    pub(super) unerased: Option<Epoch>,
    pub(super) may_report_loss: bool,
    /// Position and value of the latest beacon.
    pub(super) beacon: Option<(u64, [u8; 32])>,
    /// Algorithm of root `ca`.
    pub(super) ca: CaAlgorithm,
    /// The seat and the key of each node.
    pub(super) nodes: BTreeMap<NodeIndex, (Seat, [u8; 32])>,
}

pub(super) struct OpenAttempt {
    pub(super) row: AttemptRow,
    /// The challenges of its dealers.
    pub(super) challenges: BTreeMap<NodeIndex, [u8; 32]>,
    /// The dealers whose challenges are missing.
    pub(super) challengers: Vec<NodeIndex>,
    /// `None` while Joins are missing.
    pub(super) replay: Option<Replay>,
}

pub(super) fn observe(parts: &Parts, state: &State) -> Observation {
    let own = state.seats.get(&parts.seat).filter(|row| row.node_key == parts.node_key.public());
    let index = own.map(|row| row.index).filter(|index| view::node_in_force(state, *index));
    let owes_live =
        |index: &NodeIndex| state.epoch > Epoch(1) && epochs::is_holder(state, *index) && !state.resharing.live.contains_key(index);
    let open = |row: &AttemptRow| OpenAttempt {
        row: row.clone(),
        challenges: state.challenges.clone(),
        challengers: ceremony::challengers(state, row).collect(),
        replay: Replay::of(state, &parts.cluster_id, row),
    };
    let guard = parts.shares.guard();
    Observation {
        index,
        attempt: state.attempt.as_ref().map(open),
        roots: state.roots.clone(),
        is_trusted: guard.trusts(state),
        erasure: guard.erasure(state),
        live_due: index.filter(owes_live).map(|_| epochs::live_body(state)),
        unerased: index.and_then(|index| state.resharing.unerased.get(&index).copied()),
        may_report_loss: index.is_some_and(|index| epochs::may_report_loss(state, index)),
        beacon: view::latest_beacon(state).map(|(pos, row)| (pos, row.value)),
        ca: state.genesis.ca_algorithm,
        nodes: state.seats.iter().map(|(seat, row)| (row.index, (*seat, row.node_key))).collect(),
    }
}
