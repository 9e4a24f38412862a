//! Operators' routes to show an app's env public key and to retry its computation.
//!
//! Owns: the two routes. Never: lets an attempt into the log that no operator in force signed, or that it would refuse.
//! Source: threshold.md §2.5.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Extension, Path, State};
use dstack_actors::ports::{Log, read};
use dstack_actors::release::Coordinator;
use dstack_ledger::commands::env_key::{check, next_attempt};
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::env::{EnvAttempt, EnvFormat, EnvKeyId};
use dstack_protocol::limits::ENV_ATTEMPTS_FREE;
use dstack_protocol::sign::SignObject;
use dstack_protocol::{AppId, ClusterId, Refusal, RefusalCode, Wire};
use dstack_ratls::ClientPeer;
use serde_json::{Value, json};

use crate::api::responses::{Answer, Encoded, Refused};
use crate::services::Services;

const PATIENCE: Duration = Duration::from_secs(8);

/// `GET /v1/env-key/{app_id}`.
pub(crate) async fn shown(
    State(services): State<Arc<Services>>,
    Extension(peer): Extension<ClientPeer>,
    Path(app_id): Path<String>,
) -> Result<Json<Value>, Refused> {
    let app_id = AppId::from_hex(&app_id).ok_or_else(|| Refusal::new(RefusalCode::Malformed, "20 bytes of hex", app_id.clone()))?;
    // An operator signs the number after the one that is read here, so it reads what is committed.
    services.committed(&peer).await?;
    // An unknown app is refused before any authority is asked about it.
    read(&*services.member.log, |state| state.apps.contains_key(&app_id))?.then_some(()).ok_or_else(|| unknown(app_id))?;
    let id @ EnvKeyId { generation, app_epoch, .. } = services.actors.holder.current_env_key(app_id).await?;
    begin_if_due(&services.actors.coordinator, id).await?;
    let mut row = row(&*services.member.log, id)?;
    let (plain, sealed) = read(&*services.member.log, |state| {
        let plain = state.env_key(generation, &app_id).map(|envpub| SignObject::EnvKey { generation, app_id, envpub });
        (plain.ok().filter(|_| app_epoch == 0), state.dated_env_key(EnvFormat::Sealed, id).ok())
    })?;
    let timestamp_s = sealed.as_ref().and_then(SignObject::timestamp_s);
    let (plain, sealed) = tokio::join!(signature(&services, &peer, plain), signature(&services, &peer, sealed));
    if let Value::Object(members) = &mut row {
        members.insert("signature".to_owned(), plain.map(hex::encode).into());
        members.insert("sealed_timestamp".to_owned(), timestamp_s.filter(|_| sealed.is_some()).into());
        members.insert("sealed_signature".to_owned(), sealed.map(hex::encode).into());
    }
    Ok(Json(row))
}

/// The identity's signature over an env key: whoever encrypts to the key verifies it, and so need not trust this node. It is `None` while
/// there is no key, or where too few holders can sign now.
async fn signature(services: &Services, peer: &ClientPeer, object: Option<SignObject>) -> Option<Vec<u8>> {
    let object = object?;
    let stored = read(&*services.member.log, |state| state.signed(&object).cloned()).ok()?;
    let row = match stored {
        Some(row) => row,
        None => {
            services.claim_budget.take(peer.address.ip(), (services.member.now)()).ok()?;
            tokio::time::timeout(PATIENCE, services.actors.signing.sign(object)).await.ok()?.ok()?
        }
    };
    Some(row.bytes.0)
}

/// Begins the attempt for a key of a later app epoch, if one is due. The leader does that only for app epoch 0.
pub(crate) async fn begin_if_due(coordinator: &Coordinator, id: EnvKeyId) -> Result<(), Refusal> {
    let log = &*coordinator.log;
    coordinator.record_app_epoch(id.app_id, id.app_epoch).await?;
    if let Some(attempt) = read(log, |state| next_attempt(state, id))?.filter(|_| id.app_epoch > 0) {
        // Another node may have been first, which is as good.
        log.propose(Command::Env(attempt), PATIENCE).await?;
    }
    Ok(())
}

fn unknown(app_id: AppId) -> Refusal {
    Refusal::new(RefusalCode::AppUnknown, "a registered app", app_id.to_string())
}

fn row(log: &dyn Log, id @ EnvKeyId { generation, app_id, app_epoch }: EnvKeyId) -> Result<Value, Refusal> {
    read(log, |state| {
        if !state.apps.contains_key(&app_id) {
            return Err(unknown(app_id));
        }
        let row = state.env_row(id);
        Ok(json!({
            "app_id": app_id.to_string(),
            "generation": generation.0,
            "app_epoch": app_epoch,
            "attempt": row.map_or(0, |row| row.attempt),
            "attempts_free": ENV_ATTEMPTS_FREE,
            "open": row.is_some_and(|row| row.published.is_none() && row.is_open(state.log_time)),
            "combiner": row.map(|row| row.combiner.0),
            "public_key": state.env_key_for(EnvFormat::Encrypted, id).ok().map(hex::encode),
            "sealed_public_key": state.env_key_for(EnvFormat::Sealed, id).ok().map(hex::encode),
            "log_time_ms": state.log_time.0,
        }))
    })?
}

