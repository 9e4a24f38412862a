//! Backup packages, and the messages of their custodians.
//!
//! Only its recipient can tell whether an encrypted sub-share is right. A package therefore counts only after `kc` custodians have opened
//! theirs, and the previous one is kept until then.
//!
//! Source: threshold.md §7; ADR 0043.

use std::collections::BTreeMap;

use dstack_protocol::ceremony::{CeremonyKind, Message, MessageKind};
use dstack_protocol::custodians::ProveBody;
use dstack_protocol::limits::PROOF_EVERY_MS;
use dstack_protocol::state::{AttemptRow, PackageRow, State};
use dstack_protocol::{ClusterId, Generation, NodeIndex, RefusalCode, UnixMillis, Wire as _};
use dstack_threshold::dkg::{End, Misbehaviour, Progress, Stage};

use super::epochs;
use crate::runs::{Replay, Runs, check_signature, verified_rows};
use crate::view;

/// The latest log time since which `kc` custodians have proved that they can open `package`; `None` if fewer ever did.
#[must_use]
pub fn proved_at(package: &PackageRow) -> Option<UnixMillis> {
    let mut times: Vec<UnixMillis> = package.proofs.values().map(|(at, _)| *at).collect();
    times.sort_unstable();
    times.into_iter().nth_back(usize::from(package.attempt.open.t).checked_sub(1)?)
}

/// Whether enough custodians have proved. The complaint of another one does not make their shares wrong.
#[must_use]
pub fn counts(package: &PackageRow) -> bool {
    proved_at(package).is_some()
}

/// The package that a recovery would use.
#[must_use]
pub fn newest_counting(state: &State) -> Option<&PackageRow> {
    state.packages.values().rev().find(|package| counts(package))
}

/// Whether `package` has roots of `generation`.
#[must_use]
pub fn has(package: &PackageRow, generation: Generation) -> bool {
    package.attempt.sources.0.keys().any(|name| name.0 == generation)
}

/// Whether `package` has every root that apps may use. A recovery from another would lose their keys.
#[must_use]
pub fn covers(state: &State, package: &PackageRow) -> bool {
    let is_unused = |generation| state.is_destroyed(generation) || generation > state.current_generation();
    state.roots.keys().all(|name| is_unused(name.0) || package.attempt.sources.0.contains_key(name))
}

/// The newest package, if it gives exactly the surviving roots to the custodians in force and no complaint has spoiled it.
#[must_use]
pub fn current(state: &State) -> Option<&PackageRow> {
    state.packages.values().next_back().filter(|package| {
        covers(state, package)
            && has(package, state.newest_generation())
            && !package.attempt.sources.0.keys().any(|(generation, _)| state.is_destroyed(*generation))
            && !package.spoiled
            && package.attempt.custodians == view::custodians(state)
    })
}

/// Whether the nodes should deal a new package.
#[must_use]
pub fn is_due(state: &State) -> bool {
    !state.roots.is_empty() && view::custodians(state).is_some() && current(state).is_none()
}

/// Keeps a complete backup ceremony as the newest package.
pub(crate) fn store(state: &mut State, attempt: AttemptRow) {
    state.packages.insert(attempt.open.attempt, PackageRow { attempt, made: state.log_time, proofs: BTreeMap::new(), spoiled: false });
    prune(state);
}

fn prune(state: &mut State) {
    let counting = newest_counting(state).map(|package| package.attempt.open.attempt);
    let kept = [state.packages.keys().next_back().copied(), counting, state.resharing.recovering];
    state.packages.retain(|number, _| kept.contains(&Some(*number)));
}

/// Checks whether `apply` would accept a custodian's message now. Anybody can replay one, so a node proposes no other.
///
/// # Errors
/// [`RefusalCode::Duplicate`] if the message adds nothing to the log; otherwise the rule that it breaks.
pub fn check(state: &State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    match message.kind {
        _ if !message.index.is_custodian() => Err(RefusalCode::NotAHolder),
        MessageKind::Prove => check_proof(state, cluster_id, message).map(drop),
        MessageKind::Complain => check_complaint(state, cluster_id, message).map(drop),
        MessageKind::Deal => check_deal(state, cluster_id, message),
        _ => Err(RefusalCode::Malformed),
    }
}

/// Applies a Prove or a Complain.
pub(crate) fn message(state: &mut State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    match message.kind {
        MessageKind::Prove => {
            let (number, at) = check_proof(state, cluster_id, message)?;
            state.packages.entry(number).and_modify(|package| _ = package.proofs.insert(message.index, (at, message.clone())));
            prune(state);
        }
        MessageKind::Complain => {
            let (number, dealer) = check_complaint(state, cluster_id, message)?;
            state.packages.entry(number).and_modify(|package| package.spoiled = true);
            epochs::convict(state, dealer);
        }
        _ => return Err(RefusalCode::Malformed),
    }
    Ok(())
}

