//! Comparison of two states: does the later one keep what the earlier one had decided?
//!
//! A signature proves that an action was approved, but not that no other action is missing. Only a node that has applied an action can
//! notice its loss, by comparing. The state keeps the last action of each register of an object, so the rule is short: an action may
//! be replaced only by a later one of the same register. A higher version alone replaces nothing, because one operator can sign a
//! revocation with any version.
//!
//! Source: ADR 0073.

use std::collections::BTreeSet;

use dstack_policy::governance::version;
use dstack_protocol::env::EnvFormat;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::sign::{Basis, SignKey};
use dstack_protocol::state::{AppRow, ProofRow, RootRow, SignRow, State};
use dstack_protocol::{AppId, Generation, RootTag, Seat};

use crate::commands::env_key;

/// The kinds of action on one object that replace each other.
#[derive(Debug, Clone, Copy)]
enum Register {
    /// A policy, a roster, the operators, or whatever else the object is.
    Setting,
    /// `Revoke` and `Unrevoke`.
    Revocation,
    /// `ForgetAppKeys`.
    Forgetting,
}

impl Register {
    const ALL: [Self; 3] = [Self::Setting, Self::Revocation, Self::Forgetting];

    fn last<'a>(self, state: &'a State, object: &Object) -> Option<&'a ProofRow> {
        match (self, object) {
            (Self::Setting, Object::Roster) => state.governance.rosters.last(),
            (Self::Setting, _) => state.governance.proofs.get(object),
            (Self::Revocation, _) => state.governance.revocations.get(object),
            (Self::Forgetting, Object::App(app_id)) => state.forgotten.get(app_id),
            (Self::Forgetting, _) => None,
        }
    }
}

/// Whether `action` can have been applied after `state`. One that builds on an older version was voided, and former operators sign nothing.
fn is_after(action: &ProofRow, state: &State) -> bool {
    action.action.base_version >= version(&state.governance, &action.action.object)
        && action.operators as usize >= state.governance.operator_changes.len()
}

/// The first object whose change from `own` to `next` does not follow from actions that were signed after `own`.
///
/// The signatures of `next` must have been verified, and that each action has raised the version of its object.
pub(crate) fn unsigned_change<'a>(own: &'a State, next: &'a State) -> Option<&'a Object> {
    let is_explained = |object: &Object| {
        let mut signed_version = version(&own.governance, object);
        for register in Register::ALL {
            match (register.last(own, object), register.last(next, object)) {
                (ours, theirs) if ours == theirs => {}
                (_, Some(theirs)) if is_after(theirs, own) => {
                    signed_version = signed_version.max(theirs.action.base_version.saturating_add(1));
                }
                _ => return false,
            }
        }
        version(&next.governance, object) == signed_version
    };
    own.governance.versions.keys().chain(next.governance.versions.keys()).find(|object| !is_explained(object))
}

/// The actions of `seen` that `state` neither has nor replaces. Unlike a snapshot, `state` may be of another history, or an earlier one.
///
/// Actions that only allow something count too. Without them an object would have an older version, and actions that were signed for that
/// version, and have been spent or voided since, could be applied again.
pub fn lost_actions<'a>(seen: &'a State, state: &State) -> Vec<&'a ProofRow> {
    let is_kept = |register: Register, ours: &ProofRow| {
        let Some(theirs) = register.last(state, &ours.action.object) else { return is_momentary(ours) };

        // Operators sign a lost revocation anew, with another expiry.
        let is_repeated = [ours, theirs].iter().all(|proof| proof.action.kind == ActionKind::Revoke)
            && theirs.action.base_version >= ours.action.base_version;
        theirs.action == ours.action || is_after(theirs, seen) || is_repeated || is_momentary(ours)
    };
    let registers = seen.governance.versions.keys().flat_map(|object| Register::ALL.map(|register| (register, object)));
    registers.filter_map(|(register, object)| register.last(seen, object).filter(|ours| !is_kept(register, ours))).collect()
}

/// Such an action allows nothing, and expires before another history could take it.
fn is_momentary(proof: &ProofRow) -> bool {
    matches!(proof.action.kind, ActionKind::Refresh | ActionKind::Resume | ActionKind::PruneAuditLog)
}

