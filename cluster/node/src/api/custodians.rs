//! Routes of custodians, and the status and gauges of the backup.
//!
//! Never: proposes a message that the applied state would refuse. Source: threshold.md §7.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Extension, State};
use dstack_actors::ports::read;
use dstack_ledger::commands::backup;
use dstack_ledger::{custodian, view};
use dstack_protocol::ceremony::Message;
use dstack_protocol::command::Command;
use dstack_protocol::state::State as ReplicatedState;
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_ratls::ClientPeer;
use serde_json::{Value, json};

use crate::api::responses::{Answer, Encoded};
use crate::services::Services;

const PATIENCE: Duration = Duration::from_secs(5);

pub(super) async fn extract(State(services): State<Arc<Services>>, Extension(peer): Extension<ClientPeer>) -> Answer {
    let member = &services.member;
    member.serving()?;
    services.committed(&peer).await?;
    Ok(Encoded(read(&*member.log, |state| custodian::extract(&member.definition, state))?.to_bytes()))
}

pub(super) async fn submit(State(services): State<Arc<Services>>, Extension(peer): Extension<ClientPeer>, body: Bytes) -> Answer {
    let (member, message) = (&services.member, Message::decode(&body)?);
    member.serving()?;
    services.committed(&peer).await?;
    let check = || {
        let verdict = read(&*member.log, |state| backup::check(state, member.definition.cluster_id(), &message))?;
        verdict
            .map_err(|code| Refusal::new(code, "a new, valid message of a custodian", format!("{:?} of {}", message.kind, message.index)))
    };
    let _turn = services.custodian_turn.lock().await;
    check()?;
    let mut applied = member.log.applied();
    let answer = member.log.propose(Command::Ceremony(message.clone()), PATIENCE).await?;
    // The leader's acknowledgement is not trusted. Once the message is applied here, it is no longer new.
    let is_applied = tokio::time::timeout(PATIENCE, async { while check().is_ok() && applied.changed().await.is_ok() {} });
    is_applied
        .await
        .map_err(|_| Refusal::new(RefusalCode::DeadlineExceeded, "the message in this node's log", "only the leader's answer"))?;
    Ok(Encoded(answer.encode()))
}

/// `counts` and `proved_ms` describe the package that a recovery would use; the other members concern the custodians in force.
pub(super) fn status(state: &ReplicatedState) -> Value {
    let (custodians, current, counting) = (view::custodians(state), backup::current(state), backup::newest_counting(state));
    let members = custodians.iter().flat_map(|custodians| &custodians.members).map(|(index, member)| {
        let proved_ms = current.and_then(|package| package.proofs.get(index)).map(|(at, _)| at.0);
        (index.to_string(), json!({ "key": hex::encode(member.encode()), "proved_ms": proved_ms }))
    });
    json!({
        "counts": counting.is_some(),
        "proved_ms": counting.and_then(backup::proved_at).map(|at| at.0),
        "current": current.is_some_and(backup::counts),
        "due": backup::is_due(state),
        "package": current.map(|package| hex::encode(package.hash())),
        "proved": current.map_or(0, |package| package.proofs.len()),
        "needed": custodians.as_ref().map(|custodians| custodians.threshold),
        "custodians": Value::Object(members.collect()),
    })
}

pub(super) fn gauges(state: &ReplicatedState) {
    let proved_at = backup::newest_counting(state).and_then(backup::proved_at);
    let proofs = backup::current(state).map_or(0, |package| package.proofs.len());
    metrics::gauge!("kms_node_backup_counts").set(u8::from(proved_at.is_some()));
    metrics::gauge!("kms_node_backup_proofs").set(u8::try_from(proofs).unwrap_or(u8::MAX));
    if let Some(at) = proved_at {
        metrics::gauge!("kms_node_backup_proof_age_seconds").set(Duration::from_millis(state.log_time.since(at)));
    }
}
