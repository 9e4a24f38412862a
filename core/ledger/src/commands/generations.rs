//! The life of a generation: its beginning, the move of the apps, and its destruction.
//!
//! A new generation is generated among the holders of the active epoch, and joins that epoch. From then on each resharing and each backup
//! covers both. A generation is destroyed by the first resharing that leaves it out, so its shares go with the ordinary, signed erasure.
//!
//! Source: ADR 0059.

use std::collections::BTreeMap;

use dstack_protocol::generation::{AppEpochProof, Move, Pace};
use dstack_protocol::governance::{Action, ActionKind, Object};
use dstack_protocol::sign::{SignKey, SignObject};
use dstack_protocol::state::{DestroyedRow, PackageRow, State};
use dstack_protocol::upgrade::Format;
use dstack_protocol::{ClusterId, Generation, Refusal, RefusalCode, RootTag, Wire as _};

use super::backup;
use crate::runs::Roots;
use crate::view;

/// The generation that operators have approved and that has no roots yet.
#[must_use]
pub fn requested(state: &State) -> Option<Generation> {
    let next = Generation(state.newest_generation().0.checked_add(1)?);
    let is_revoked = state.governance.revoked.contains(&Object::Generation(next));
    (state.decision_on(next) == Some(ActionKind::NewGeneration) && !is_revoked).then_some(next)
}

/// Those of `roots` that a resharing, a backup or a recovery passes on.
#[must_use]
pub fn surviving(state: &State, roots: &Roots) -> Roots {
    roots.iter().filter(|((generation, _), _)| !state.is_destroyed(*generation)).map(|(name, row)| (*name, row.clone())).collect()
}

/// Whether the root certificate of the newest generation and the statement of the one before are signed, as far as they can be.
#[must_use]
pub fn is_announced(state: &State) -> bool {
    let (oldest, generation) = (state.oldest_generation(), state.newest_generation());
    let statement = state.succession_of(oldest).filter(|_| !state.governance.revoked.contains(&Object::Generation(oldest)));
    let certificate = state.roots.contains_key(&(generation, RootTag::Ca)).then_some(SignObject::RootCa { generation });
    statement.iter().chain(&certificate).all(|object| state.signed(object).is_some())
}

/// Whether the custodians in force, if there are any, have proved a backup of the newest generation.
#[must_use]
pub fn is_backed_up(state: &State) -> bool {
    let is_proved = |package: &PackageRow| {
        package.attempt.custodians == view::custodians(state) && backup::has(package, state.newest_generation()) && backup::counts(package)
    };
    view::custodians(state).is_none() || state.packages.values().any(is_proved)
}

/// Checks a proposed action on generations against the state. A pending one is checked again after each entry of the operators.
///
/// # Errors
/// [`RefusalCode::BuildsMixed`] before format 2; [`RefusalCode::GenerationOrder`] names the step that is missing;
/// [`RefusalCode::RootNotPlanned`] for new roots in a cluster without a root CA.
pub fn check(state: &State, action: &Action) -> Result<(), Refusal> {
    if !matches!(action.kind, ActionKind::NewGeneration | ActionKind::MoveApps | ActionKind::DestroyGeneration) {
        return Ok(());
    }
    if state.format < Format::GENERATIONS {
        return Err(Refusal::new(RefusalCode::BuildsMixed, "format 2, which has generations", "format 1; finish the upgrade"));
    }
    let require =
        |holds: bool, expected: &str, got: String| holds.then_some(()).ok_or(Refusal::new(RefusalCode::GenerationOrder, expected, got));
    let (oldest, newest) = (state.oldest_generation(), state.newest_generation());
    require(
        view::formation(Some(state)) == view::Formation::Formed && !state.roots.is_empty(),
        "a formed cluster",
        "one without roots".into(),
    )?;
    let is_usable = || {
        let is_revoked = state.governance.revoked.contains(&Object::Generation(newest));
        require(!is_revoked, "a new generation that is not revoked", format!("generation {newest}, which is revoked"))?;
        let expected = "a backup of the new generation that enough custodians have proved";
        require(is_backed_up(state), expected, "none; they run `dstack custodian prove`".into())?;
        require(is_announced(state), "the signatures of both root CAs over the new keys", "none yet; try again, or move the leader".into())
    };
    match (action.kind, &action.object) {
        (ActionKind::NewGeneration, Object::Generation(generation)) => {
            // Guests learn of new roots from a statement that the old root CA signs. Without one, no guest would move its disk to the
            // new keys, and the destruction of the old roots would lose every disk.
            state.genesis.require_root(RootTag::Ca)?;
            require(
                oldest == newest,
                "one generation with shares",
                format!("generations {oldest} and {newest}; destroy the older one first"),
            )?;
            require(newest.0.checked_add(1) == Some(generation.0), &format!("the generation after {newest}"), generation.to_string())
        }
        (ActionKind::DestroyGeneration, Object::Generation(generation)) => {
            require(*generation == oldest && !state.is_destroyed(oldest), "the oldest generation that serves", generation.to_string())?;
            let has_left = |moved: &Move| moved.generation > oldest && moved.pace == Pace::AtOnce && moved.pinned.is_empty();
            let expected = "a move of all apps, at once and without pins";
            let approved =
                state.governance.pending.values().filter(|row| row.action.kind == ActionKind::MoveApps && row.ready_since.is_some());
            let all_leave = approved.filter_map(|row| Move::decode(&row.action.body).ok()).all(|moved| has_left(&moved));
            require(
                all_leave && state.rotation.moved.as_ref().is_some_and(has_left),
                expected,
                format!("apps or guests on generation {oldest}"),
            )?;
            is_usable()
        }
        _ => {
            let Ok(moved) = Move::decode(&action.body) else { return Ok(()) };
            let is_new = moved.generation == newest && oldest < newest;
            require(is_new, "a new generation whose key generation is complete", format!("generation {}", moved.generation))?;
            require(moved.pk_prf == state.pk_prf(newest), "a move that names the public key of those roots", "one for other roots".into())?;
            is_usable()
        }
    }
}

