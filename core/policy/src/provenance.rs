//! Verification of a received governance state against the genesis document.
//!
//! Owns: the sequence of operator sets from genesis on; every object in force must rest on an action that the operators of its time
//! approved. Never: trusts a key because the state contains it. Source: architecture.md §9.
//!
//! Signatures cannot prove completeness: a state from which a revocation was removed still verifies. Therefore the hash of the whole state
//! must be cosigned by nodes that the receiver already trusts, and the receiver compares the state with its own.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::codec::Wire as _;
use dstack_protocol::genesis::Genesis;
use dstack_protocol::governance::{Action, ActionKind, Object, OperatorsBody};
use dstack_protocol::renewal::KeyHistory;
use dstack_protocol::state::{Governance, Operators, ProofRow};
use dstack_protocol::{AppId, ClusterId, RefusalCode};

use crate::governance::{approvers, at_genesis, verifies, version};

/// Inputs of [`check`] beside the state.
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    pub genesis: &'a Genesis,
    pub cluster_id: &'a ClusterId,
    /// Every signing key that each index ever had: a node whose clock ended a timelock may have left since.
    pub clock_keys: &'a KeyHistory,
    /// Number of clocks that must have measured a timelock to its end.
    pub clocks_needed: usize,
}

/// Checks that every object in force was approved by the operators of its time, beginning with those of the genesis document.
///
/// # Errors
/// [`RefusalCode::NotEnoughApprovals`], [`RefusalCode::BadApproval`], [`RefusalCode::BadReading`], [`RefusalCode::TimelockRunning`];
/// [`RefusalCode::Malformed`] if a row contradicts the action that it rests on.
pub fn check(state: &Governance, context: Context<'_>) -> Result<(), RefusalCode> {
    check_with(state, &BTreeMap::new(), context)
}

/// As [`check`], and for the last `ForgetAppKeys` of each app too.
pub fn check_with(state: &Governance, forgotten: &BTreeMap<AppId, ProofRow>, context: Context<'_>) -> Result<(), RefusalCode> {
    let start = at_genesis(context.genesis);
    let operators = operator_sets(context.genesis, context.cluster_id, &state.operator_changes)?;
    state.operator_changes.iter().try_for_each(|change| check_timelock(change, state.timelock_s, context))?;
    ensure(operators.last() == Some(&state.operators) && state.timelock_s == start.timelock_s)?;

    let rosters = state.rosters.iter().map(|proof| (&Object::Roster, proof));
    for (object, proof) in state.proofs.iter().chain(&state.revocations).chain(rosters) {
        ensure(proof.action.object == *object && version_follows(state, &proof.action))?;
        check_approvals(proof, &operators, context.cluster_id)?;
        check_timelock(proof, state.timelock_s, context)?;
    }
    for (app_id, proof) in forgotten {
        ensure((proof.action.kind, &proof.action.object) == (ActionKind::ForgetAppKeys, &Object::App(*app_id)))?;
        ensure(version_follows(state, &proof.action))?;
        check_approvals(proof, &operators, context.cluster_id)?;
    }
    // No roster is missing, and none was signed by earlier operators than the one before.
    ensure(state.rosters.iter().map(|proof| proof.action.base_version).eq(0..version(state, &Object::Roster)))?;
    ensure(state.rosters.is_sorted_by_key(|proof| proof.operators))?;
    let is_revocation = |proof: &ProofRow| matches!(proof.action.kind, ActionKind::Revoke | ActionKind::Unrevoke);
    ensure(state.proofs.values().all(|proof| !is_revocation(proof) && proof.action.kind != ActionKind::ForgetAppKeys))?;
    ensure(state.rosters.iter().all(|proof| proof.action.kind == ActionKind::SetRoster))?;
    ensure(state.revocations.values().all(is_revocation))?;
    let revoked = state.revocations.iter().filter(|(_, proof)| proof.action.kind == ActionKind::Revoke);
    ensure(state.revoked.iter().eq(revoked.map(|(object, _)| object)))?;
    ensure(state.allowed_nodes.iter().all(|node| start.allowed_nodes.contains(node) || is_allowed(state, node)))?;

    for (id, row) in &state.pending {
        ensure(row.action.id() == *id && row.action.cluster_id == *context.cluster_id)?;
        signed(&row.action, row.approvals.iter().map(|approval| (&approval.operator, &approval.sig)))?;
    }
    Ok(())
}

