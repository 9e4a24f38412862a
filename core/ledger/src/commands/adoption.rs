//! Delegation to a webhook authority, and adoption of apps under it.
//!
//! Owns: the permission to adopt, its quotas and rates, eviction.
//! Never: queries an authority. Each holder does so before its partial, so adopting an app that no authority allows gains nothing.
//! Source: ADR 0024.
//!
//! | basis | allows | limit | at the limit |
//! | --- | --- | --- | --- |
//! | booted | releases, as a registered app has them | 65 536, divided among the seats | refused |
//! | asked | its env public key, signed | 4 096 | the oldest is evicted; its key would be the same again |

use std::collections::BTreeMap;

use dstack_policy::rate;
use dstack_protocol::adopt::{Adopt, AdoptBasis};
use dstack_protocol::ceremony::Admitted;
use dstack_protocol::governance::{Object, policy_hash};
use dstack_protocol::limits::{ADOPTED_APPS_MAX, ASKED_APPS_MAX, BEACON_FRESH_MS_MAX};
use dstack_protocol::policy::Rate;
use dstack_protocol::renewal::KeyHistory;
use dstack_protocol::state::{AdoptedRow, AppRow, Blob, BucketRow, State};
use dstack_protocol::{ClusterId, NodeIndex, RefusalCode, Seat};

use crate::view::{self, verifies};

/// Sets the policy of unregistered apps, including those that are already adopted.
pub(crate) fn delegate(state: &mut State, body: &[u8]) {
    let hash = policy_hash(body);
    state.policies.insert(hash, Blob(body.to_vec()));
    state.delegation = Some(hash);
    state.apps.update_where(|_, row| row.adopted.is_some(), |row| row.policy_hash = hash);
}

/// Adopts an app; a repetition changes nothing. A refusal comes with a retry hint in ms.
pub(crate) fn apply(state: &mut State, cluster_id: &ClusterId, adopt: &Adopt) -> Result<(), (RefusalCode, u32)> {
    let refuse = |code| Err((code, 0));
    if state.members.is_empty() {
        return refuse(RefusalCode::OutOfOrder);
    }
    view::check_author(state, adopt.author, &adopt.signed_bytes(cluster_id), &adopt.sig).or_else(refuse)?;
    let Some(beacon) = state.beacons.get(&adopt.beacon_pos) else { return refuse(RefusalCode::UnknownBeacon) };
    if state.log_time.since(beacon.log_time) > BEACON_FRESH_MS_MAX {
        return refuse(RefusalCode::BeaconStale);
    }
    let revoked = &state.governance.revoked;
    if revoked.contains(&Object::App(adopt.app_id)) {
        return refuse(RefusalCode::AppRevoked);
    }
    if revoked.contains(&Object::Delegation) {
        return refuse(RefusalCode::DelegationRevoked);
    }
    let Some(policy_hash) = state.delegation else { return refuse(RefusalCode::NotAdoptable) };
    match state.apps.get(&adopt.app_id) {
        Some(AppRow { adopted: None, .. }) => return refuse(RefusalCode::NotAdoptable),
        // Another node was first.
        Some(_) if !state.needs_adoption(&adopt.app_id, adopt.basis) => return Ok(()),
        _ => {}
    }
    if adopt.basis == AdoptBasis::Booted && is_full(state, adopt.author) {
        return refuse(RefusalCode::AdoptedFull);
    }
    state.check_room(&adopt.app_id).map_err(|refusal| (refusal.code, 0))?;
    spend(state, adopt)?;
    if adopt.basis == AdoptBasis::Asked && state.adopted(AdoptBasis::Asked) >= ASKED_APPS_MAX {
        forget_oldest(state);
    }
    let adopted = Some(AdoptedRow { adopt: *adopt, since: state.log_time });
    let row = AppRow { policy_hash, adopted };
    state.apps.insert(adopt.app_id, row);
    Ok(())
}

