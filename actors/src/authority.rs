//! Queries to this node's own webhook authority.
//!
//! An approval is valid for its lease. A request in the last quarter of the lease renews it in the background, so an active guest never
//! waits for the network. A denial ends the lease at once. Concurrent requests about one guest share one query and its result, including an
//! error.
//!
//! Owns: the query threads, lease renewal, the health record.
//! Never: accepts the answer of another node's authority, allows a guest without an answer.
//! Source: ADR 0024; dstack/kms-api.md §4, §9.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_attest::VerifiedIdentity;
use dstack_authority::{About, Allowed, Authority, AuthorityError, BootInfo, Subject};
use dstack_policy::{Facts, Permit, uses_boot_measurements};
use dstack_protocol::release::ReleaseRequest;
use dstack_protocol::{Refusal, RefusalCode, UnixMillis};
use dstack_runtime::blocking;
use tokio::sync::watch;
use tracing::warn;

use crate::metrics;
use crate::ports::Now;

/// How long the authority's self-description is cached.
const ABOUT_KEPT_MS: u64 = 30_000;
/// Limit on concurrent queries. A guest has one query, however many requests wait for it.
const QUERIES_MAX: usize = 1024;
/// Interval of health checks while there are no queries.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The recent availability of an authority.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    /// The time of its last well-formed answer, which may be a denial.
    pub answered: Option<UnixMillis>,
    /// Time and cause of the last failure. The next answer clears it.
    pub failed: Option<(UnixMillis, String)>,
}

/// The operator's map from a hash of boot registers, as policies list it, to the OS image hash that authorities use. It serves guests whose
/// evidence proves no image hash: those on TDX, including Google Cloud.
pub type OsImages = BTreeMap<[u8; 32], [u8; 32]>;

/// Handle to this node's authority. Cheap to clone.
#[derive(Clone)]
pub struct OwnAuthority(Arc<Inner>);

struct Inner {
    authority: Authority,
    images: OsImages,
    now: Now,
    asking: Mutex<HashMap<BootInfo, PendingAnswer>>,
    health: Mutex<Health>,
    about: Mutex<Option<(UnixMillis, About)>>,
}

/// The result of a query; `None` while it is in flight.
type PendingAnswer = watch::Receiver<Option<Result<Allowed, Refusal>>>;

/// Removes a query from those in flight on drop, even if its thread panics.
struct InFlightGuard {
    authority: OwnAuthority,
    info: BootInfo,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        lock(&self.authority.0.asking).remove(&self.info);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Clone)]
struct Query {
    info: BootInfo,
    evidence_hash: [u8; 32],
    at_boot: bool,
}

impl Query {
    /// Returns `None` if the authority's protocol cannot describe this guest.
    fn of(request: &ReleaseRequest, identity: &VerifiedIdentity, image: Option<[u8; 32]>) -> Option<Self> {
        let at_boot = uses_boot_measurements(request);
        let info = if at_boot { BootInfo::at_boot(identity, image) } else { BootInfo::of(identity, image) }?;
        Some(Self { info, evidence_hash: request.evidence_hash, at_boot })
    }

    fn permit(&self) -> Permit {
        Permit::of_authority(self.evidence_hash, self.at_boot, !self.info.os_image_hash.is_empty())
    }
}

fn unsupported_guest() -> Refusal {
    Refusal::new(RefusalCode::AuthorityDenied, "a platform and an app id that dstack's authorities know", "a guest without")
}

impl OwnAuthority {
    #[must_use]
    pub fn new(authority: Authority, images: OsImages, now: Now) -> Self {
        let (asking, health, about) = (Mutex::default(), Mutex::default(), Mutex::default());
        Self(Arc::new(Inner { authority, images, now, asking, health, about }))
    }

    /// The guest's OS image: the one that its evidence proves, or else the one that the operator configured for its boot registers. Claims
    /// of the guest or of its host's TPM are ignored.
    #[must_use]
    pub fn os_image_hash(&self, identity: &VerifiedIdentity) -> Option<[u8; 32]> {
        identity.os_image_hash().or_else(|| self.0.images.get(&Facts::from(identity).os_image()).copied())
    }

    /// The permit of an unexpired lease. Does not wait.
    #[must_use]
    pub fn leased(&self, request: &ReleaseRequest, identity: &VerifiedIdentity) -> Option<Permit> {
        let query = Query::of(request, identity, self.os_image_hash(identity))?;
        let now = (self.0.now)();
        let allowed = self.0.authority.leased(Subject::App, &query.info, now)?;
        metrics::authority("lease");
        if allowed.until.since(now) < self.0.authority.lease_ms() / 4 {
            // Renew in the background; this request does not wait.
            let _renewed = self.query(query.info.clone(), Authority::ask_now);
        }
        Some(query.permit())
    }

