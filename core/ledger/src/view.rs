//! Read-only views of the state: nodes in force, signers, beacons and formation.
//!
//! Every membership check uses this module, so that a revocation applies everywhere alike.

use std::collections::{BTreeMap, BTreeSet};

use dstack_policy::{governance, node_revocation};
use dstack_protocol::ceremony::Admitted;
use dstack_protocol::custodians::Custodians;
use dstack_protocol::genesis::Genesis;
use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::renewal::GRACE_MS;
use dstack_protocol::state::{BeaconRow, SeatRow, State};
use dstack_protocol::{ClusterId, NodeIndex, RefusalCode, Seat, UnixMillis, Wire as _};

/// The signers in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signers {
    /// Members version.
    pub version: u64,
    /// Signing keys by index.
    pub keys: BTreeMap<NodeIndex, [u8; 32]>,
    /// Number of signatures that a cosigned tree head needs.
    pub quorum: usize,
}

/// The progress of a cluster from an empty log to serving keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Formation {
    AwaitingGenesis,
    /// Not every seat is filled.
    AwaitingAdmissions,
    AwaitingBeacon,
    /// Root `prf` is not in force.
    AwaitingRoot,
    /// A recovery has begun, and the custodians have not restored the shares yet.
    AwaitingCustodians,
    /// The cluster can serve. A single node without roots is formed with its first beacon.
    Formed,
}

/// RFC 8032 strict verification with a key that is neither weak nor malformed.
pub(crate) fn verifies(key: &[u8; 32], message: &[u8], sig: &[u8; 64]) -> bool {
    ed25519_dalek::VerifyingKey::from_bytes(key)
        .is_ok_and(|key| !key.is_weak() && key.verify_strict(message, &ed25519_dalek::Signature::from_bytes(sig)).is_ok())
}

/// Whether the node at `index` holds a seat and is not affected by a revocation. Every check that relies on a node's signature calls this.
/// The same rule ([`node_revocation::revoked`]) applies to a node that is connected but not yet admitted.
#[must_use]
pub fn node_in_force(state: &State, index: NodeIndex) -> bool {
    seat_of(state, index).is_some() && !is_named(state, index, &state.governance.revoked)
}

/// Whether one of `objects` matches the node's Admit. A node without an Admit always matches.
#[must_use]
pub fn is_named(state: &State, index: NodeIndex, objects: &BTreeSet<Object>) -> bool {
    if objects.is_empty() {
        return false;
    }
    let admitted = state.admissions.get(&index).and_then(|row| Admitted::of(&row.admit.body).ok());
    admitted.is_none_or(|node| node_revocation::revoked(objects, node.seat, &node.node).is_some())
}

/// The seats whose nodes are in force.
pub fn seats_in_force(state: &State) -> impl Iterator<Item = (Seat, &SeatRow)> {
    let revoked = &state.governance.revoked;
    state.seats.iter().filter(|(_, row)| !is_named(state, row.index, revoked)).map(|(seat, row)| (*seat, row))
}

/// Whether `object` names a node that has a seat, whether or not that is revoked already.
#[must_use]
pub fn names_a_node(state: &State, object: &Object) -> bool {
    let object = BTreeSet::from([object.clone()]);
    state.seats.values().any(|row| is_named(state, row.index, &object))
}

/// The signing keys that `index` has had, newest first, each with the log time from which it was in force.
pub fn signing_keys(state: &State, index: NodeIndex) -> impl Iterator<Item = (UnixMillis, [u8; 32])> {
    let renewed = state.renewals.values().rev().filter_map(move |row| Some((row.since, *row.renewal.keys.get(&index)?)));
    let seated = state.seats.values().find(|row| row.index == index).map(|row| row.node_key);
    let first = seated.or_else(|| Some(Admitted::of(&state.admissions.get(&index)?.admit.body).ok()?.node_key));
    renewed.chain(first.map(|key| (UnixMillis(0), key)))
}

/// The signing key of `index`, while that node is in force.
#[must_use]
pub fn key_in_force(state: &State, index: NodeIndex) -> Option<[u8; 32]> {
    signing_keys(state, index).next().map(|(_, key)| key).filter(|_| node_in_force(state, index))
}

/// Whether `index` has signed `message` with its present key, or with one that was replaced within [`GRACE_MS`].
pub(crate) fn has_just_signed(state: &State, index: NodeIndex, message: &[u8], sig: &[u8; 64]) -> bool {
    for (since, key) in signing_keys(state, index) {
        if verifies(&key, message, sig) {
            return true;
        }
        if state.log_time.since(since) > GRACE_MS {
            break;
        }
    }
    false
}

/// Whether `index` has signed `message` with any key that it has had. This is for signatures that the state keeps, and never for a command.
pub(crate) fn has_ever_signed(state: &State, index: NodeIndex, message: &[u8], sig: &[u8; 64]) -> bool {
    signing_keys(state, index).any(|(_, key)| verifies(&key, message, sig))
}

/// Checks that a command comes from the node at `index`, and that this node is in force.
pub(crate) fn check_author(state: &State, index: NodeIndex, message: &[u8], sig: &[u8; 64]) -> Result<(), RefusalCode> {
    if !node_in_force(state, index) {
        return Err(RefusalCode::NotAdmitted);
    }
    if has_just_signed(state, index, message, sig) { Ok(()) } else { Err(RefusalCode::BadMessageSignature) }
}

