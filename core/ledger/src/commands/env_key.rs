//! Publication of an app's env public key.
//!
//! An attempt names one node, which combines the key in env-key mode and publishes the public half. Each attempt is a command of its own,
//! because one command makes one leaf. The leader proposes it as soon as [`due`] returns it, also for apps that were registered before the
//! root was in force.
//!
//! Owns: the start and end of attempts, the pinning of the key.
//! Source: threshold.md §2.5, §2.6.

use dstack_protocol::ceremony::Message;
use dstack_protocol::env::{EnvAttempt, EnvKeyId, EnvPubBody, combiner};
use dstack_protocol::governance::Object;
use dstack_protocol::limits::{APP_EPOCHS_KEPT_MAX, ENV_ATTEMPTS_FREE};
use dstack_protocol::renewal::KeyHistory;
use dstack_protocol::state::{EnvRow, State};
use dstack_protocol::upgrade::Format;
use dstack_protocol::{AppId, ClusterId, Generation, NodeIndex, RefusalCode, RootTag, Wire};

use crate::view::{self, verifies};

/// Begins an attempt at leaf `pos`.
pub(crate) fn attempt(state: &mut State, cluster_id: &ClusterId, attempt: &EnvAttempt, pos: u64) -> Result<(), RefusalCode> {
    let combiner = check(state, cluster_id, attempt)?;
    let row = EnvRow { attempt: attempt.attempt, attempt_pos: pos, since: state.log_time, combiner, published: None };
    put(state, attempt.key_id(), row);
    Ok(())
}

/// Stores a row. If an app has too many, that of its lowest epoch goes, and is then one that [`is_dropped`].
pub(crate) fn put(state: &mut State, EnvKeyId { generation, app_id, app_epoch }: EnvKeyId, row: EnvRow) {
    let (name, later) = ((generation, app_id), &mut state.rotation.env_keys);
    if app_epoch == 0 {
        state.env_keys.insert(name, row);
        return;
    }
    let others = || later.range((name, 0)..=(name, u32::MAX)).filter(|((_, epoch), _)| *epoch != app_epoch);
    let oldest = others().nth_back(APP_EPOCHS_KEPT_MAX - 1).map(|(key, _)| *key);
    if let Some(oldest) = oldest.filter(|(_, epoch)| *epoch < app_epoch) {
        later.remove(&oldest);
    }
    later.insert((name, app_epoch), row);
}

/// Whether the row of `id` would be older than all that are kept. Its key may have been published, and whoever computed it again would
/// learn a secret that files of that epoch are encrypted to.
pub(crate) fn is_dropped(state: &State, EnvKeyId { generation, app_id, app_epoch }: EnvKeyId) -> bool {
    let name = (generation, app_id);
    let later = state.rotation.env_keys.range((name, app_epoch)..=(name, u32::MAX)).filter(|((_, epoch), _)| *epoch != app_epoch);
    app_epoch > 0 && later.count() >= APP_EPOCHS_KEPT_MAX
}

/// Checks that an attempt may begin now, and determines the node that it would name.
///
/// # Errors
/// The first rule broken.
pub fn check(state: &State, cluster_id: &ClusterId, attempt: &EnvAttempt) -> Result<NodeIndex, RefusalCode> {
    let EnvAttempt { app_id, generation, app_epoch, attempt: number, operator } = *attempt;
    allowed(state, generation, &app_id)?;
    if app_epoch > state.app_epoch_of(&app_id) || is_dropped(state, attempt.key_id()) {
        return Err(RefusalCode::AuthorityEpoch);
    }
    let root = state.roots.get(&(generation, RootTag::Prf)).ok_or(RefusalCode::RootMissing)?;
    let row = state.env_row(attempt.key_id());
    if row.is_some_and(|row| row.published.is_some()) {
        return Err(RefusalCode::EnvKeyPinned);
    }
    let last = row.map_or(0, |row| row.attempt);
    if row.is_some_and(|row| row.is_open(state.log_time)) || last.checked_add(1) != Some(number) {
        return Err(RefusalCode::EnvAttemptOpen);
    }
    match operator {
        None if number > ENV_ATTEMPTS_FREE => return Err(RefusalCode::EnvAttemptsSpent),
        None => {}
        Some((key, sig)) => {
            let in_force = state.governance.operators.keys.contains(&key);
            if !in_force || !verifies(&key, &attempt.signed_bytes(cluster_id), &sig) {
                return Err(RefusalCode::BadApproval);
            }
        }
    }
    // A node that is revoked or lost its share would let the attempt expire. The node of the last attempt either did so, or published a key
    // that the operators discarded.
    let may_be_named = |index: &NodeIndex| view::node_in_force(state, *index) && row.is_none_or(|row| row.combiner != *index);
    let mut holders: Vec<NodeIndex> = root.vks.keys().copied().filter(may_be_named).collect();
    // Each app epoch names the next node, so that a rotation leaves the one that knows the last key.
    let turns = usize::try_from(app_epoch).ok().and_then(|turns| turns.checked_rem(holders.len())).unwrap_or(0);
    holders.rotate_left(turns);
    combiner(&app_id, generation, number, &holders).ok_or(RefusalCode::Internal)
}

