//! Validation of received snapshots.
//!
//! The sender is untrusted, so everything that a signature can prove is checked.
//!
//! Never: verifies evidence; the cosigned tree head over the state root covers what was verified outside `apply`.
//! Source: architecture.md §7 "Snapshots".

use dstack_audit::Frontier;
use dstack_policy::provenance;
use dstack_protocol::Wire;
use dstack_protocol::genesis::{Genesis, collateral_id};
use dstack_protocol::governance::{Object, policy_hash};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::state::{RootRow, State};
use dstack_protocol::upgrade::{Format, TooOld};

use crate::commands::{admission, adoption, ceremony, env_key, generations, renewal, signature, upgrade};
use crate::{definition::ClusterDefinition, history, seating};

/// Decodes a state of this cluster, for a build that knows formats up to `newest`. It verifies no signature.
pub(crate) fn decoded(definition: &ClusterDefinition, bytes: &[u8], newest: Format) -> Result<State, String> {
    if let Some(in_force) = State::format_of(bytes).filter(|format| *format > newest) {
        return Err(TooOld { in_force, newest }.to_string());
    }
    let state = State::from_bytes(bytes).map_err(|error| format!("snapshot does not decode: {error}"))?;
    if state.genesis != *definition.genesis() {
        return Err("snapshot is of another cluster".to_owned());
    }
    Frontier::from_parts(state.size, state.peaks.clone()).map_err(|error| format!("snapshot: {error}"))?;
    Ok(state)
}

/// Decodes a state from an untrusted source, and checks all that it proves.
pub(crate) fn checked(definition: &ClusterDefinition, bytes: &[u8], newest: Format) -> Result<State, String> {
    let state = decoded(definition, bytes, newest)?;
    objects(&state)?;
    let (roster, grants) = seating::follow_rosters(&state);
    if roster != state.seating.roster || grants != state.seating.grants {
        return Err("snapshot: the seats are not those that the operators listed".to_owned());
    }
    admission::check_snapshot(&state, definition.cluster_id())?;
    let keys = renewal::history(&state);
    let context = provenance::Context {
        genesis: definition.genesis(),
        cluster_id: definition.cluster_id(),
        clock_keys: &keys,
        clocks_needed: clocks_needed_min(&state),
    };
    provenance::check_with(&state.governance, &state.forgotten, context).map_err(|code| format!("snapshot: governance: {code}"))?;
    ceremony::check_roots(&state, definition.cluster_id()).map_err(|code| format!("snapshot: roots: {code}"))?;
    generations::check_snapshot(&state)?;
    signature::check_snapshot(&state, definition.cluster_id())?;
    env_key::check_snapshot(&state, definition.cluster_id(), &keys)?;
    adoption::check_snapshot(&state, definition.cluster_id(), &keys)?;
    upgrade::check_snapshot(&state, definition.cluster_id())?;
    Ok(state)
}

/// The fewest clocks that ever ended a timelock: a majority of the voters of their time, who were at least `t`.
fn clocks_needed_min(state: &State) -> usize {
    let voters_min = if state.governance.rosters.is_empty() { state.genesis.n } else { seating::threshold_min(state) };
    Genesis::threshold_for(voters_min).into()
}

/// Checks that objects match the hashes that they are stored under, and that every referenced object is present.
fn objects(state: &State) -> Result<(), String> {
    for (hash, policy) in state.policies.iter() {
        if policy_hash(&policy.0) != *hash || AppPolicy::decode(&policy.0).is_err() {
            return Err(format!("snapshot: policy {} is not what its hash says", hex(hash)));
        }
    }
    for (id, bundle) in &state.collaterals {
        if collateral_id(&bundle.0) != *id {
            return Err(format!("snapshot: collateral {} is not what its hash says", hex(id)));
        }
    }
    let policies = state.apps.values().map(|app| app.policy_hash).chain(state.intents.policies()).chain(state.delegation);
    for hash in policies {
        if !state.policies.contains_key(&hash) {
            return Err(format!("snapshot: policy {} is missing", hex(&hash)));
        }
    }
    let bundles = state.intents.collaterals().chain([state.collateral_id]);
    for id in bundles {
        if !state.collaterals.contains_key(&id) {
            return Err(format!("snapshot: collateral {} is missing", hex(&id)));
        }
    }
    // Every policy in force needs an action signed by the operators. For adopted apps that is the delegation.
    for (app_id, app) in state.apps.iter().filter(|(_, app)| app.adopted.is_none()) {
        let object = dstack_protocol::governance::Object::App(*app_id);
        let signed = state.governance.proofs.get(&object).is_some_and(|proof| policy_hash(&proof.action.body) == app.policy_hash);
        if !signed {
            return Err(format!("snapshot: the policy of app {app_id} has no signed action"));
        }
    }
    // An app without its row would fall under the delegation, whose policy may allow more.
    for object in state.governance.proofs.keys() {
        if let Object::App(app_id) = object
            && state.apps.get(app_id).is_none_or(|app| app.adopted.is_some())
        {
            return Err(format!("snapshot: app {app_id} lacks the policy that the operators signed"));
        }
    }
    Ok(())
}

/// Checks that `next` continues this node's own state: no monotonic value has decreased, and no decision is missing. The cosigned tree head
/// covers the rest (architecture.md §7, "Snapshots").
pub(crate) fn continues(own: &State, next: &State) -> Result<(), String> {
    let missing = |what: &str| Err(format!("snapshot does not continue this node's state: {what}"));
    if next.size < own.size || next.log_time < own.log_time || next.format < own.format {
        return missing("it is older");
    }
    if own.admissions.iter().any(|(index, row)| next.admissions.get(index).is_none_or(|same| same.admit != row.admit)) {
        return missing("another node was admitted");
    }
    if !renewal::continues(own, next) {
        return missing("other signing keys");
    }
    if !next.governance.operator_changes.starts_with(&own.governance.operator_changes) {
        return missing("other operators");
    }
    if !next.governance.rosters.starts_with(&own.governance.rosters) {
        return missing("another roster");
    }
    if own.seating.retired.iter().any(|(seat, retirement)| next.seating.retired.get(seat) != Some(retirement)) {
        return missing("a retired seat is back");
    }
    if history::fills_a_withdrawn_seat(own, next) {
        return missing("a withdrawn seat is filled");
    }
    if let Some(object) = history::unsigned_change(own, next) {
        return missing(&format!("no later action of the operators explains the change of {}", object.path_name()));
    }
    if let Some(app_id) = history::lost_keys(own, next).first() {
        return missing(&format!("a published or pinned key of app {app_id} is gone"));
    }
    let is_older = |(name, row): (_, &RootRow)| next.roots.get(name).is_some_and(|same| same.epoch < row.epoch);
    let is_back = |(generation, row)| next.rotation.destroyed.get(generation) != Some(row);
    if history::loses_a_root(own, next) || own.roots.iter().any(is_older) || own.rotation.destroyed.iter().any(is_back) {
        return missing("another root");
    }
    Ok(())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}
