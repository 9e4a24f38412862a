//! `GetAppKey`: release of an app's keys in legacy mode.
//!
//! Owns: order of checks, upstream's texts, the answer. Never: keeps a key, decides (holders do, and this node's own is one of them).
//! Source: dstack/kms-api.md §4; dstack/0.6.7.md §5; threshold.md §2.4.

use std::sync::Arc;

use dstack_actors::combine::{Served, ServedKey, Wanted};
use dstack_actors::ports::read;
use dstack_attest::VerifiedIdentity;
use dstack_protocol::authorization::{KeyEpochs, LaunchTicket};
use dstack_protocol::env::EnvKeyId;
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_protocol::sign::SignObject;
use dstack_protocol::{AppId, Generation, Refusal, RefusalCode};
use dstack_prpc::RpcError;
use dstack_prpc::kms::{AppKeyResponse, GetAppKeyRequest};
use dstack_ratls::PresentedEvidence;
use tracing::field::Empty;
use tracing::{Instrument as _, info, trace_span, warn};

use super::caller::{Attested, Caller};
use super::errors::{error_of, prefixed};
use super::{Dstack, epochs, guest};

/// Upstream's text before every refusal of an app.
const NOT_ALLOWED: &str = "App not allowed";
/// Upstream's text before a refusal by the authority.
const DENIED: &str = "Authorization denied";

impl Dstack {
    pub(super) async fn app_key(&self, caller: &Caller, request: GetAppKeyRequest) -> Result<AppKeyResponse, RpcError> {
        // A caller without evidence causes no trace.
        let Some(attested) = &caller.attested else { return self.keys_of(caller, request).await };
        let app_id = attested.identity.app_id().map(tracing::field::display);
        let span = trace_span!("node.get_app_key", otel.kind = "server", app_id, outcome = Empty, otel.status_code = Empty);
        let answer = self.keys_of(caller, request).instrument(span.clone()).await;
        match &answer {
            Ok(_) => span.record("outcome", "ok"),
            Err(_) => span.record("outcome", "refused").record("otel.status_code", "error"),
        };
        answer
    }

    async fn keys_of(&self, caller: &Caller, request: GetAppKeyRequest) -> Result<AppKeyResponse, RpcError> {
        if request.api_version > 1 {
            return Err(RpcError::refused(format!("Unsupported API version: {}", request.api_version)));
        }
        let Some(attested) = &caller.attested else {
            return Err(RpcError::refused("No attestation provided"));
        };
        let not_allowed = |error| prefixed(NOT_ALLOWED, error);
        let app_id = guest::app_id(&attested.identity).map_err(not_allowed)?;
        let ticket = LaunchTicket::parse(&request.launch_ticket).map_err(RpcError::refused).map_err(not_allowed)?;
        let served = self.released(attested, ticket.as_ref(), &request).await;
        let outcome = served.as_ref().map_or_else(|_| "refused", |_| "released");
        info!(%app_id, outcome, mode = "L", "release");
        let Served { request, keys, .. } = served.map_err(not_allowed)?;
        let (generation, app_epoch) = (request.ask.request.generation, request.ask.request.app_epoch());
        let epochs = KeyEpochs { root: generation.0, app: app_epoch };
        let app_pk: [u8; 33] = public(&keys, KeyClass::K256)?.try_into().map_err(|_| internal("a public key of class k256"))?;
        let object = SignObject::AppKey { generation, app_id, app_epoch, app_pk };
        let k256_signature = match self.parts.signatures.sign(object, Some(request)).await {
            Ok(signed) => signed.bytes.0,
            // An instance of the app claimed another key, or two nodes lied. That must not keep a guest from its disk.
            Err(refusal) if refusal.code == RefusalCode::SignPinned => {
                warn!(%app_id, "another key of this app is signed: its guests get theirs without the identity's signature; see `dstack policy forget-keys`");
                Vec::new()
            }
            Err(refusal) if refusal.code == RefusalCode::StateFull => {
                warn!(%app_id, "the state is full: the guests of this app get their key without the identity's signature");
                Vec::new()
            }
            Err(refusal) => return Err(error_of(&refusal)),
        };
        let gateway_app_id = self.gateway_of(attested, ticket.as_ref(), app_id, epochs).await?;
        let env_keys = of_class(&keys, KeyClass::Env).and_then(|env_key| Some((env_key, env_key.sealed_env_key(&app_id)?)));
        if let Some((env_key, sealed_env_key)) = &env_keys {
            self.compare_with_published(EnvKeyId { generation, app_id, app_epoch }, env_key, sealed_env_key);
        }
        Ok(AppKeyResponse {
            ca_cert: self.root_ca_pem().await?,
            disk_crypt_key: secret(of_class(&keys, KeyClass::Disk)),
            env_crypt_key: secret(of_class(&keys, KeyClass::Env)),
            k256_key: secret(of_class(&keys, KeyClass::K256)),
            k256_signature,
            tproxy_app_id: gateway_app_id.clone(),
            gateway_app_id,
            os_image_hash: self.os_image_hash(&attested.identity),
            root_epoch: epochs.root,
            sealed_env_key: secret(env_keys.as_ref().map(|(_, sealed_env_key)| sealed_env_key)),
            app_epoch: epochs.app,
        })
    }

