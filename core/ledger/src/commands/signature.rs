//! Signature requests and stored signatures of the roots `ca` and `id`.
//!
//! Owns: the permission to request a signature, pins, limits, replacement.
//! Never: builds a certificate, verifies evidence (each signer does), makes a signature.
//! Source: threshold.md §5; architecture.md §7.
//!
//! | object | basis | repetition |
//! | --- | --- | --- |
//! | root CA, env key, statement of the next generation | the state | once per generation |
//! | app CA, app key | a release of class 0x05 or 0x03 in legacy mode, which the author combined | replaced by another node's release, until two seats stated the same key |
//! | app key | the app's claim | replaces a release's key, once |
//! | env key or sealed env key with a date | the state; date = log time | once in 60 s |
//! | server certificate | the author itself, own index, hosts that its seat was given | six of each form in an hour |
//!
//! A request records an intention and pins nothing. A signature does: it shows that `t` signers verified the guest behind a release or a
//! claim. But only the combining node knows which key a release produced, and no other node can check that without learning the key. One
//! node's report is therefore not final.

use std::collections::{BTreeMap, BTreeSet};

use dstack_certificates::issue::check_stored;
use dstack_certificates::{PublicKey, identity};
use dstack_protocol::env::{EnvFormat, EnvKeyId};
use dstack_protocol::governance::Object;
use dstack_protocol::limits::{APP_EPOCHS_KEPT_MAX, BEACON_FRESH_MS_MAX, INTENT_ROW_MS_MAX, SERVER_ASKS_MAX, SERVER_ASKS_WINDOW_MS};
use dstack_protocol::release::{KeyClass, Mode};
use dstack_protocol::sign::{Basis, ServerRequest, SignAsk, SignKey, SignObject, Signed};
use dstack_protocol::state::{AskRow, Blob, EnvRow, SignedRow, State};
use dstack_protocol::{AppId, ClusterId, Generation, NodeIndex, Refusal, RefusalCode, Seat, UnixMillis};

use crate::{history, view};

/// An app's key was replaced, by the app's own claim or by another node's release. One of the nodes, or the app, reported a wrong key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replaced {
    pub generation: Generation,
    pub app_id: AppId,
    /// The node that reported the old key.
    pub author: NodeIndex,
    /// The old key.
    pub from: [u8; 33],
    /// The new key.
    pub to: [u8; 33],
}

/// Applies a signature request at leaf `pos`. Returns the position of the first equal request.
pub(crate) fn ask(state: &mut State, cluster_id: &ClusterId, ask: &SignAsk, pos: u64) -> Result<u64, RefusalCode> {
    if state.members.is_empty() {
        return Err(RefusalCode::OutOfOrder);
    }
    if !view::node_in_force(state, ask.author) {
        return Err(RefusalCode::SignAuthor);
    }
    if !view::has_just_signed(state, ask.author, &ask.signed_bytes(cluster_id), &ask.sig) {
        return Err(RefusalCode::BadMessageSignature);
    }
    let beacon = state.beacons.get(&ask.beacon_pos).ok_or(RefusalCode::UnknownBeacon)?;
    if state.log_time.since(beacon.log_time) > BEACON_FRESH_MS_MAX {
        return Err(RefusalCode::BeaconStale);
    }
    may_be_signed(state, &ask.object)?;
    let sign_key = ask.object.key();
    if let Some(first) = repeated(state, ask) {
        return Ok(first);
    }
    let now = state.log_time;
    check_basis(state, ask)?;
    check_room(state, &sign_key)?;
    make_room(state, sign_key);
    let row = state.signatures.get_or_default(sign_key);
    if matches!(ask.object, SignObject::Server { .. }) {
        row.recent.retain(|at| now.since(*at) < SERVER_ASKS_WINDOW_MS);
        row.recent.push(now);
    }
    // A new request supersedes the pending ones of the same kind.
    if matches!(ask.object, SignObject::Server { .. } | SignObject::EnvKeyAt { .. } | SignObject::SealedEnvKeyAt { .. }) {
        row.open.clear();
    }
    let asked = AskRow { pos, log_time: now, author: ask.author, object: ask.object.clone(), basis: ask.basis, attempts: 1 };
    row.open.insert(ask.author, asked);
    // Remove the rows of former nodes, which nothing renews.
    let is_former = |key: &SignKey| matches!(key, SignKey::Server(_, index, _) if !view::node_in_force(state, *index));
    for key in state.server_rows().map(|(key, _)| *key).filter(is_former).collect::<Vec<_>>() {
        state.signatures.remove(&key);
    }
    Ok(pos)
}

/// A full state still takes the signatures that the nodes need for themselves, and those that replace another, such as a dated env key.
fn check_room(state: &State, key: &SignKey) -> Result<(), RefusalCode> {
    let grows = key.app_id().filter(|_| state.latest_signed(key).is_none());
    grows.map_or(Ok(()), |app_id| state.check_room(app_id)).map_err(|refusal| refusal.code)
}

