//! `GetAppEnvEncryptPubKey` and `GetSealedEnvPubKey`: an app's env public keys with dstack's signatures.
//!
//! Owns: when a dated signature is still good, the rate of callers. Never: computes the key (threshold.md §2.5), checks who asks: it is
//! public. Source: dstack/kms-api.md §4, §6.2; dstack/0.6.7.md §6; threshold.md §5.1.

use std::net::IpAddr;
use std::time::Duration;

use dstack_actors::combine::ServedKey;
use dstack_actors::ports::read;
use dstack_protocol::adopt::AdoptBasis;
use dstack_protocol::authorization::KeyEpochs;
use dstack_protocol::env::{EnvFormat, EnvKeyId};
use dstack_protocol::sign::SignObject;
use dstack_protocol::state::SignedRow;
use dstack_protocol::{AppId, Refusal, RefusalCode};
use dstack_prpc::RpcError;
use dstack_prpc::kms::{AppId as AppIdMessage, PublicKeyResponse, SealedEnvPubKeyRequest, SealedEnvPubKeyResponse};
use tracing::error;

use super::errors::error_of;
use super::{Dstack, epochs};
use crate::api::env_keys::begin_if_due;

/// A dated signature is served for this long after its date, s of log time. For apps asked for lately [`super::refresh`] makes a newer
/// one before that, so that no request waits for it.
const FRESH_S: u64 = 120;
/// The longer limit that applies if no newer signature can be made. Verifiers accept 300 s.
const STALE_S: u64 = 240;
/// How long a caller waits for the key of an app that nobody knew before.
const COMPUTED_WITHIN: Duration = Duration::from_secs(20);

impl Dstack {
    pub(super) async fn env_key(&self, source: IpAddr, request: AppIdMessage) -> Result<PublicKeyResponse, RpcError> {
        let id @ EnvKeyId { generation, app_id, app_epoch } = self.current_key(source, &request.app_id).await?;
        if app_epoch > 0 {
            return Err(RpcError::refused("epoch-aware applications must use GetSealedEnvPubKey"));
        }
        let (envpub, dated) = self.published_key(id, EnvFormat::Encrypted).await.map_err(|refusal| error_of(&refusal))?;
        let plain = SignObject::EnvKey { generation, app_id, envpub };
        let plain = self.parts.signatures.sign(plain, None).await.map_err(|refusal| error_of(&refusal))?;
        let timestamp = dated.ask.object.timestamp_s().unwrap_or_default();
        Ok(PublicKeyResponse { public_key: envpub.to_vec(), signature: plain.bytes.0, timestamp, signature_v1: dated.bytes.0 })
    }

    pub(super) async fn sealed_env_key(
        &self,
        source: IpAddr,
        request: SealedEnvPubKeyRequest,
    ) -> Result<SealedEnvPubKeyResponse, RpcError> {
        let current = self.current_key(source, &request.app_id).await?;
        let epochs = epochs::select(None, request.app_epoch, KeyEpochs { root: current.generation.0, app: current.app_epoch })?;
        let id = EnvKeyId { app_epoch: epochs.app, ..current };
        let (envpub, dated) = self.published_key(id, EnvFormat::Sealed).await.map_err(|refusal| error_of(&refusal))?;
        Ok(SealedEnvPubKeyResponse {
            public_key: envpub.to_vec(),
            root_epoch: epochs.root,
            timestamp: dated.ask.object.timestamp_s().unwrap_or_default(),
            signature: dated.bytes.0,
            app_epoch: epochs.app,
        })
    }

    async fn current_key(&self, source: IpAddr, app_id: &[u8]) -> Result<EnvKeyId, RpcError> {
        let app_id = app_id.try_into().map(AppId).map_err(|_| RpcError::refused("app_id must be 20 bytes"))?;
        // The remedy of `RateLimited` is a change of policy, but this rate is a constant.
        self.budget.take(source, (self.parts.now)()).map_err(|refusal| error_of(&Refusal { code: RefusalCode::Overloaded, ..refusal }))?;
        self.parts.holder.current_env_key(app_id).await.map_err(|refusal| error_of(&refusal))
    }

    /// The public key for `format`, with a recent dated signature.
    async fn published_key(&self, id: EnvKeyId, format: EnvFormat) -> Result<([u8; 32], SignedRow), Refusal> {
        self.computed_on_demand(id).await?;
        let (envpub, now_s, latest, next) = read(&*self.parts.log, |state| {
            let (envpub, next) = (state.env_key_for(format, id)?, state.dated_env_key(format, id)?);
            Ok::<_, Refusal>((envpub, state.log_time.0 / 1000, state.latest_signed(&next.key()).cloned(), next))
        })??;
        self.asked.note((id, format), (self.parts.now)());
        let dated = match latest.filter(|row| age_s(row, now_s) <= STALE_S) {
            Some(row) if age_s(&row, now_s) < FRESH_S => row,
            kept => self.parts.signatures.sign(next, None).await.or_else(|refusal| kept.ok_or(refusal))?,
        };
        Ok((envpub, dated))
    }

    /// Reports it if the published keys are not those that this node has just combined for a guest. The guest is served regardless.
    pub(super) fn compare_with_published(&self, id: EnvKeyId, env_key: &ServedKey, sealed_env_key: &ServedKey) {
        let liar = read(&*self.parts.log, |state| {
            let row = state.env_row(id)?;
            let differs =
                |format, key: &ServedKey| row.envpub(format).is_some_and(|envpub| key.public.as_deref() != Some(envpub.as_slice()));
            (differs(EnvFormat::Encrypted, env_key) || differs(EnvFormat::Sealed, sealed_env_key)).then_some(row.combiner)
        });
        if let Ok(Some(peer_id)) = liar {
            crate::metrics::false_env_key();
            error!(app_id = %id.app_id, %peer_id, "a node published a false env key of this app: revoke it and see `dstack policy forget-keys`");
        }
    }

    /// Upstream answers for any app id, and deploy tools ask before the first boot. Under a delegation so do we: the app is adopted for its
    /// env key alone, and the caller waits until a node has computed it. The same holds for the key of a later app epoch.
    async fn computed_on_demand(&self, id: EnvKeyId) -> Result<(), Refusal> {
        let mut applied = self.parts.log.applied();
        if read(&*self.parts.log, |state| state.needs_adoption(&id.app_id, AdoptBasis::Asked))? {
            self.parts.coordinator.adoption.of(id.app_id, AdoptBasis::Asked).await?;
        } else if id.app_epoch == 0 {
            return Ok(());
        }
        begin_if_due(&self.parts.coordinator, id).await?;
        let computed = async {
            // A key that is missing may come, any other refusal stays.
            while read(&*self.parts.log, |state| state.env_key_for(EnvFormat::Sealed, id))?
                .is_err_and(|refusal| refusal.code == RefusalCode::EnvKeyMissing)
            {
                if applied.changed().await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        // After the timeout the caller gets the refusal for a missing key, with a retry hint.
        tokio::time::timeout(COMPUTED_WITHIN, computed).await.unwrap_or(Ok(()))
    }
}

/// Age of a dated signature at `now_s` of log time.
pub(super) fn age_s(row: &SignedRow, now_s: u64) -> u64 {
    row.ask.object.timestamp_s().map_or(u64::MAX, |at| now_s.saturating_sub(at))
}