    /// Obtains a permit from the authority.
    ///
    /// # Errors
    /// [`RefusalCode::AuthorityDenied`], [`RefusalCode::AuthorityUnavailable`].
    pub async fn permit(&self, request: &ReleaseRequest, identity: &VerifiedIdentity) -> Result<Permit, Refusal> {
        let query = Query::of(request, identity, self.os_image_hash(identity)).ok_or_else(unsupported_guest)?;
        self.ask(query.info.clone()).await?;
        Ok(query.permit())
    }

    /// The gateway that the authority names for a guest that it allows.
    ///
    /// # Errors
    /// As [`OwnAuthority::permit`].
    pub async fn gateway(&self, identity: &VerifiedIdentity) -> Result<String, Refusal> {
        let info = BootInfo::of(identity, self.os_image_hash(identity)).ok_or_else(unsupported_guest)?;
        if let Some(allowed) = self.0.authority.leased(Subject::App, &info, (self.0.now)()) {
            return Ok(allowed.gateway_app_id);
        }
        self.ask(info).await.map(|allowed| allowed.gateway_app_id)
    }

    /// The authority's self-description, at most 30 s old.
    ///
    /// # Errors
    /// [`RefusalCode::AuthorityUnavailable`].
    pub async fn about(&self) -> Result<About, Refusal> {
        let now = (self.0.now)();
        let kept = lock(&self.0.about).clone().filter(|(at, _)| *at <= now && now.since(*at) < ABOUT_KEPT_MS);
        if let Some((_, about)) = kept {
            return Ok(about);
        }
        let this = self.clone();
        let asked = blocking::spawn(move || this.0.authority.about()).await.map_err(|error| internal(&error))?;
        self.note(&asked);
        let about = asked.map_err(refusal_of)?;
        *lock(&self.0.about) = Some((now, about.clone()));
        Ok(about)
    }

    #[must_use]
    pub fn health(&self) -> Health {
        lock(&self.0.health).clone()
    }

    /// Checks the authority periodically, so that an operator learns of an outage before a guest does. Runs for the life of the node.
    pub async fn watch(self) {
        loop {
            let was = self.health().failed.is_some();
            if let Err(refusal) = self.about().await
                && !was
            {
                warn!(code = %refusal.code, got = refusal.got, "the authority does not answer: what asks it is refused once its leases end");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn ask(&self, info: BootInfo) -> Result<Allowed, Refusal> {
        let mut asking = self.query(info, Authority::ask)?;
        let answer = asking.wait_for(Option::is_some).await.map_err(|_| internal(&"its thread ended"))?;
        answer.clone().unwrap_or_else(|| Err(internal(&"no answer")))
    }

    /// Joins the query in flight for a guest, or starts one on its own thread. The query continues if its caller stops waiting.
    fn query(
        &self,
        info: BootInfo,
        ask: fn(&Authority, Subject, &BootInfo, UnixMillis) -> Result<Allowed, AuthorityError>,
    ) -> Result<PendingAnswer, Refusal> {
        let mut all = lock(&self.0.asking);
        if let Some(asking) = all.get(&info) {
            metrics::authority("shared");
            return Ok(asking.clone());
        }
        if all.len() >= QUERIES_MAX {
            let expected = format!("questions about at most {QUERIES_MAX} guests at once");
            return Err(Refusal::new(RefusalCode::AuthorityUnavailable, expected, "more").retry_after(1000));
        }
        let (answer, asking) = watch::channel(None);
        all.insert(info.clone(), asking.clone());
        drop(all);
        let guard = InFlightGuard { authority: self.clone(), info };
        blocking::spawn(move || {
            let this = &guard.authority;
            let asked = ask(&this.0.authority, Subject::App, &guard.info, (this.0.now)());
            this.count(&asked);
            // Later requests start a new query or find the lease.
            drop(guard);
            answer.send_replace(Some(asked.map_err(refusal_of)));
        });
        Ok(asking)
    }

    fn count(&self, asked: &Result<Allowed, AuthorityError>) {
        metrics::authority(match asked {
            Ok(_) => "yes",
            Err(AuthorityError::Denied { .. }) => "no",
            Err(_) => "error",
        });
        self.note(asked);
    }

    fn note<T>(&self, asked: &Result<T, AuthorityError>) {
        let (mut health, now) = (lock(&self.0.health), (self.0.now)());
        match asked {
            Ok(_) | Err(AuthorityError::Denied { .. }) => *health = Health { answered: Some(now), failed: None },
            // A local limit was reached; the authority is not at fault.
            Err(AuthorityError::Busy { .. }) => {}
            Err(error) => health.failed = Some((now, error.to_string())),
        }
    }
}

fn internal(error: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(RefusalCode::Internal, "a question to the authority", error.to_string())
}

fn refusal_of(error: AuthorityError) -> Refusal {
    match error {
        AuthorityError::Denied { reason } => Refusal::new(RefusalCode::AuthorityDenied, "isAllowed", reason),
        other => Refusal::new(RefusalCode::AuthorityUnavailable, "an answer of this node's authority", other.to_string()).retry_after(1000),
    }
}