/// `POST /v1/env-attempt`.
pub(crate) async fn begin(State(services): State<Arc<Services>>, body: Bytes) -> Answer {
    services.member.serving()?;
    let attempt = EnvAttempt::decode(&body)?;
    Ok(Encoded(by_operator(&*services.member.log, services.member.definition.cluster_id(), attempt).await?.encode()))
}

/// Proposes an operator's attempt. Tried on the applied state first: what the log would refuse costs no entry.
async fn by_operator(log: &dyn Log, cluster_id: &ClusterId, attempt: EnvAttempt) -> Result<CommandAnswer, Refusal> {
    let unsigned = || Refusal::new(RefusalCode::BadApproval, "an attempt that an operator signed", "none: nodes begin the first ones");
    let (operator, sig) = attempt.operator.ok_or_else(unsigned)?;
    read(log, |state| {
        let in_force = state.governance.operators.keys.contains(&operator);
        if !in_force || !dstack_threshold::node_key::verify(&operator, &attempt.signed_bytes(cluster_id), &sig) {
            return Err(Refusal::new(RefusalCode::BadApproval, "a signature by an operator in force", hex::encode(operator)));
        }
        let verdict = check(state, cluster_id, &attempt);
        verdict.map(drop).map_err(|code| Refusal::new(code, "an attempt that the log accepts", format!("number {}", attempt.attempt)))
    })??;
    let answer = log.propose(Command::Env(attempt), PATIENCE).await?;
    match answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
        None => Ok(answer),
        Some(code) => Err(Refusal::new(code, "an attempt that the log accepts", "rejected; it is recorded")),
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::Generation;
    use dstack_protocol::limits::ENV_ATTEMPT_MS_MAX;

    use super::*;
    use dstack_test_cluster::cluster::{APP, Cluster};
    use dstack_test_cluster::run;

    fn signed(cluster: &Cluster, operator: usize, attempt: u8) -> EnvAttempt {
        let mut env = EnvAttempt { app_id: APP, generation: Generation(0), app_epoch: 0, attempt, operator: None };
        let key = &cluster.operators[operator];
        env.operator = Some((key.public(), key.sign(&env.signed_bytes(&cluster.id))));
        env
    }

    #[test]
    fn after_the_free_attempts_an_operator_begins_the_next() {
        run(async {
            let (cluster, _) = Cluster::with_root(3);
            let log = cluster.log.node(false);
            let by = async |attempt| by_operator(&*log, &cluster.id, attempt).await.map_err(|refusal| refusal.code);
            for attempt in 1..=ENV_ATTEMPTS_FREE {
                let free = EnvAttempt { app_id: APP, generation: Generation(0), app_epoch: 0, attempt, operator: None };
                assert_eq!(by(free).await, Err(RefusalCode::BadApproval), "nodes propose these");
                assert_eq!(cluster.log.code(&Command::Env(free)), None);
                assert_eq!(by(signed(&cluster, 0, attempt + 1)).await, Err(RefusalCode::EnvAttemptOpen));
                assert_eq!(cluster.beacon(cluster.log_time().plus_ms(ENV_ATTEMPT_MS_MAX + 1)), None);
            }
            let before = row(&*log, signed(&cluster, 0, 1).key_id()).unwrap();
            assert_eq!((&before["attempt"], &before["open"], &before["public_key"]), (&json!(3), &json!(false), &Value::Null));

            let size = cluster.log.size();
            let mut forged = signed(&cluster, 0, 4);
            forged.operator.as_mut().unwrap().1[9] ^= 1;
            let mut stranger = signed(&cluster, 0, 4);
            stranger.operator.as_mut().unwrap().0 = [7; 32];
            for bad in [forged, stranger] {
                assert_eq!(by(bad).await, Err(RefusalCode::BadApproval));
            }
            assert_eq!(by(signed(&cluster, 0, 6)).await, Err(RefusalCode::EnvAttemptOpen), "numbers have no gap");
            let unknown = EnvAttempt { app_id: AppId([9; 20]), ..signed(&cluster, 0, 4) };
            assert_eq!(by(unknown).await, Err(RefusalCode::BadApproval), "signed for another app");
            assert_eq!(cluster.log.size(), size, "nothing of it is recorded");
            assert_eq!(row(&*log, unknown.key_id()).unwrap_err().code, RefusalCode::AppUnknown);

            assert!(by(signed(&cluster, 1, 4)).await.is_ok());
            let after = row(&*log, signed(&cluster, 0, 1).key_id()).unwrap();
            assert_eq!((&after["attempt"], &after["open"]), (&json!(4), &json!(true)));
            assert_eq!(after["combiner"], json!(cluster.log.read(|state| state.env_keys[&(Generation(0), APP)].combiner.0)));
        });
    }
}
