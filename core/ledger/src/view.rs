//! Read-only views of the state: nodes in force, signers, beacons and formation.
//!
//! Every membership check uses this module, so that a revocation applies everywhere alike.

use std::collections::{BTreeMap, BTreeSet};

use dstack_policy::{governance, node_revocation};
use dstack_protocol::ceremony::Admitted;
use dstack_protocol::custodians::Custodians;
use dstack_protocol::genesis::Genesis;
use dstack_protocol::governance::{ActionKind, Entry, Object};
use dstack_protocol::state::{BeaconRow, SeatRow, State};
use dstack_protocol::{ClusterId, NodeIndex, RootTag, Seat, Wire as _};

/// The signers in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signers {
    /// Members version.
    pub version: u64,
    /// Node keys by index.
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
pub(crate) fn is_named(state: &State, index: NodeIndex, objects: &BTreeSet<Object>) -> bool {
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

/// The node key of `index`, while that node is in force.
#[must_use]
pub fn key_in_force(state: &State, index: NodeIndex) -> Option<[u8; 32]> {
    let row = state.seats.values().find(|row| row.index == index)?;
    node_in_force(state, index).then_some(row.node_key)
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

/// The context in which a governance entry is checked. `clocks` comes from [`clock_keys`].
#[must_use]
pub fn governance<'a>(
    state: &State,
    cluster_id: &'a ClusterId,
    clocks: &'a BTreeMap<NodeIndex, [u8; 32]>,
    entry: &Entry,
) -> governance::Context<'a> {
    let action = match entry {
        Entry::Propose { action, .. } => Some(action),
        Entry::Approve { action_id, .. } | Entry::Activate { action_id, .. } => {
            state.governance.pending.get(action_id).map(|row| &row.action)
        }
    };
    let revoked = action.filter(|action| action.kind == ActionKind::Revoke).map(|action| &action.object);
    let stops = revoked.is_some_and(|object| remaining_without(state, object).iter().any(Remaining::stops));
    governance::Context {
        cluster_id,
        log_time: state.log_time,
        epoch: state.epoch,
        format: state.format,
        clocks,
        threshold: clocks_needed(state),
        stops,
    }
}

/// Whether operators have asked to replace the shares of the active epoch.
#[must_use]
pub fn refresh_requested(state: &State) -> bool {
    governance::refresh_requested(&state.governance, state.epoch)
}

/// The effect of a revocation on one quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Remaining {
    /// The root whose holders are counted; `None` for the nodes that vote and sign tree heads.
    pub root: Option<RootTag>,
    /// Nodes that count now.
    pub before: usize,
    /// Nodes that would count.
    pub after: usize,
    pub needed: usize,
}

impl Remaining {
    /// Whether the revocation would stop the cluster, which could then not undo it.
    #[must_use]
    pub fn stops(&self) -> bool {
        node_revocation::stops(self.before, self.after, self.needed)
    }
}

/// The effect of revoking `object` on the voters and on the holders of each root.
#[must_use]
pub fn remaining_without(state: &State, object: &Object) -> Vec<Remaining> {
    let object = BTreeSet::from([object.clone()]);
    let before: Vec<NodeIndex> = seats_in_force(state).map(|(_, row)| row.index).collect();
    let after: Vec<NodeIndex> = before.iter().copied().filter(|index| !is_named(state, *index, &object)).collect();
    let quorum = Genesis::cosignature_quorum(voter_count(state), state.genesis.f);
    let voters = Remaining { root: None, before: before.len(), after: after.len(), needed: quorum };
    let holders = state.roots.iter().filter(|((generation, _), _)| *generation == state.oldest_generation()).map(|((_, root), row)| {
        let count = |nodes: &[NodeIndex]| nodes.iter().filter(|index| row.vks.contains_key(index)).count();
        Remaining { root: Some(*root), before: count(&before), after: count(&after), needed: usize::from(row.t) }
    });
    std::iter::once(voters).chain(holders).collect()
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

/// The keys whose clock readings count: those of all signers in force, including nodes that lost their shares.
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