/// The signers in force; `None` before every seat was filled once. Revoked nodes are omitted, but the quorum remains that of all seats.
/// Otherwise an operator could shrink it, by revocations, to the nodes under their control.
#[must_use]
pub fn signers(state: &State) -> Option<Signers> {
    let members = state.members.get(&state.members_version)?;
    let revoked = &state.governance.revoked;
    Some(Signers {
        version: state.members_version,
        keys: members.signers.iter().filter(|(index, _)| !is_named(state, **index, revoked)).map(|(index, key)| (*index, *key)).collect(),
        quorum: Genesis::cosignature_quorum(members.signers.len(), state.genesis.f),
    })
}

/// The action that `entry` proposes, or the pending one that it names.
#[must_use]
pub fn action_of<'a>(state: &'a State, entry: &'a Entry) -> Option<&'a Action> {
    match entry {
        Entry::Propose { action, .. } => Some(action),
        Entry::Approve { action_id, .. } | Entry::Activate { action_id, .. } => {
            state.governance.pending.get(action_id).map(|row| &row.action)
        }
    }
}

/// The context in which a governance entry is checked if it comes without a proof of removal. `clocks` comes from [`timekeepers`].
#[must_use]
pub fn governance<'a>(
    state: &State,
    cluster_id: &'a ClusterId,
    clocks: &'a BTreeMap<NodeIndex, [u8; 32]>,
    entry: &Entry,
) -> governance::Context<'a> {
    governance::Context {
        cluster_id,
        log_time: state.log_time,
        epoch: state.epoch,
        format: state.format,
        clocks,
        threshold: clocks_needed(state),
        stops: action_of(state, entry).is_some_and(|action| action.kind == ActionKind::Revoke && names_a_node(state, &action.object)),
    }
}

/// Whether operators have asked to replace the shares of the active epoch.
#[must_use]
pub fn refresh_requested(state: &State) -> bool {
    governance::refresh_requested(&state.governance, state.epoch)
}

/// The custodians that the operators named last.
#[must_use]
pub fn custodians(state: &State) -> Option<Custodians> {
    Custodians::decode(&state.governance.proofs.get(&Object::Custodians)?.action.body).ok()
}

/// The latest beacon, with its position.
#[must_use]
pub fn latest_beacon(state: &State) -> Option<(u64, &BeaconRow)> {
    let pos = state.latest_beacon?;
    state.beacons.get(&pos).map(|row| (pos, row))
}

/// Number of clock readings that move log time or end a timelock: a majority of the voters, with or without shares.
#[must_use]
pub fn clocks_needed(state: &State) -> usize {
    voter_count(state) / 2 + 1
}

/// The filled seats but `own`.
#[must_use]
pub fn other_voters(state: &State, own: Seat) -> Vec<Seat> {
    state.seats.keys().copied().filter(|seat| *seat != own).collect()
}

/// Number of seats that vote and sign, also if they are down or revoked.
#[must_use]
pub fn voter_count(state: &State) -> usize {
    if state.members.is_empty() { state.genesis.n.into() } else { state.seats.len() }
}

/// Whether the log has an `Unrevoke` of `object` that `k` of the present operators have approved, and that only waits for its timelock.
#[must_use]
pub fn is_being_unrevoked(state: &State, object: &Object) -> bool {
    let operators = &state.governance.operators;
    state.governance.pending.values().any(|row| {
        let is_unrevoke = row.action.kind == ActionKind::Unrevoke && row.action.object == *object;
        is_unrevoke && row.ready_since.is_some() && governance::approvers(operators, &row.approvals) >= usize::from(operators.k)
    })
}

/// Whether the node at `index` is in force or *being restored*: each revocation that names it [`is_being_unrevoked`]. The timelock of an
/// `Unrevoke` needs a majority of clocks, and without that node there may be none (ADR 0075).
#[must_use]
pub fn keeps_time(state: &State, index: NodeIndex) -> bool {
    if node_in_force(state, index) {
        return true;
    }
    let standing = state.governance.revoked.iter().filter(|object| !is_being_unrevoked(state, object));
    seat_of(state, index).is_some() && !is_named(state, index, &standing.cloned().collect())
}

/// The keys whose clock readings count, for beacons and for timelocks.
#[must_use]
pub fn timekeepers(state: &State) -> BTreeMap<NodeIndex, [u8; 32]> {
    let mut keys = state.members.get(&state.members_version).map(|members| members.signers.clone()).unwrap_or_default();
    keys.retain(|index, _| keeps_time(state, *index));
    keys
}

/// The keys of all signers in force, including nodes that lost their shares.
#[must_use]
pub fn clock_keys(state: &State) -> BTreeMap<NodeIndex, [u8; 32]> {
    signers(state).map(|signers| signers.keys).unwrap_or_default()
}

/// The seat that holds `index`, if any.
#[must_use]
pub fn seat_of(state: &State, index: NodeIndex) -> Option<Seat> {
    state.seats.iter().find(|(_, row)| row.index == index).map(|(seat, _)| *seat)
}

/// The formation stage of the cluster; `state` is `None` before genesis.
#[must_use]
pub fn formation(state: Option<&State>) -> Formation {
    let Some(state) = state else { return Formation::AwaitingGenesis };
    if state.members.is_empty() {
        return Formation::AwaitingAdmissions;
    }
    if state.latest_beacon.is_none() {
        return Formation::AwaitingBeacon;
    }
    if state.genesis.has_roots() && state.roots.is_empty() {
        return Formation::AwaitingRoot;
    }
    if state.resharing.recovering.is_some() { Formation::AwaitingCustodians } else { Formation::Formed }
}
