//! The generations of the roots, for guests and for the status document.
//!
//! Source: ADR 0059.

use std::sync::Arc;

use axum::extract::{Path, State};
use dstack_actors::ports::read;
use dstack_ledger::commands::{epochs, generations};
use dstack_ledger::health::participant_name;
use dstack_protocol::generation::{Move, Pace, SUCCESSORS_MAX, Succession};
use dstack_protocol::governance::{ActionKind, Entry};
use dstack_protocol::sign::SignKey;
use dstack_protocol::state::State as ReplicatedState;
use dstack_protocol::{AppId, Generation, Refusal, RefusalCode, Wire as _};
use serde_json::{Value, json};

use crate::api::responses::{Answer, Encoded};
use crate::services::Services;

/// Reads the number of a generation from a path.
pub(super) fn parse(text: &str) -> Result<Generation, Refusal> {
    text.parse().map(Generation).map_err(|_| Refusal::new(RefusalCode::Malformed, "the number of a generation", text))
}

/// `GET /v1/succession/{app_id}/{generation}`.
pub(super) async fn succession(State(services): State<Arc<Services>>, Path((app_id, after)): Path<(String, String)>) -> Answer {
    services.member.serving()?;
    let app_id = AppId::from_hex(&app_id).ok_or_else(|| Refusal::new(RefusalCode::Malformed, "20 bytes of hex", app_id.clone()))?;
    let after = parse(&after)?;
    let answer = read(&*services.member.log, |state| {
        let stated = |signer: u32| {
            let signed = state.latest_signed(&SignKey::Generation(Generation(signer)))?;
            Some((state.public_roots(Generation(signer + 1))?, signed.bytes.0.as_slice().try_into().ok()?))
        };
        let successors = (after.0..state.newest_generation().0).map_while(stated).take(SUCCESSORS_MAX).collect();
        Succession { of_app: state.generation_of(&app_id), of_ca: state.ca_generation(), successors }
    })?;
    Ok(Encoded(answer.encode()))
}

/// Refuses to end the service of a generation at which this node's authority still keeps its apps. The log cannot know that.
pub(super) async fn check_authority(services: &Services, entry: &Entry) -> Result<(), Refusal> {
    let (Entry::Propose { action, .. }, Some(authority)) = (entry, services.actors.holder.authority()) else { return Ok(()) };
    let is_at_once = action.kind == ActionKind::MoveApps && Move::decode(&action.body).is_ok_and(|moved| moved.pace == Pace::AtOnce);
    if !is_at_once && action.kind != ActionKind::DestroyGeneration {
        return Ok(());
    }
    // Only what operators have signed costs a query.
    services.member.check_entry(entry)?;
    authority.forget_about();
    let newest = read(&*services.member.log, ReplicatedState::newest_generation)?;
    match authority.root_epoch().await {
        Ok(Some(epoch)) if epoch < newest.0 => {
            Err(Refusal::new(RefusalCode::GenerationOrder, format!("root epoch {newest} at the authority"), format!("root epoch {epoch}")))
        }
        Err(refusal) if refusal.code.retryable() => Err(refusal),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// One row for each generation, oldest first.
pub(super) fn status(state: &ReplicatedState) -> Value {
    let last = generations::requested(state).unwrap_or(state.newest_generation());
    let row = |generation: Generation| {
        let (stage, note) = stage(state, generation);
        let apps = state.apps.keys().filter(|app_id| state.generation_of(app_id) == generation).count();
        json!({
            "generation": generation.0,
            "pk_prf": state.pk_prf(generation).map(hex::encode),
            "stage": stage,
            "apps": apps,
            "presents_ca": state.ca_generation() == generation,
            "note": note,
        })
    };
    (0..=last.0).filter(|_| !state.roots.is_empty()).map(Generation).map(row).collect()
}

/// The stage of a generation, and what it waits for.
fn stage(state: &ReplicatedState, generation: Generation) -> (&'static str, String) {
    if let Some(row) = state.rotation.destroyed.get(&generation) {
        let holders = state.resharing.unerased.iter().filter(|(_, epoch)| **epoch <= row.epoch);
        let holders: Vec<String> = holders.map(|(index, _)| participant_name(state, *index)).collect();
        return match holders.as_slice() {
            _ if epochs::oldest_kept(state) <= row.epoch => {
                ("destroying", format!("waits for more than t nodes to use epoch {}", state.epoch))
            }
            [] => ("destroyed", format!("its last shares were those of epoch {}", row.epoch)),
            holders => ("destroyed", format!("no erasure is reported by {}", holders.join(", "))),
        };
    }
    let current = state.current_generation();
    if state.is_destroyed(generation) {
        ("destroying", "waits for a resharing".to_owned())
    } else if generation > state.newest_generation() {
        ("approved", "waits for a key generation, which needs every node".to_owned())
    } else if generation < current {
        let is_at_once = state.ca_generation() == current;
        ("old", if is_at_once { "serves guests that boot, and pinned apps" } else { "serves every guest that asks for it" }.to_owned())
    } else if generation == current {
        ("current", String::new())
    } else if !generations::is_announced(state) {
        ("approved", "waits for the signatures of both root CAs, which the leader requests".to_owned())
    } else if !generations::is_backed_up(state) {
        ("new", "waits for the custodians' proofs".to_owned())
    } else {
        ("new", "apps can move".to_owned())
    }
}