/// Drops the row of the lowest other app epoch if there are too many.
fn make_room(state: &mut State, key: SignKey) {
    let at = |app_epoch| match key {
        SignKey::AppCa(generation, app_id, _) => SignKey::AppCa(generation, app_id, app_epoch),
        SignKey::AppKey(generation, app_id, _) => SignKey::AppKey(generation, app_id, app_epoch),
        SignKey::SealedEnvKeyAt(generation, app_id, _) => SignKey::SealedEnvKeyAt(generation, app_id, app_epoch),
        other => other,
    };
    let others = || state.signatures.range(at(1)..=at(u32::MAX)).filter(|(other, _)| **other != key);
    let oldest = others().nth_back(APP_EPOCHS_KEPT_MAX - 1).filter(|_| key.app_epoch() > 0).map(|(other, _)| *other);
    if let Some(oldest) = oldest {
        state.signatures.remove(&oldest);
    }
}

/// Checks that the object's root is in force, that its app is registered, and that neither is revoked.
fn may_be_signed(state: &State, object: &SignObject) -> Result<(), RefusalCode> {
    if matches!(object, SignObject::Generation { .. }) && state.succession_of(object.generation()).as_ref() != Some(object) {
        return Err(RefusalCode::SignUnsupported);
    }
    let revoked = &state.governance.revoked;
    if revoked.contains(&Object::Generation(object.generation())) {
        return Err(RefusalCode::GenerationRevoked);
    }
    if state.is_destroyed(object.generation()) {
        return Err(RefusalCode::GenerationRetired);
    }
    if !state.roots.contains_key(&(object.generation(), object.root())) {
        return Err(RefusalCode::RootMissing);
    }
    if let Some(app_id) = object.app_id() {
        state.app(&app_id)?;
        if object.key().app_epoch() > state.app_epoch_of(&app_id) {
            return Err(RefusalCode::AuthorityEpoch);
        }
    }
    Ok(())
}

/// The position of an earlier request for the same object. A pending one counts one more attempt.
fn repeated(state: &mut State, ask: &SignAsk) -> Option<u64> {
    let seat = view::seat_of(state, ask.author);
    let row = state.signatures.get_mut(&ask.object.key())?;
    // Each signer verifies the guest behind a request, so another claim or release makes a different request.
    if let Some(asked) = row.open.values_mut().find(|asked| asked.object == ask.object && asked.basis == ask.basis) {
        asked.attempts = asked.attempts.saturating_add(1);
        return Some(asked.pos);
    }
    let signed = row.signed.as_ref().filter(|signed| signed.ask.object == ask.object)?;
    if is_release(signed.ask.basis) && is_release(ask.basis) && row.stated.len() < STATEMENTS {
        row.stated.extend(seat);
    }
    Some(signed.ask.pos)
}

/// Number of seats that must report the same app key before it is pinned. One of two is assumed to be honest.
const STATEMENTS: usize = 2;

fn is_release(basis: Basis) -> bool {
    matches!(basis, Basis::Release { .. })
}

fn check_basis(state: &State, ask: &SignAsk) -> Result<(), RefusalCode> {
    match (&ask.object, ask.basis) {
        (SignObject::RootCa { .. } | SignObject::Generation { .. }, Basis::State) => Ok(()),
        (SignObject::AppCa { app_id, public_key, .. }, Basis::Release { intent_id }) => {
            PublicKey::p256("app ca", public_key).map_err(|_| RefusalCode::Malformed)?;
            may_state(state, &ask.object, ask.author)?;
            released(state, &intent_id, ask.author, app_id, KeyClass::P256)
        }
        (SignObject::AppKey { app_id, app_pk, .. }, Basis::Release { intent_id }) => {
            if !identity::is_point(app_pk) {
                return Err(RefusalCode::Malformed);
            }
            may_state(state, &ask.object, ask.author)?;
            released(state, &intent_id, ask.author, app_id, KeyClass::K256)
        }
        (SignObject::AppKey { app_pk, app_epoch: 0, .. }, Basis::Claim { .. }) => {
            if !identity::is_point(app_pk) {
                return Err(RefusalCode::Malformed);
            }
            // threshold.md §5.1: a claim replaces a key that was reported from a release; any other change is refused.
            match state.latest_signed(&ask.object.key()) {
                Some(signed) if matches!(signed.ask.basis, Basis::Claim { .. }) => Err(RefusalCode::SignPinned),
                _ => Ok(()),
            }
        }
        (SignObject::EnvKey { app_id, envpub, generation }, Basis::State) => {
            published(state, EnvFormat::Encrypted, EnvKeyId { generation: *generation, app_id: *app_id, app_epoch: 0 }, envpub)
        }
        (SignObject::EnvKeyAt { app_id, envpub, generation, .. }, Basis::State) => {
            published(state, EnvFormat::Encrypted, EnvKeyId { generation: *generation, app_id: *app_id, app_epoch: 0 }, envpub)?;
            check_date(state, &ask.object)
        }
        (SignObject::SealedEnvKeyAt { app_id, envpub, generation, app_epoch, .. }, Basis::State) => {
            published(state, EnvFormat::Sealed, EnvKeyId { generation: *generation, app_id: *app_id, app_epoch: *app_epoch }, envpub)?;
            check_date(state, &ask.object)
        }
        (SignObject::Server { request, .. }, Basis::State) => {
            if request.index != ask.author {
                return Err(RefusalCode::SignAuthor);
            }
            check_server(state, request).map_err(|refusal| refusal.code)?;
            PublicKey::p256("server", &request.public_key).map_err(|_| RefusalCode::Malformed)?;
            may_renew(state, &ask.object)
        }
        _ => Err(RefusalCode::SignBasis),
    }
}