/// The operators of the genesis document and those after each of `changes`, which the operators before it must have approved.
///
/// # Errors
/// As [`check`].
pub(crate) fn operator_sets(genesis: &Genesis, cluster_id: &ClusterId, changes: &[ProofRow]) -> Result<Vec<Operators>, RefusalCode> {
    let mut operators = vec![at_genesis(genesis).operators];
    for (version, change) in changes.iter().enumerate() {
        let follows = change.action.kind == ActionKind::SetOperators
            && change.action.object == Object::Operators
            && usize::try_from(change.operators) == Ok(version)
            && usize::try_from(change.action.base_version) == Ok(version);
        ensure(follows)?;
        check_approvals(change, &operators, cluster_id)?;
        let body = OperatorsBody::decode(&change.action.body).map_err(|_| RefusalCode::Malformed)?;
        operators.push(Operators { k: body.k, r: body.r, keys: body.operators.into_iter().collect() });
    }
    Ok(operators)
}

fn ensure(holds: bool) -> Result<(), RefusalCode> {
    if holds { Ok(()) } else { Err(RefusalCode::Malformed) }
}

/// Whether the version of the object is above the one that the action was based on: each applied action raises it by one.
fn version_follows(state: &Governance, action: &Action) -> bool {
    state.versions.get(&action.object).is_some_and(|version| *version > action.base_version)
}

fn is_allowed(state: &Governance, (platform, measurement): &(u8, Vec<u8>)) -> bool {
    let proof = state.proofs.get(&Object::Measurement(measurement.clone()));
    proof.is_some_and(|proof| proof.action.kind == ActionKind::AllowNodeMeasurement && proof.action.body == [*platform])
}

/// Checks that the operators of that time approved the action.
pub(crate) fn check_approvals(proof: &ProofRow, operators: &[Operators], cluster_id: &ClusterId) -> Result<(), RefusalCode> {
    let action = &proof.action;
    ensure(action.cluster_id == *cluster_id)?;
    let in_force = usize::try_from(proof.operators).ok().and_then(|version| operators.get(version)).ok_or(RefusalCode::Malformed)?;
    signed(action, proof.approvals.iter().map(|approval| (&approval.operator, &approval.sig)))?;
    // A revocation needed `r` or `k` approvals, depending on the nodes of its time, which are unknown here: `r` is the lower bound.
    let needed = if matches!(action.kind, ActionKind::Revoke | ActionKind::Refresh) { in_force.r } else { in_force.k };
    if approvers(in_force, &proof.approvals) < usize::from(needed) { Err(RefusalCode::NotEnoughApprovals) } else { Ok(()) }
}

/// Checks that enough clocks measured the action's timelock to the end.
fn check_timelock(proof: &ProofRow, timelock_s: u64, context: Context<'_>) -> Result<(), RefusalCode> {
    let action = &proof.action;
    if !action.kind.has_timelock() || timelock_s == 0 {
        return Ok(());
    }
    let mut over = BTreeSet::new();
    for mono in &proof.monos {
        let bytes = mono.signed_bytes(context.cluster_id, &action.id());
        let known = context.clock_keys.candidates(mono.index, action.not_after).any(|key| verifies(key, &bytes, &mono.sig));
        if !known {
            return Err(RefusalCode::BadReading);
        }
        if mono.elapsed_ms >= timelock_s.saturating_mul(1000) {
            over.insert(mono.index);
        }
    }
    if over.len() < context.clocks_needed { Err(RefusalCode::TimelockRunning) } else { Ok(()) }
}

fn signed<'a>(action: &Action, approvals: impl Iterator<Item = (&'a [u8; 32], &'a [u8; 64])>) -> Result<(), RefusalCode> {
    let bytes = action.encode();
    let mut approvals = approvals;
    if approvals.all(|(operator, sig)| verifies(operator, &bytes, sig)) { Ok(()) } else { Err(RefusalCode::BadApproval) }
}