/// Records an app's epoch. Only the authority knows it, so a node that could name one alone would take the place of keys to come.
pub(crate) fn record_app_epoch(state: &mut State, cluster_id: &ClusterId, proof: &AppEpochProof) -> Result<(), RefusalCode> {
    let AppEpochProof { app_id, app_epoch, signatures: [(first, _), (second, _)] } = *proof;
    state.app(&app_id)?;
    let bytes = AppEpochProof::signed_bytes(cluster_id, &app_id, app_epoch);
    let has_signed = |(index, sig): &(_, [u8; 64])| view::check_author(state, *index, &bytes, sig).is_ok();
    if view::seat_of(state, first) == view::seat_of(state, second) || !proof.signatures.iter().all(has_signed) {
        return Err(RefusalCode::BadMessageSignature);
    }
    state.rotation.app_epochs.insert(app_id, app_epoch.max(state.app_epoch_of(&app_id)));
    Ok(())
}

/// Gives up the newest generation if a recovery's package lacks it. No app has moved to it, and the nodes will generate it again.
pub(crate) fn forget_unless_in(state: &mut State, package: u32) {
    let newest = state.newest_generation();
    if newest > state.current_generation() && state.packages.get(&package).is_some_and(|package| !backup::has(package, newest)) {
        state.signatures.remove(&SignKey::Generation(state.oldest_generation()));
        state.packages.retain(|_, package| !backup::has(package, newest));
        state.roots.retain(|(generation, _), _| *generation != newest);
        drop_keys_of(state, newest);
    }
}

fn drop_keys_of(state: &mut State, generation: Generation) {
    state.signatures.retain(|key, _| key.generation() != generation || *key == SignKey::Generation(generation));
    state.env_keys.retain(|(of, _), _| *of != generation);
    state.rotation.env_keys.retain(|((of, _), _), _| *of != generation);
}

/// Keeps only the public keys and the statement of each generation that is not among `next`.
pub(crate) fn retire_all_but(state: &mut State, next: &Roots) {
    for ((generation, root), row) in std::mem::take(&mut state.roots).into_iter().filter(|(name, _)| !next.contains_key(name)) {
        let blank = DestroyedRow { keys: BTreeMap::new(), epoch: row.epoch, since: state.log_time };
        state.rotation.destroyed.entry(generation).or_insert(blank).keys.insert(root, row.public_key);
        drop_keys_of(state, generation);
    }
}

/// Checks that the operators approved each generation, each destruction and the move of a snapshot.
pub(crate) fn check_snapshot(state: &State) -> Result<(), String> {
    let (oldest, newest, rotation) = (state.oldest_generation(), state.newest_generation(), &state.rotation);
    let approved = state.governance.proofs.get(&Object::Apps).map(|proof| Move::decode(&proof.action.body).ok());
    let holds = rotation.destroyed.keys().map(|generation| generation.0).eq(0..oldest.0)
        && rotation.destroyed.keys().all(|generation| state.is_destroyed(*generation))
        && (newest == Generation(0) || state.decision_on(newest) == Some(ActionKind::NewGeneration))
        && newest.0 - oldest.0 <= 1
        && approved == rotation.moved.clone().map(Some);
    holds.then_some(()).ok_or_else(|| "snapshot: the generations are not those that the operators approved".to_owned())
}