/// Checks that the request is for a node in force and for hosts of its seat, and returns the seat. Signers repeat this on their latest
/// state, so that a pending request does not outlast a decision of the operators.
///
/// # Errors
/// [`RefusalCode::SignAuthor`], [`RefusalCode::HostNotGranted`].
pub fn check_server(state: &State, request: &ServerRequest) -> Result<Seat, Refusal> {
    let seat = view::seat_of(state, request.index).filter(|_| view::node_in_force(state, request.index));
    let seat = seat.ok_or_else(|| Refusal::new(RefusalCode::SignAuthor, "a node in force", request.index.to_string()))?;
    let granted = state.hosts_of(seat);
    let Some(host) = request.hosts.iter().find(|host| !granted.contains(*host)) else { return Ok(seat) };
    Err(Refusal::new(RefusalCode::HostNotGranted, format!("a host of seat {seat} ({})", Vec::from_iter(granted).join(" ")), host.clone()))
}

/// Checks that the root may sign `object`, and that the hourly limit leaves room for a request.
///
/// # Errors
/// The code with which the log would reject the request.
pub fn may_renew(state: &State, object: &SignObject) -> Result<(), RefusalCode> {
    may_be_signed(state, object)?;
    let recent = state.signatures.get(&object.key()).map(|row| row.recent.as_slice()).unwrap_or_default();
    let counted = recent.iter().filter(|at| state.log_time.since(**at) < SERVER_ASKS_WINDOW_MS).count();
    if counted >= SERVER_ASKS_MAX { Err(RefusalCode::SignTooSoon) } else { Ok(()) }
}

/// Checks that a node may report this app key from a release that it combined: the app has no key yet, or one that only a single other node
/// reported.
pub fn may_state(state: &State, object: &SignObject, author: NodeIndex) -> Result<(), RefusalCode> {
    let Some(row) = state.signatures.get(&object.key()) else { return Ok(()) };
    let Some(signed) = row.signed.as_ref().filter(|signed| signed.ask.object != *object) else { return Ok(()) };
    let contradicts = |seat| row.stated.len() < STATEMENTS && !row.stated.contains(&seat);
    let may = is_release(signed.ask.basis) && view::seat_of(state, author).is_some_and(contradicts);
    if may { Ok(()) } else { Err(RefusalCode::SignPinned) }
}

/// Checks that the open intents include a legacy-mode release of that app and class, combined by the author.
fn released(state: &State, intent_id: &[u8; 32], author: NodeIndex, app_id: &AppId, class: KeyClass) -> Result<(), RefusalCode> {
    let row = state.intents.get(intent_id).ok_or(RefusalCode::SignBasis)?;
    let fits = row.mode == Mode::Legacy && row.coordinator == author && row.app_id == *app_id && row.classes.contains(&class);
    if fits && state.log_time.since(row.log_time) <= INTENT_ROW_MS_MAX { Ok(()) } else { Err(RefusalCode::SignBasis) }
}

fn check_date(state: &State, object: &SignObject) -> Result<(), RefusalCode> {
    if object.timestamp_s() != Some(state.log_time.0 / 1000) {
        return Err(RefusalCode::SignTimestamp);
    }
    if state.recently_dated(&object.key()).is_some() { Err(RefusalCode::SignTooSoon) } else { Ok(()) }
}

fn published(state: &State, format: EnvFormat, id: EnvKeyId, envpub: &[u8; 32]) -> Result<(), RefusalCode> {
    let known = state.env_key_for(format, id).map_err(|refusal| refusal.code)?;
    if known == *envpub { Ok(()) } else { Err(RefusalCode::SignPinned) }
}