fn allowed(state: &State, generation: Generation, app_id: &AppId) -> Result<(), RefusalCode> {
    if state.governance.revoked.contains(&Object::Generation(generation)) {
        return Err(RefusalCode::GenerationRevoked);
    }
    if state.is_destroyed(generation) {
        return Err(RefusalCode::GenerationRetired);
    }
    state.app(app_id)?;
    state.check_room(app_id).map_err(|refusal| refusal.code)
}

/// Publishes a key, which must be signed by the node that the open attempt names.
pub(crate) fn publish(state: &mut State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    if message.inst != [0; 32] {
        return Err(RefusalCode::UnknownInstance);
    }
    if state.members.is_empty() {
        return Err(RefusalCode::OutOfOrder);
    }
    view::check_author(state, message.index, &message.signed_bytes(cluster_id), &message.sig)?;
    let is_known = |body: &EnvPubBody| body.app_epoch == 0 || state.format >= Format::GENERATIONS;
    let body = EnvPubBody::decode(&message.body).ok().filter(is_known).ok_or(RefusalCode::Malformed)?;
    allowed(state, body.generation, &body.app_id)?;
    let log_time = state.log_time;
    let row = state.env_row(body.key_id()).ok_or(RefusalCode::EnvNotNamed)?;
    if row.published.is_some() {
        return Err(RefusalCode::EnvKeyPinned);
    }
    if !row.is_open(log_time) || row.attempt != body.attempt || row.combiner != message.index {
        return Err(RefusalCode::EnvNotNamed);
    }
    put(state, body.key_id(), EnvRow { published: Some(message.clone()), ..row.clone() });
    Ok(())
}

/// Most attempts that the leader keeps open. A new generation needs one for every app, and those that wait too long expire.
const OPEN_MAX: usize = 64;

/// The next attempts for the leader to propose that need no operator. Keys of later app epochs are computed on demand.
#[must_use]
pub fn due(state: &State) -> Vec<EnvAttempt> {
    if state.roots.is_empty() || state.resharing.recovering.is_some() {
        return Vec::new();
    }
    let open = state.env_keys.values().filter(|row| row.is_open(state.log_time)).count();
    let ids = (state.oldest_generation().0..=state.newest_generation().0).map(Generation).flat_map(|generation| {
        // Both tables ascend by app, so one pass finds the apps without a key.
        let rows = state.env_keys.range((generation, AppId([0; 20]))..=(generation, AppId([u8::MAX; 20])));
        let mut published = rows.filter(|(_, row)| row.published.is_some()).map(|((_, app_id), _)| app_id).peekable();
        let without_key = state.apps.keys().filter(move |app_id| {
            while published.next_if(|lower| lower < app_id).is_some() {}
            published.peek() != Some(app_id)
        });
        let in_use = without_key.filter(move |app_id| state.generation_of(app_id) <= generation);
        in_use.map(move |app_id| EnvKeyId { generation, app_id: *app_id, app_epoch: 0 })
    });
    ids.filter_map(|id| next_attempt(state, id)).take(OPEN_MAX.saturating_sub(open)).collect()
}

/// The next attempt for this key, if one is due that needs no operator.
#[must_use]
pub fn next_attempt(state: &State, id: EnvKeyId) -> Option<EnvAttempt> {
    let row = state.env_row(id);
    let over = row.is_none_or(|row| row.published.is_none() && !row.is_open(state.log_time));
    let attempt = row.map_or(0, |row| row.attempt).checked_add(1).filter(|number| *number <= ENV_ATTEMPTS_FREE)?;
    (over && allowed(state, id.generation, &id.app_id).is_ok()).then_some(EnvAttempt::of(id, attempt))
}

/// Attempts that wait for the node at `index`.
#[must_use]
pub fn named(state: &State, index: NodeIndex) -> Vec<(EnvKeyId, EnvRow)> {
    state.env_rows().filter(|(_, row)| row.combiner == index && row.is_open(state.log_time)).map(|(id, row)| (id, row.clone())).collect()
}

/// Checks that every published key in a snapshot is signed by the named node, with a key that it has had.
pub(crate) fn check_snapshot(state: &State, cluster_id: &ClusterId, keys: &KeyHistory) -> Result<(), String> {
    use dstack_protocol::ceremony::MessageKind;
    for (id @ EnvKeyId { app_id, .. }, row) in state.env_rows() {
        if row.attempt == 0 || row.attempt_pos >= state.size {
            return Err(format!("snapshot: the env attempt of app {app_id} is not in the log"));
        }
        let Some(message) = &row.published else { continue };
        let body = EnvPubBody::decode(&message.body).map_err(|error| format!("snapshot: env key of app {app_id}: {error}"))?;
        let of_row = body.key_id() == id && body.attempt == row.attempt;
        let by_named = message.kind == MessageKind::EnvPub && message.inst == [0; 32] && message.index == row.combiner;
        let mut known = keys.candidates(message.index, row.since);
        if !of_row || !by_named || !known.any(|key| verifies(key, &message.signed_bytes(cluster_id), &message.sig)) {
            return Err(format!("snapshot: the env key of app {app_id} is not signed by the node that its attempt names"));
        }
    }
    Ok(())
}
