//! Key requests of the last hour, by app and outcome, for anybody who can connect.
//!
//! Owns: to whom a request is attributed. Never: decides anything; the numbers are this node's own report. Source: ADR 0053.

mod details;
mod tables;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use dstack_actors::ports::{Log, Now, read};
use dstack_attest::VerifiedIdentity;
use dstack_policy::Facts;
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::{AppId, Refusal, Wire as _};
use dstack_ratls::{PeerCertificate, PeerVerifier, PeerVerifyError};

use crate::adapters::trust::refusal_of;
use tables::{Caller, Tables};

/// The document is cached for this long.
const DOCUMENT_KEPT: Duration = Duration::from_secs(1);

pub(crate) struct Activity {
    log: Arc<dyn Log>,
    now: Now,
    tables: Mutex<Tables>,
    /// The cached document, and when it was made.
    document: Arc<tokio::sync::Mutex<Option<(Instant, Bytes)>>>,
}

impl Activity {
    pub(crate) fn new(log: Arc<dyn Log>, now: Now) -> Arc<Self> {
        Arc::new(Self { log, now, tables: Mutex::default(), document: Arc::default() })
    }

    /// Counts one answer. `identity` is that of verified evidence whose key the caller has proved to hold; no `refusal` means a release.
    pub(crate) fn note(&self, identity: Option<&VerifiedIdentity>, refusal: Option<&Refusal>) {
        let caller = identity.map_or(Caller::Stranger, |identity| match identity.app_id() {
            Some(app_id) if refusal.is_none() || self.runs_listed_code(identity, app_id) => Caller::App(app_id),
            claims => Caller::Machine { device_id: identity.device_id(), claims },
        });
        let shown = refusal.map(details::public);
        self.tables().note((self.now)(), caller, shown);
    }

    /// The answer of `PATH_ACTIVITY`. One is made at a time, from a copy, so that readers delay no release.
    pub(crate) async fn document(&self) -> Bytes {
        let mut kept = Arc::clone(&self.document).lock_owned().await;
        if let Some((_, bytes)) = kept.as_ref().filter(|(made, _)| made.elapsed() < DOCUMENT_KEPT) {
            return bytes.clone();
        }
        let (tables, now) = (self.tables().clone(), (self.now)());
        // The thread holds the lock and stores the result, so callers who hang up cause no further work.
        let made = tokio::task::spawn_blocking(move || {
            let bytes = Bytes::from(tables.json(now).to_string());
            *kept = Some((Instant::now(), bytes.clone()));
            bytes
        });
        made.await.unwrap_or_default()
    }

    /// Whether the app's policy lists the guest's platform, compose hash and OS image. Anybody with a TEE can boot a guest under any app
    /// id, so evidence proves the id only then.
    fn runs_listed_code(&self, identity: &VerifiedIdentity, app_id: AppId) -> bool {
        let policy = read(&*self.log, |state| AppPolicy::decode(&state.policies.get(&state.apps.get(&app_id)?.policy_hash)?.0).ok());
        policy.ok().flatten().is_some_and(|policy| {
            let facts = Facts::from(identity);
            policy.platforms.contains(&facts.platform)
                && facts.compose_hash.is_some_and(|hash| policy.compose_hashes.contains(&hash))
                && policy.vouches_for_os()
                && facts.runs_os_of(&policy)
        })
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The verifier of guests' certificates, which also counts those that are refused in the TLS handshake.
pub(crate) struct CountingVerifier {
    pub(crate) verifier: Arc<dyn PeerVerifier>,
    pub(crate) activity: Arc<Activity>,
}

impl PeerVerifier for CountingVerifier {
    fn verify_peer(&self, certificate: &PeerCertificate<'_>) -> Result<Arc<VerifiedIdentity>, PeerVerifyError> {
        self.verifier.verify_peer(certificate)
    }

    fn refused(&self, error: &PeerVerifyError) {
        // Anybody can show a guest's certificate: the proof of its key comes later in the handshake.
        self.activity.note(None, Some(&details::of_handshake(error).unwrap_or_else(|| refusal_of(error.clone()))));
    }
}