/// Stores a signature at leaf `pos`. It needs no author, because it is verified under the root in force against the pending request.
pub(crate) fn stored(state: &mut State, cluster_id: &ClusterId, signed: &Signed, pos: u64) -> Result<Option<Replaced>, RefusalCode> {
    let asked = state.asked_at(&signed.key, signed.ask_pos).ok_or(RefusalCode::SignUnknown)?.clone();
    check(state, cluster_id, &asked, &signed.bytes)?;
    check_room(state, &signed.key)?;
    let by_release = is_release(asked.basis);
    if by_release {
        may_state(state, &asked.object, asked.author)?;
    }
    let seats: BTreeMap<NodeIndex, Seat> = state.seats.iter().map(|(seat, row)| (row.index, *seat)).collect();
    let old = state.signatures.get(&signed.key).ok_or(RefusalCode::SignUnknown)?;
    let mut row = old.clone();
    let states = |other: &&AskRow| by_release && is_release(other.basis) && other.object == asked.object;
    row.stated = row.open.values().filter(states).filter_map(|other| seats.get(&other.author).copied()).take(STATEMENTS).collect();
    // Keep only the pending requests that may still replace a key from a release.
    row.open.retain(|_, other| match other.object {
        SignObject::AppKey { .. } | SignObject::AppCa { .. } => by_release && other.object != asked.object,
        _ => other.pos > asked.pos,
    });
    let before = row.signed.replace(SignedRow { ask: asked, pos, bytes: Blob(signed.bytes.clone()) });
    let after = row.signed.as_ref().and_then(|signed| key_of(&signed.ask.object));

    // The request may have come in a snapshot. If it named the pinned key, the old signature would answer it, and the pin would be gone.
    if !history::keeps_pin(old, Some(&row)) {
        return Err(RefusalCode::SignPinned);
    }
    state.signatures.insert(signed.key, row);
    Ok(before.and_then(|before| match (key_of(&before.ask.object), after) {
        (Some((generation, app_id, from)), Some((.., to))) if from != to => {
            Some(Replaced { generation, app_id, author: before.ask.author, from, to })
        }
        _ => None,
    }))
}

/// The app key or app CA key that an object names.
fn key_of(object: &SignObject) -> Option<(Generation, AppId, [u8; 33])> {
    match object {
        SignObject::AppCa { generation, app_id, public_key: key, .. } | SignObject::AppKey { generation, app_id, app_pk: key, .. } => {
            Some((*generation, *app_id, *key))
        }
        _ => None,
    }
}

/// Discards an app's signed and published keys and its pending requests, after the operators declared one of the keys wrong. The next
/// attempt for its env key is due at once.
pub(crate) fn forget(state: &mut State, app_id: &AppId) {
    state.signatures.retain(|key, _| key.app_id() != Some(app_id));
    let discard = |row: &mut EnvRow| (row.published, row.since) = (None, UnixMillis(0));
    state.env_keys.update_where(|(_, other), _| other == app_id, discard);
    state.rotation.env_keys.update_where(|((_, other), _), _| other == app_id, discard);
}

fn check(state: &State, cluster_id: &ClusterId, asked: &AskRow, bytes: &[u8]) -> Result<(), RefusalCode> {
    let root = state.root_key(asked.object.generation(), asked.object.root()).ok_or(RefusalCode::RootMissing)?;
    check_stored(cluster_id, state.genesis.ca_algorithm, root, asked, bytes).map_err(|_| RefusalCode::SignatureInvalid)
}

/// Checks that each object in a snapshot is stored under its own key, and that each signature verifies.
pub(crate) fn check_snapshot(state: &State, cluster_id: &ClusterId) -> Result<(), String> {
    let seats: BTreeSet<Seat> = state.admissions.keys().filter_map(|index| crate::seating::seat_admitted_to(state, *index)).collect();
    for (key, row) in state.signatures.iter() {
        let asks = row.open.iter().map(|(author, asked)| (asked, *author == asked.author));
        for (asked, filed) in asks.chain(row.signed.as_ref().map(|signed| (&signed.ask, true))) {
            let in_log = asked.pos < state.size && asked.log_time <= state.log_time;
            if asked.object.key() != *key || !filed || !in_log {
                return Err(format!("snapshot: the ask at {} is not filed under what it asks for", asked.pos));
            }
        }
        if row.stated.len() > STATEMENTS || row.stated.iter().any(|seat| !seats.contains(seat)) {
            return Err("snapshot: a key is stated by others than two seats".to_owned());
        }
        if row.recent.len() > SERVER_ASKS_MAX {
            return Err(format!("snapshot: {} server certificates of one node in an hour", row.recent.len()));
        }
        if let Some(signed) = &row.signed {
            check(state, cluster_id, &signed.ask, &signed.bytes.0)
                .map_err(|code| format!("snapshot: the signature for the ask at {}: {code}", signed.ask.pos))?;
        }
    }
    Ok(())
}