/// Whether `author` has used up its quota of adoptions. Only that node knows whether a guest booted, so the quota is per seat, across all
/// its node keys: a node that invents apps cannot use up the quotas of others.
fn is_full(state: &State, author: NodeIndex) -> bool {
    let seats: BTreeMap<NodeIndex, Seat> =
        state.admissions.iter().filter_map(|(index, row)| Some((*index, Admitted::of(&row.admit.body).ok()?.seat))).collect();
    let seat = seats.get(&author);
    let booted = state.apps.values().filter_map(|row| row.adopted.as_ref()).filter(|row| row.adopt.basis == AdoptBasis::Booted);
    let (mut all, mut own) = (0, 0);
    for row in booted {
        all += 1;
        own += usize::from(seats.get(&row.adopt.author) == seat);
    }
    all >= ADOPTED_APPS_MAX || own >= ADOPTED_APPS_MAX / state.seats.len().max(1)
}

const fn rate_of(basis: AdoptBasis) -> (Rate, u32) {
    match basis {
        AdoptBasis::Booted => (Rate::ADOPTED_BOOTED, 1),
        AdoptBasis::Asked => (Rate::ADOPTED_ASKED, Rate::ADOPTED_ASKED_COST),
    }
}

/// Takes one token from the author's bucket. Each basis has its own, so anonymous requests for env keys cannot starve boots.
fn spend(state: &mut State, adopt: &Adopt) -> Result<(), (RefusalCode, u32)> {
    let (now, (limit, cost)) = (state.log_time, rate_of(adopt.basis));
    let of_node = (adopt.author, adopt.basis);
    let spent = state.adopt_rates.get(&of_node).cloned();
    let spent = spent.unwrap_or(BucketRow { tokens_milli: rate::full(limit), refilled: now });
    let left = rate::take(cost, spent.tokens_milli, spent.refilled, now, limit);
    let tokens_milli = left.map_err(|wait_ms| (RefusalCode::RateLimited, u32::try_from(wait_ms).unwrap_or(u32::MAX)))?;
    state.adopt_rates.insert(of_node, BucketRow { tokens_milli, refilled: now });
    Ok(())
}

/// Evicts the oldest app that was adopted only for its env key, with that key and its signatures. All of them can be made again.
fn forget_oldest(state: &mut State) {
    let asked = state.apps.iter().filter_map(|(app_id, row)| {
        let adopted = row.adopted.as_ref().filter(|adopted| adopted.adopt.basis == AdoptBasis::Asked)?;
        Some((adopted.since, *app_id))
    });
    let Some((_, app_id)) = asked.min() else { return };
    state.apps.remove(&app_id);
    state.env_keys.retain(|(_, of), _| *of != app_id);
    state.rotation.app_epochs.remove(&app_id);
    state.rotation.env_keys.retain(|((_, of), _), _| *of != app_id);
    state.signatures.retain(|key, _| key.app_id() != Some(&app_id));
}

/// Forgets full buckets.
pub(crate) fn prune(state: &mut State) {
    let now = state.log_time;
    state.adopt_rates.retain(|(_, basis), row| {
        let (limit, _) = rate_of(*basis);
        rate::refilled(row.tokens_milli, row.refilled, now, limit) != rate::full(limit)
    });
}

/// Checks that each adopted app in a snapshot has the delegation's policy and was adopted by an admitted node.
pub(crate) fn check_snapshot(state: &State, cluster_id: &ClusterId, keys: &KeyHistory) -> Result<(), String> {
    if let Some(hash) = state.delegation {
        let signed = state.governance.proofs.get(&Object::Delegation).is_some_and(|proof| policy_hash(&proof.action.body) == hash);
        if !signed {
            return Err("snapshot: the delegation has no signed action".to_owned());
        }
    }
    for (app_id, row) in state.apps.iter() {
        let Some(AdoptedRow { adopt, since }) = &row.adopted else { continue };
        let mut known = keys.candidates(adopt.author, *since);
        let by_node = known.any(|key| verifies(key, &adopt.signed_bytes(cluster_id), &adopt.sig));
        if adopt.app_id != *app_id || state.delegation != Some(row.policy_hash) || *since > state.log_time || !by_node {
            return Err(format!("snapshot: app {app_id} was not adopted by a node under the delegation in force"));
        }
    }
    let within = AdoptBasis::ALL.map(|basis| state.adopted(basis));
    if within[0] > ADOPTED_APPS_MAX || within[1] > ASKED_APPS_MAX {
        return Err(format!("snapshot: {} adopted and {} asked apps are too many", within[0], within[1]));
    }
    Ok(())
}