    /// The gateway that the authority names, where the app's policy asks it; else the configured one.
    async fn gateway_of(
        &self,
        attested: &Attested,
        ticket: Option<&LaunchTicket>,
        app_id: AppId,
        epochs: KeyEpochs,
    ) -> Result<String, RpcError> {
        match self.parts.holder.authority() {
            Some(authority) if read(&*self.parts.log, |state| state.asks_authority(&app_id)).map_err(|refusal| error_of(&refusal))? => {
                authority.gateway(&attested.identity, ticket, epochs).await.map_err(|refusal| error_of(&refusal))
            }
            _ => Ok(self.config.gateway_app_id.clone()),
        }
    }

    async fn released(&self, attested: &Attested, ticket: Option<&LaunchTicket>, request: &GetAppKeyRequest) -> Result<Served, RpcError> {
        // On Nitro nothing binds an instance id: there is none (threshold.md §2.2).
        let binds = attested.identity.platform().binds_events();
        let instance = if binds { attested.identity.instance_id().to_vec() } else { Vec::new() };
        let key_request = |class, ctx| KeyRequest::new(class, ctx).map_err(|error| RpcError::refused(error.to_string()));
        let mut key_requests =
            vec![key_request(KeyClass::Disk, instance)?, key_request(KeyClass::Env, vec![])?, key_request(KeyClass::K256, vec![])?];
        let (identity, PresentedEvidence { evidence, spki, signature }) = (&attested.identity, &attested.shown);
        let app_id = guest::app_id(identity)?;
        if identity.has_booted() && request.root_epoch.or(request.app_epoch).is_some() {
            // A guest agent wants only the signing key of older epochs, and has no way to say so.
            let policy = read(&*self.parts.log, |state| state.decoded_policy(&app_id)).map_err(|refusal| error_of(&refusal))?;
            let boot_only = policy.map(|policy| policy.boot_only).unwrap_or_default();
            key_requests.retain(|key_request| key_request.class == KeyClass::K256 || !boot_only.contains(&key_request.class));
        }
        let current = match request.root_epoch.zip(request.app_epoch) {
            // The authority may have approved a running guest for its own epochs only, so it is not asked about the current ones first.
            Some((_, app)) => read(&*self.parts.log, |state| KeyEpochs {
                root: state.generation_of(&app_id).0,
                app: if state.asks_authority(&app_id) { app } else { 0 },
            }),
            None => self.current_epochs(identity, app_id, ticket, &key_requests).await,
        };
        let epochs = epochs::select(request.root_epoch, request.app_epoch, current.map_err(|refusal| self.denied(identity, &refusal))?)?;
        let wanted =
            Wanted::Legacy { evidence: evidence.to_vec(), spki: spki.to_vec(), signature: Arc::clone(signature), ticket: ticket.cloned() };
        self.keys(identity, wanted, epochs, key_requests).await
    }

    /// Releases keys in legacy mode. The evidence and the guest's signature in `wanted` were verified here.
    pub(super) async fn keys(
        &self,
        identity: &VerifiedIdentity,
        wanted: Wanted,
        epochs: KeyEpochs,
        key_requests: Vec<KeyRequest>,
    ) -> Result<Served, RpcError> {
        let key_requests = key_requests.into_iter().map(|key_request| KeyRequest { app_epoch: epochs.app, ..key_request }).collect();
        let (app_id, generation) = (guest::app_id(identity)?, Generation(epochs.root));
        let served = async {
            if read(&*self.parts.log, |state| state.is_destroyed(generation))? {
                return Err(Refusal::new(
                    RefusalCode::GenerationRetired,
                    "a generation that serves",
                    format!("{generation}, which is destroyed"),
                ));
            }
            let served = self.combine.keys(wanted, generation, app_id, key_requests).await?;
            self.parts.coordinator.record_app_epoch(app_id, epochs.app).await.map(|()| served)
        };
        let served = served.await;
        served.inspect(|_| self.parts.activity.note(Some(identity), None)).map_err(|refusal| self.denied(identity, &refusal))
    }

    /// Notes a refusal, and gives it upstream's text if it is one of the policy.
    pub(super) fn denied(&self, identity: &VerifiedIdentity, refusal: &Refusal) -> RpcError {
        self.parts.activity.note(Some(identity), Some(refusal));
        match refusal.code {
            // A failure that a retry or another node may overcome must not read as a refusal of the app.
            code if code.retryable() || code == RefusalCode::Fork => error_of(refusal),
            // The authority's own reason, as upstream passes it on.
            RefusalCode::AuthorityDenied => {
                crate::metrics::refused(refusal.code);
                RpcError::refused(format!("{DENIED}: {}", refusal.got))
            }
            _ => prefixed(DENIED, error_of(refusal)),
        }
    }
}

fn internal(what: &str) -> RpcError {
    RpcError::Refused { status: 500, reason: format!("the release gave not {what}") }
}

fn of_class(keys: &[ServedKey], class: KeyClass) -> Option<&ServedKey> {
    keys.iter().find(|key| key.class == class)
}

fn public(keys: &[ServedKey], class: KeyClass) -> Result<Vec<u8>, RpcError> {
    of_class(keys, class).and_then(|key| key.public.clone()).ok_or_else(|| internal("a public key"))
}

/// A copy for the answer, which wipes it when it is dropped. It is empty for a key that was not requested.
fn secret(key: Option<&ServedKey>) -> Vec<u8> {
    key.map(|key| key.bytes.expose(|bytes| bytes.to_vec())).unwrap_or_default()
}
