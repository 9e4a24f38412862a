//! Governance entries: proposals, approvals and activations.
//!
//! Owns: the effect of each action on apps, policies and members. Never: counts signatures; `dstack_policy::governance` does.
//! Source: architecture.md §7.

use std::collections::BTreeSet;

use dstack_policy::{governance as quorum, node_revocation, roster};
use dstack_protocol::ceremony::Admitted;
use dstack_protocol::generation::Move;
use dstack_protocol::governance::{Action, ActionKind, Entry, Object, policy_hash};
use dstack_protocol::removal::RemovalProof;
use dstack_protocol::roster::Roster;
use dstack_protocol::state::{AppRow, Blob, State};
use dstack_protocol::upgrade::Format;
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode, Wire as _};

use super::{admission, adoption, generations, removal, signature};
use crate::{effect::Effect, seating, view};

pub(crate) fn apply(state: &mut State, cluster_id: &ClusterId, entry: &Entry, effects: &mut Vec<Effect>) -> Result<(), RefusalCode> {
    apply_with(state, cluster_id, entry, None, effects)
}

/// As [`apply`], for an entry that may come with the proof that the cluster can go on without the nodes that it revokes.
pub(crate) fn apply_with(
    state: &mut State,
    cluster_id: &ClusterId,
    entry: &Entry,
    proof: Option<&RemovalProof>,
    effects: &mut Vec<Effect>,
) -> Result<(), RefusalCode> {
    // In format 1, the general checks refuse the actions on generations, each with the code that an older build gives it.
    if let Err(refusal) = check_proposal(state, entry)
        && refusal.code != RefusalCode::BuildsMixed
    {
        return Err(refusal.code);
    }
    let clocks = view::timekeepers(state);
    let mut context = view::governance(state, cluster_id, &clocks, entry);
    if let Some(proof) = proof {
        removal::check(state, cluster_id, entry, proof)?;
        context.stops = false;
    }
    match quorum::apply(&mut state.governance, entry, context)? {
        quorum::Effect::Pending { action_id, ready: true } => effects.push(Effect::TimelockStarted(action_id)),
        quorum::Effect::Pending { ready: false, .. } => {}
        quorum::Effect::Forgotten(proof) => {
            if let Object::App(app_id) = proof.action.object {
                signature::forget(state, &app_id);
                state.forgotten.insert(app_id, *proof);
            }
        }
        quorum::Effect::Applied(action) => {
            match (action.kind, &action.object) {
                (ActionKind::SetAppPolicy, Object::App(app_id)) => {
                    let policy_hash = policy_hash(&action.body);
                    state.policies.insert(policy_hash, Blob(action.body));
                    // Registration by the operators replaces an adoption.
                    state.apps.insert(*app_id, AppRow { policy_hash, adopted: None });
                }
                (ActionKind::SetDelegation, Object::Delegation) => adoption::delegate(state, &action.body),
                (ActionKind::SetRoster, _) => {
                    (state.seating.roster, state.seating.grants) = seating::follow_rosters(state);
                    state.seating.since = state.log_time;
                    admission::drop_unseatable(state);
                }
                (ActionKind::MoveApps, _) => state.rotation.moved = Move::decode(&action.body).ok(),
                (ActionKind::SetChain, _) => state.chain_view = None,
                (ActionKind::Revoke, object) => exclude_revoked(state, object),
                _ => {}
            }
        }
    }
    // An app that is pinned during the timelock of a destruction must not lose its keys.
    let lapsed = state.governance.pending.iter().filter(|(_, row)| generations::check(state, &row.action).is_err());
    for action_id in lapsed.map(|(action_id, _)| *action_id).collect::<Vec<_>>() {
        state.governance.pending.remove(&action_id);
    }
    Ok(())
}

/// Checks a proposed roster, policy or action on generations against the state.
///
/// # Errors
/// [`RefusalCode::NotReady`] for a roster before the cluster is formed, or the refusal of [`roster::check`], [`State::check_room`] or
/// [`generations::check`].
pub fn check_proposal(state: &State, entry: &Entry) -> Result<(), Refusal> {
    // A stale or undecodable action gets its code from the general checks.
    match entry {
        Entry::Propose { action, .. } if action.base_version == quorum::version(&state.governance, &action.object) => match action.kind {
            ActionKind::SetRoster => Roster::decode(&action.body).map_or(Ok(()), |next| check_roster(state, &next)),
            ActionKind::SetAppPolicy if state.format < Format::SEALED_FILES && has_file_versions(action) => {
                Err(Refusal::new(RefusalCode::BuildsMixed, "format 5, which has sealed files", "an older one; finish the upgrade"))
            }
            ActionKind::SetAppPolicy => check_room(state, action).and_then(|()| generations::check(state, action)),
            ActionKind::SetChain if state.format < Format::COMPACT_INTENTS => {
                Err(Refusal::new(RefusalCode::BuildsMixed, "format 3, which has chains", "an older one; finish the upgrade"))
            }
            _ => generations::check(state, action),
        },
        _ => Ok(()),
    }
}

fn has_file_versions(action: &Action) -> bool {
    dstack_protocol::policy::AppPolicy::decode(&action.body).is_ok_and(|policy| !policy.min_file_versions.is_empty())
}

/// Operators can always replace a policy by one that is no longer.
fn check_room(state: &State, action: &Action) -> Result<(), Refusal> {
    let Object::App(app_id) = &action.object else { return Ok(()) };
    let in_force = state.governance.proofs.get(&action.object).map_or(0, |proof| proof.action.body.len());
    if action.body.len() > in_force { state.check_room(app_id) } else { Ok(()) }
}

/// A roster cannot be activated on another than the one in force now, because each roster raises the version.
fn check_roster(state: &State, next: &Roster) -> Result<(), Refusal> {
    if view::formation(Some(state)) != view::Formation::Formed {
        return Err(Refusal::new(RefusalCode::NotReady, "a cluster that is formed", "one that is not"));
    }
    let changes = state.governance.operator_changes.len();
    if usize::try_from(next.operators) != Ok(changes) {
        return Err(Refusal::new(
            RefusalCode::StaleVersion,
            format!("a roster after {changes} changes of the operators"),
            next.operators.to_string(),
        ));
    }
    roster::check(&state.seating.roster, state.seating.highest(), state.genesis.f, next)
}

/// Cancels what a revoked node takes part in: Admits, the open ceremony and its signature requests.
fn exclude_revoked(state: &mut State, object: &Object) {
    let object = BTreeSet::from([object.clone()]);
    let named: BTreeSet<NodeIndex> = state.admissions.keys().copied().filter(|index| view::is_named(state, *index, &object)).collect();
    // dstack-audit counts vouches without knowing revocations. Pending nodes must post their Admit again, so that both counts agree.
    let of_member = state.seats.values().any(|row| named.contains(&row.index));
    state.admits.retain(|_, row| {
        !of_member && Admitted::of(&row.admit.body).is_ok_and(|node| node_revocation::revoked(&object, node.seat, &node.node).is_none())
    });
    if let Some(attempt) = &mut state.attempt {
        attempt.ended |= attempt.open.holders.iter().any(|holder| named.contains(holder));
    }
    state.signatures.update_where(|_, row| !row.open.is_empty(), |row| row.open.retain(|author, _| !named.contains(author)));
}