/// The objects that `state` has changed since `seen` by an action of operators whom `seen` had already replaced.
pub fn changed_by_former_operators<'a>(seen: &State, state: &'a State) -> impl Iterator<Item = &'a Object> {
    let is_late = |proof: &ProofRow| {
        proof.action.kind != ActionKind::Revoke
            && proof.action.base_version >= version(&seen.governance, &proof.action.object)
            && !is_after(proof, seen)
    };
    let objects = state.governance.versions.keys();
    objects.filter(move |object| Register::ALL.iter().filter_map(|register| register.last(state, object)).any(is_late))
}

/// Whether `next` lacks a root of `own`, or waits for a recovery that `own` has finished.
///
/// In a key generation or a recovery a holder has no trusted sharings to compare the new ones with, so a forger must not lead it back to one.
pub fn loses_a_root(own: &State, next: &State) -> bool {
    let recovers_again = !own.roots.is_empty() && own.resharing.recovering.is_none() && next.resharing.recovering.is_some();
    let is_lost =
        |((generation, root), row): (&(Generation, RootTag), &RootRow)| next.root_key(*generation, *root) != Some(&row.public_key.0);
    recovers_again || own.roots.iter().any(is_lost)
}

/// Whether `next` has filled a seat that the operators withdrew while `own` had no node on it. Such a seat could stand in for a member.
pub fn fills_a_withdrawn_seat(own: &State, next: &State) -> bool {
    let is_withdrawn = |seat: &Seat| own.seating.roster.listing(*seat).is_none() && !own.seats.contains_key(seat);
    own.grants().iter().any(|grant| is_withdrawn(&grant.seat) && next.seats.contains_key(&grant.seat))
}

/// The apps with a published env key or a pinned key in `own` that `next` lacks. Without its row, one node could have the env key computed
/// again with itself as the combiner, or have another key signed for the app.
pub fn lost_keys(own: &State, next: &State) -> BTreeSet<AppId> {
    let must_stay = |generation: Generation, app_id: &AppId| {
        // The log itself drops the rows of apps that were only asked about.
        let is_lasting = own.apps.get(app_id).is_some_and(AppRow::may_release);
        let is_forgotten = next.forgotten.get(app_id).is_some_and(|action| is_after(action, own));
        is_lasting && !is_forgotten && !next.is_destroyed(generation)
    };
    // Otherwise one snapshot could make an app such a one, and the next could drop its rows.
    let stays_lasting = |app_id: &AppId| next.apps.get(app_id).is_some_and(AppRow::may_release);
    let mut lost = BTreeSet::new();

    // A row may go only once `apply` refuses to make it again. Later rows are the reason for that, so they must stay even if unpublished.
    for (id, ours) in own.env_rows().filter(|(id, _)| must_stay(id.generation, &id.app_id)) {
        let theirs = next.env_row(id);
        let is_same = |format| theirs.and_then(|theirs| theirs.envpub(format)) == ours.envpub(format);
        let is_kept = match ours.published {
            Some(_) => is_same(EnvFormat::Encrypted) && is_same(EnvFormat::Sealed),
            None => id.app_epoch == 0 || theirs.is_some(),
        };
        if !stays_lasting(&id.app_id) || !(is_kept || env_key::is_dropped(next, id)) {
            lost.insert(id.app_id);
        }
    }

    for (key, ours) in own.signatures.iter() {
        let (SignKey::AppCa(generation, app_id, app_epoch) | SignKey::AppKey(generation, app_id, app_epoch)) = *key else { continue };
        let is_current = app_epoch == 0 || app_epoch >= next.app_epoch_of(&app_id);
        if is_current && must_stay(generation, &app_id) && !keeps_pin(ours, next.signatures.get(key).filter(|_| stays_lasting(&app_id))) {
            lost.insert(app_id);
        }
    }
    lost
}

/// Whether `theirs` pins the key that `ours` pins. Only the app's own claim may replace a key that two nodes have stated.
pub(crate) fn keeps_pin(ours: &SignRow, theirs: Option<&SignRow>) -> bool {
    let is_claimed = |row: &SignRow| row.signed.as_ref().is_some_and(|signed| matches!(signed.ask.basis, Basis::Claim { .. }));
    let is_same =
        |row: &SignRow| row.signed.as_ref().map(|signed| &signed.ask.object) == ours.signed.as_ref().map(|signed| &signed.ask.object);
    if is_claimed(ours) {
        theirs.is_some_and(|theirs| is_claimed(theirs) && is_same(theirs))
    } else if ours.stated.len() > 1 {
        theirs.is_some_and(|theirs| is_claimed(theirs) || (theirs.stated.len() > 1 && is_same(theirs)))
    } else {
        true
    }
}