/// Returns the number of the package and the time of the proof.
fn check_proof(state: &State, cluster_id: &ClusterId, message: &Message) -> Result<(u32, UnixMillis), RefusalCode> {
    let (number, package) =
        state.packages.iter().find(|(_, package)| package.hash() == message.inst).ok_or(RefusalCode::UnknownInstance)?;
    check_signature(state, cluster_id, &package.attempt, message)?;
    let body = ProveBody::decode(&message.body).map_err(|_| RefusalCode::Malformed)?;
    if state.beacons.get(&body.beacon_pos).is_none_or(|beacon| (beacon.value, beacon.log_time) != (body.beacon, body.log_time)) {
        return Err(RefusalCode::UnknownBeacon);
    }
    if package.proofs.get(&message.index).is_some_and(|(last, _)| body.log_time.since(*last) < PROOF_EVERY_MS) {
        return Err(RefusalCode::Duplicate);
    }
    Ok((*number, body.log_time))
}

/// Returns the number of the package and the dealer that lied.
fn check_complaint(state: &State, cluster_id: &ClusterId, message: &Message) -> Result<(u32, NodeIndex), RefusalCode> {
    let named = state.packages.iter().find(|(_, package)| names_run(state, cluster_id, &package.attempt, message));
    let (number, package) = named.ok_or(RefusalCode::UnknownInstance)?;
    check_signature(state, cluster_id, &package.attempt, message)?;
    if package.spoiled {
        return Err(RefusalCode::Duplicate);
    }
    match Runs::of(state, cluster_id, &package.attempt).and_then(|mut runs| runs.apply(message)) {
        Some(Ok(Progress::Moved(Stage::Ended(End::Convicted { culprit, guilt: Misbehaviour::Subshare { .. } })))) => Ok((*number, culprit)),
        _ => Err(RefusalCode::BadProof),
    }
}

/// The body is not examined: a wrong Deal belongs in the log, where it convicts its author.
fn check_deal(state: &State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    let attempt = state.attempt.as_ref().filter(|attempt| !attempt.ended && names_run(state, cluster_id, attempt, message));
    let attempt = attempt.ok_or(RefusalCode::UnknownInstance)?;
    let custodians =
        attempt.custodians.as_ref().filter(|_| attempt.open.dealers.contains(&message.index)).ok_or(RefusalCode::NotAHolder)?;
    check_signature(state, cluster_id, attempt, message)?;
    let deals = || attempt.messages.iter().filter(|earlier| earlier.kind == MessageKind::Deal && earlier.inst == message.inst);
    if deals().count() >= usize::from(custodians.threshold) || deals().any(|earlier| earlier.index == message.index) {
        return Err(RefusalCode::Duplicate);
    }
    Ok(())
}

/// Whether the `inst` of `message` is that of a run of `attempt`.
fn names_run(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow, message: &Message) -> bool {
    Replay::of(state, cluster_id, attempt).is_some_and(|replay| replay.insts().any(|inst| inst == message.inst))
}

/// Verifies everything about a package that needs no private key: its parties, the signatures and commitments of its Deals, that these give
/// the public keys of the roots, and the signatures of its proofs.
///
/// # Errors
/// [`RefusalCode::BadTranscript`], or as [`check_signature`].
pub fn verify(state: &State, cluster_id: &ClusterId, package: &PackageRow) -> Result<(), RefusalCode> {
    let (attempt, open, hash) = (&package.attempt, &package.attempt.open, package.hash());
    let ensure = |holds: bool| holds.then_some(()).ok_or(RefusalCode::BadTranscript);
    let custodians = attempt.custodians.as_ref().ok_or(RefusalCode::BadTranscript)?;
    ensure(!attempt.sources.0.is_empty())?;
    ensure(open.what == CeremonyKind::Backup && open.t == u16::from(custodians.threshold) && custodians.members.keys().eq(&open.holders))?;
    for ((generation, root), row) in verified_rows(state, cluster_id, attempt)? {
        ensure(state.root_key(generation, root) == Some(row.public_key.0.as_slice()))?;
    }
    package.proofs.iter().try_for_each(|(index, (at, proof))| {
        ensure(index.is_custodian() && (proof.kind, proof.index, proof.inst) == (MessageKind::Prove, *index, hash))?;
        ensure(ProveBody::decode(&proof.body).is_ok_and(|body| body.log_time == *at))?;
        check_signature(state, cluster_id, attempt, proof)
    })
}

pub(crate) fn check_snapshot(state: &State, cluster_id: &ClusterId) -> Result<(), RefusalCode> {
    let is_numbered = |(number, package): (&u32, &PackageRow)| *number == package.attempt.open.attempt && *number <= state.attempts;
    if state.packages.len() > 2 || !state.packages.iter().all(is_numbered) {
        return Err(RefusalCode::BadTranscript);
    }
    state.packages.values().try_for_each(|package| verify(state, cluster_id, package))
}
