//! Retrieval of the KMS identity's signature over the app key, element 1 of signature chains.
//!
//! Owns: retries until the signature arrives.
//! Never: keeps the agent from serving; accepts a signature of another than the pinned identity ([`KmsClient::app_key_signature`]).
//! Source: threshold.md §5.1; dstack/guest-api.md §3.2.

use std::sync::Arc;
use std::time::Duration;

use dstack_client::KmsClient;
use dstack_protocol::{AppId, RefusalCode};
use tokio_util::sync::CancellationToken;

use crate::guest::Guest;
use crate::keys::AppKeys;

/// First and longest pause between tries: the cluster signs within seconds where it can.
const PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));

/// Timeout of the attempt before the agent listens.
const FIRST: Duration = Duration::from_secs(5);

/// Makes one short attempt, so that a starting app gets complete chains if the cluster signs at once.
pub async fn first(client: &KmsClient, app_id: &AppId, keys: &AppKeys) {
    let Some(app_key) = &keys.k256 else { return };
    match tokio::time::timeout(FIRST, client.app_key_signature(app_id, app_key)).await {
        Ok(Ok(signature)) => {
            let _ = keys.k256_signature.set(signature.to_vec());
        }
        Ok(Err(error)) => tracing::info!(code = error.code(), reason = %error, "no signature over the app key at once"),
        Err(_elapsed) => tracing::info!("no signature over the app key at once"),
    }
}

/// Retries until the signature arrives or the agent stops. Does nothing if the boot left a signature or there is no app key.
pub async fn fetch(guest: Arc<Guest>, shutdown: CancellationToken) {
    let (Some(client), Some(app_key)) = (&guest.client, &guest.keys.k256) else { return };
    if guest.keys.k256_signature.get().is_some() {
        return;
    }
    let (mut pause, longest) = PAUSE;
    loop {
        let asked = tokio::select! {
            () = shutdown.cancelled() => return,
            asked = client.app_key_signature(&guest.identity.app_id, app_key) => asked,
        };
        match asked {
            Ok(signature) => {
                let _ = guest.keys.k256_signature.set(signature.to_vec());
                tracing::info!("app key signed by the cluster's identity");
                return;
            }
            // A refusal that no second node confirms is retryable, so one Byzantine node cannot end the attempts.
            Err(error) if !error.retryable() && error.refusal().is_some_and(|refusal| refusal.code == RefusalCode::RootNotPlanned) => {
                return tracing::info!("the cluster has no identity key, so the app key stays unsigned");
            }
            Err(error) => {
                tracing::warn!(code = error.code(), reason = %error, wait_ms = pause.as_millis(), "no signature over the app key yet")
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
        pause = pause.saturating_mul(2).min(longest);
    }
}
