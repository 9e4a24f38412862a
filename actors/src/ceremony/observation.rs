//! Consistent copy of the state that the ceremony task needs.
//!
//! Never: replays a run while the state is locked; a [`Replay`] is copied out and run later.

use std::collections::BTreeMap;

use dstack_ledger::commands::ceremony::{Replay, epoch_of_new_roots, missing_roots};
use dstack_ledger::view;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::limits::CEREMONY_ROUND_MS_MAX;
use dstack_protocol::state::{AttemptRow, State};
use dstack_protocol::{Epoch, Generation, NodeIndex, RootTag, Seat};
use dstack_threshold::dkg::PublicSharing;
use dstack_threshold::share::ShareId;

use super::parts::Parts;

pub(super) struct Observation {
    /// This node's index, once admitted with its key.
    pub(super) index: Option<NodeIndex>,
    pub(super) attempt: Option<OpenAttempt>,
    /// Attempts opened so far.
    pub(super) attempts: u32,
    /// Attempts opened since the last one that made roots.
    pub(super) attempts_failed: u32,
    /// Roots in force whose share this node has not installed.
    pub(super) roots: Vec<PendingShare>,
    /// Roots that have yet to be generated.
    pub(super) missing_roots: Vec<RootTag>,
    /// Epoch of roots made now.
    pub(super) new_epoch: Epoch,
    /// Position and value of the latest beacon.
    pub(super) beacon: Option<(u64, [u8; 32])>,
    /// Indices of all signers in force.
    pub(super) signers: Vec<NodeIndex>,
    /// Threshold of new roots.
    pub(super) t: u16,
    /// Algorithm of root `ca`.
    pub(super) ca: CaAlgorithm,
    seats: BTreeMap<NodeIndex, Seat>,
}

impl Observation {
    /// The seats of `members`. A node without a seat is omitted.
    pub(super) fn seats_of(&self, members: &[NodeIndex]) -> BTreeMap<NodeIndex, Seat> {
        members.iter().filter_map(|index| Some((*index, *self.seats.get(index)?))).collect()
    }
}

pub(super) struct OpenAttempt {
    pub(super) row: AttemptRow,
    /// Whether the current round has timed out.
    pub(super) overdue: bool,
    /// The replay of each root's run, in the order of the roots; `None` while Joins are missing.
    pub(super) runs: Option<Vec<Replay>>,
}

/// This node's share of a root in force, not yet installed.
pub(super) struct PendingShare {
    pub(super) root: RootTag,
    pub(super) id: ShareId,
    pub(super) sharing: PublicSharing,
    /// The instance id of the run that generated the root.
    pub(super) inst: [u8; 32],
    pub(super) attempt: u32,
    pub(super) run: Option<Replay>,
}

pub(super) fn observe(parts: &Parts, state: &State) -> Observation {
    let own = state.seats.get(&parts.seat).filter(|row| row.node_key == parts.node_key.public());
    let index = own.map(|row| row.index);
    let lacking = |((generation, root), row): (&(Generation, RootTag), &dstack_protocol::state::RootRow)| {
        let id = ShareId { index: index?, generation: *generation, epoch: row.epoch };
        row.vks.get(&id.index)?;
        if parts.shares.in_use_of(*root) == Some(id) {
            return None;
        }
        let run = state.ceremonies.get(&row.attempt).and_then(|attempt| Replay::of(state, &parts.cluster_id, attempt, *root));
        let sharing = PublicSharing {
            threshold: row.t,
            transcript: row.transcript,
            public_key: row.public_key.0.clone(),
            verification_keys: row.vks.iter().map(|(index, vk)| (*index, vk.0.clone())).collect(),
        };
        Some(PendingShare { root: *root, id, sharing, inst: row.inst, attempt: row.attempt, run })
    };
    let open = state.attempt.as_ref().map(|row| OpenAttempt {
        row: row.clone(),
        overdue: state.log_time.since(row.round_since) > CEREMONY_ROUND_MS_MAX,
        runs: row.open.roots.iter().map(|root| Replay::of(state, &parts.cluster_id, row, *root)).collect(),
    });
    Observation {
        index,
        attempt: open,
        attempts: state.attempts,
        attempts_failed: state.attempts.saturating_sub(state.ceremonies.keys().copied().max().unwrap_or(0)),
        roots: state.roots.iter().filter_map(lacking).collect(),
        missing_roots: missing_roots(state).into_iter().filter(|root| parts.roots.contains(root)).collect(),
        new_epoch: epoch_of_new_roots(state),
        beacon: view::latest_beacon(state).map(|(pos, row)| (pos, row.value)),
        signers: view::signers(state).map(|signers| signers.keys.into_keys().collect()).unwrap_or_default(),
        t: state.genesis.t,
        ca: state.genesis.ca_algorithm,
        seats: state.seats.iter().map(|(seat, row)| (row.index, *seat)).collect(),
    }
}
