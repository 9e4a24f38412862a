//! Authorization requests to the webhook, with leases on approvals.
//!
//! Never: approves a guest without a valid lease while the authority is unreachable.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_protocol::UnixMillis;
use dstack_secret::SecretBytes;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use crate::BootInfo;
use crate::error::{AuthorityError, printable};
use crate::http::Http;
use crate::leases::Leases;

/// Longest lease, and therefore the longest time until a withdrawn approval stops counting.
pub const LEASE_MAX: Duration = Duration::from_secs(300);
/// Limit on concurrent requests.
const REQUESTS_MAX: usize = 64;
/// Longest gateway id and reason that are passed on, characters.
const TEXT_CHARS_MAX: usize = 256;

/// Connection settings of an authority.
pub struct Settings {
    /// Base address; `bootAuth/app` is appended.
    pub url: String,
    /// Time limit of one request.
    pub timeout: Duration,
    /// Time for which an approval is cached, at most [`LEASE_MAX`]. With zero, every check is a request, as upstream.
    pub lease: Duration,
    /// Sent as `Authorization: Bearer`.
    pub token: Option<SecretBytes>,
    /// Roots for the authority's TLS certificate, in DER. If empty, the Web PKI is used.
    pub roots: Vec<Vec<u8>>,
    /// Allows plain HTTP to other machines. Anyone on the path can then forge approvals, so use it only within one VM's or pod's network.
    pub plain_http: bool,
}

/// Kind of machine to be authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// An app's guest: `bootAuth/app`.
    App,
    /// A KMS node: `bootAuth/kms`.
    Kms,
}

impl Subject {
    const fn path(self) -> &'static str {
        match self {
            Self::App => "bootAuth/app",
            Self::Kms => "bootAuth/kms",
        }
    }
}

/// An approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allowed {
    /// The gateway that the guest may register with; may be empty, or `any`.
    pub gateway_app_id: String,
    /// End of the lease.
    pub until: UnixMillis,
}

/// The authority's description of itself.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct About {
    /// `ok` if it is healthy.
    pub status: String,
    /// Address of the KMS contract.
    pub kms_contract_addr: String,
    /// Gateway of the deployment.
    pub gateway_app_id: String,
    pub chain_id: u64,
    /// Implementation contract of apps.
    pub app_implementation: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Answer {
    is_allowed: bool,
    gateway_app_id: String,
    reason: String,
}

/// Client of an authority. Its requests block.
pub struct Authority {
    http: Http,
    lease: Duration,
    leases: Mutex<Leases>,
    waiting: AtomicUsize,
}

impl Authority {
    /// Validates the settings without sending a request.
    ///
    /// # Errors
    /// [`AuthorityError::Address`].
    pub fn new(settings: Settings) -> Result<Self, AuthorityError> {
        let http = Http::new(&settings.url, settings.timeout, settings.token, &settings.roots, settings.plain_http)?;
        Ok(Self { http, lease: settings.lease.min(LEASE_MAX), leases: Mutex::default(), waiting: AtomicUsize::new(0) })
    }

    /// Authorizes `info` by a valid lease, or else by a request. Every error is a refusal.
    pub fn ask(&self, subject: Subject, info: &BootInfo, now: UnixMillis) -> Result<Allowed, AuthorityError> {
        match self.leased(subject, info, now) {
            Some(allowed) => Ok(allowed),
            None => self.ask_now(subject, info, now),
        }
    }

    /// The approval of a valid lease, if there is one. Does not block.
    #[must_use]
    pub fn leased(&self, subject: Subject, info: &BootInfo, now: UnixMillis) -> Option<Allowed> {
        let found = |info: &BootInfo| self.leases().get(&request_digest(subject, &body(info)), now, self.lease_ms());
        found(info).or_else(|| info.by_older_device_id().as_ref().and_then(found))
    }

    #[must_use]
    pub fn lease_ms(&self) -> u64 {
        u64::try_from(self.lease.as_millis()).unwrap_or(u64::MAX)
    }

    /// Sends a request regardless of any lease, and renews or ends the lease. A denied enclave is retried under the device id that older
    /// KMS versions reported for all enclaves, so that existing registrations stay valid.
    ///
    /// # Errors
    /// As [`Authority::ask`]. Only a denial ends a valid lease.
    pub fn ask_now(&self, subject: Subject, info: &BootInfo, now: UnixMillis) -> Result<Allowed, AuthorityError> {
        match (self.ask_once(subject, info, now), info.by_older_device_id()) {
            (Err(AuthorityError::Denied { reason }), Some(older)) => match self.ask_once(subject, &older, now) {
                // The reason given for the current device id is the more useful one.
                Err(AuthorityError::Denied { .. }) => Err(AuthorityError::Denied { reason }),
                other => other,
            },
            (answer, _) => answer,
        }
    }

    fn ask_once(&self, subject: Subject, info: &BootInfo, now: UnixMillis) -> Result<Allowed, AuthorityError> {
        let body = body(info);
        let (request_digest, lease_ms) = (request_digest(subject, &body), self.lease_ms());
        let _slot = RequestSlot::take(&self.waiting)?;
        let answer = self.http.post(subject.path(), &body)?;
        let answer: Answer = serde_json::from_slice(&answer)
            .map_err(|_| AuthorityError::Answer { expected: "JSON with isAllowed (bool), gatewayAppId and reason (strings)" })?;
        if !answer.is_allowed {
            self.leases().end(&request_digest);
            return Err(AuthorityError::Denied { reason: printable(&answer.reason, TEXT_CHARS_MAX) });
        }
        if answer.gateway_app_id.chars().count() > TEXT_CHARS_MAX || answer.gateway_app_id.chars().any(char::is_control) {
            return Err(AuthorityError::Answer { expected: "a gatewayAppId of at most 256 printable characters" });
        }
        // The lease starts at the time of the request, so a slow response does not extend it.
        let allowed = Allowed { gateway_app_id: answer.gateway_app_id, until: now.plus_ms(lease_ms) };
        if lease_ms > 0 {
            self.leases().put(request_digest, allowed.clone());
        }
        Ok(allowed)
    }

    /// Fetches the authority's description, for `GetMeta`.
    pub fn about(&self) -> Result<About, AuthorityError> {
        let _slot = RequestSlot::take(&self.waiting)?;
        let expected = "JSON with status, kmsContractAddr, gatewayAppId, appImplementation (strings) and chainId (number)";
        serde_json::from_slice(&self.http.get()?).map_err(|_| AuthorityError::Answer { expected })
    }

    fn leases(&self) -> MutexGuard<'_, Leases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn body(info: &BootInfo) -> Vec<u8> {
    serde_json::to_vec(info).expect("a structure of texts is JSON")
}

fn request_digest(subject: Subject, body: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(subject.path()).chain_update([0]).chain_update(body).finalize().into()
}

/// One of the [`REQUESTS_MAX`] concurrent requests, released on drop.
struct RequestSlot<'a>(&'a AtomicUsize);

impl<'a> RequestSlot<'a> {
    fn take(waiting: &'a AtomicUsize) -> Result<Self, AuthorityError> {
        // The guard is created first, so that its drop undoes the increment even when the limit is exceeded.
        let place = Self(waiting);
        match waiting.fetch_add(1, Ordering::AcqRel) < REQUESTS_MAX {
            true => Ok(place),
            false => Err(AuthorityError::Busy { limit: REQUESTS_MAX }),
        }
    }
}

impl Drop for RequestSlot<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
