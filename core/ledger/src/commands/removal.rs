//! Revocation of nodes: the proof that the others can go on.
//!
//! A single operator may revoke, and must not be able to stop the cluster that way. The state cannot tell which nodes run: a process that
//! has died keeps its seat until its successor is admitted. So the nodes that would remain say it themselves, each by a signature over a
//! recent beacon. Without enough of them the revocation takes `k` approvals. No single node has a veto that it would not have by stopping.
//!
//! Source: ADR 0075.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::removal::{RemovalProof, RemovalRequest};
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, NodeIndex, RefusalCode};

use super::epochs;
use crate::view::{self, verifies};

/// Greatest age of the signed beacon, ms of log time. It spans two beacons, so that a new one does not void a proof that is under way.
const BEACON_AGE_MS_MAX: u64 = 60_000;

/// The effect of a revocation that takes nodes away.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    /// The keys of the signers in force that the revocation does not name.
    pub remaining: BTreeMap<NodeIndex, [u8; 32]>,
    /// How many of them must serve: enough to cosign a tree head, and to release a key.
    pub needed: usize,
}

impl Removal {
    /// The effect of revoking `object`; `None` if it names no node that has a seat.
    ///
    /// A node that is revoked already counts, because the cluster may need it back. One operator could otherwise keep a cluster stopped, by
    /// revoking that node under a second name, and voiding each `Unrevoke` with a new revocation.
    #[must_use]
    pub fn of(state: &State, object: &Object) -> Option<Self> {
        if !view::names_a_node(state, object) {
            return None;
        }
        let object = BTreeSet::from([object.clone()]);

        // While a cluster forms it has no signers, so nothing can be proved.
        let (mut remaining, quorum) = view::signers(state).map_or((BTreeMap::new(), 1), |signers| (signers.keys, signers.quorum));
        remaining.retain(|index, _| !view::is_named(state, *index, &object));
        let t = epochs::active(state).map_or(0, |row| usize::from(row.t));
        Some(Self { remaining, needed: quorum.max(t) })
    }

    /// The effect of the action that `entry` concerns, with that action; `None` unless it is a revocation that takes a node away.
    #[must_use]
    pub fn of_entry<'a>(state: &'a State, entry: &'a Entry) -> Option<(&'a Action, Self)> {
        let action = view::action_of(state, entry).filter(|action| action.kind == ActionKind::Revoke)?;
        Some((action, Self::of(state, &action.object)?))
    }
}

/// Checks the proof that comes with `entry`.
///
/// # Errors
/// [`RefusalCode::Malformed`] if the entry is no revocation; [`RefusalCode::BadMessageSignature`]; [`RefusalCode::NotYet`] if the beacon is
/// too old or too few of the signers remain, which a new proof may mend.
pub(crate) fn check(state: &State, cluster_id: &ClusterId, entry: &Entry, proof: &RemovalProof) -> Result<(), RefusalCode> {
    if view::action_of(state, entry).is_some_and(|action| action.kind != ActionKind::Revoke) {
        return Err(RefusalCode::Malformed);
    }
    // The same entry may have come through another node first. The general checks then name the reason.
    let Some((action, removal)) = Removal::of_entry(state, entry) else { return Ok(()) };

    let beacon = state.beacons.get(&proof.beacon_pos).ok_or(RefusalCode::NotYet)?;
    if state.log_time.since(beacon.log_time) > BEACON_AGE_MS_MAX {
        return Err(RefusalCode::NotYet);
    }

    let bytes = RemovalRequest { action_id: action.id(), beacon: beacon.value }.signed_bytes(cluster_id);
    let mut count = 0;
    for (index, sig) in &proof.signatures {
        // A signer may have been replaced or revoked since it signed.
        let Some(key) = removal.remaining.get(index) else { continue };
        if !verifies(key, &bytes, sig) {
            return Err(RefusalCode::BadMessageSignature);
        }
        count += 1;
    }
    if count < removal.needed { Err(RefusalCode::NotYet) } else { Ok(()) }
}
