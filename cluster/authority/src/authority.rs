//! Authorization requests to the webhook or the contract, with leases on approvals.
//!
//! Owns: the choice between the API of dstack 0.6.4 and the older one.
//! Never: approves a guest without a valid lease while the authority is unreachable; falls back on another failure than status 404.
//! Source: dstack/0.6.7.md §9; ADR 0048.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_protocol::authorization::KeyEpochs;
use dstack_protocol::{AppId, Platform, UnixMillis};
use dstack_secret::SecretBytes;
use serde::Serialize;

use crate::answer::{self, About, Allowed, FOR_TICKETS, UNKNOWN_APP, Verdict};
use crate::boot_info::BootInfo;
use crate::chain::{ChainReader, Peer};
use crate::error::AuthorityError;
use crate::http::Http;
use crate::leases::Leases;
use crate::query::{Api, ChainView, Operation, Query};
use crate::snp_tcb;

/// Longest lease, and therefore the longest time until a withdrawn approval stops counting.
pub const LEASE_MAX: Duration = Duration::from_secs(300);
/// Limit on concurrent lookups. The caller limits authorization requests, because it knows who causes them.
const LOOKUPS_MAX: usize = 64;
/// The app id of a node whose evidence has none.
const NO_APP: AppId = AppId([0; 20]);

/// Connection settings of an authority.
pub struct Settings {
    /// Base address of the webhook, if there is one; paths such as `authorizeApp` are appended.
    pub url: Option<String>,
    pub api: Api,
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

/// Client of an authority. Its requests block.
pub struct Authority {
    webhook: Option<Http>,
    chain: Option<Arc<dyn ChainReader>>,
    api: Api,
    authorize: NewerRoute,
    app_epoch: NewerRoute,
    snp_minimums: NewerRoute,
    lease: Duration,
    leases: Mutex<Leases>,
    /// Anonymous callers cause lookups, which therefore take no slots from guests.
    lookups: AtomicUsize,
    /// Lookups for other nodes, on which the first boot of an app in a new epoch depends.
    confirmations: AtomicUsize,
}

impl Authority {
    /// Validates the settings without sending a request.
    ///
    /// # Errors
    /// [`AuthorityError::Address`].
    pub fn new(settings: Settings) -> Result<Self, AuthorityError> {
        let api = settings.api;
        let route = |needed| NewerRoute { needed, is_required: AtomicBool::new(api == Api::Authorize) };
        Ok(Self {
            webhook: settings
                .url
                .map(|url| Http::new(&url, settings.timeout, settings.token, &settings.roots, settings.plain_http))
                .transpose()?,
            chain: None,
            api,
            authorize: route("authorizeApp of dstack 0.6.4 or later"),
            app_epoch: route("app/<app id> of dstack 0.6.4 or later"),
            snp_minimums: route("sevSnpTcbRequirements of dstack 0.6.6 or later"),
            lease: settings.lease.min(LEASE_MAX),
            leases: Mutex::default(),
            lookups: AtomicUsize::new(0),
            confirmations: AtomicUsize::new(0),
        })
    }

    /// Adds the providers through which queries with a view are answered.
    #[must_use]
    pub fn with_chain(self, chain: Arc<dyn ChainReader>) -> Self {
        Self { chain: Some(chain), ..self }
    }

    #[must_use]
    pub fn chain(&self) -> Option<&Arc<dyn ChainReader>> {
        self.chain.as_ref()
    }

    fn providers(&self) -> Result<&dyn ChainReader, AuthorityError> {
        self.chain.as_deref().ok_or(AuthorityError::Unset)
    }

    fn webhook(&self) -> Result<&Http, AuthorityError> {
        self.webhook.as_ref().ok_or(AuthorityError::Unset)
    }

    /// The approval of a valid lease, if there is one. Does not block.
    #[must_use]
    pub fn leased(&self, query: &Query, now: UnixMillis) -> Option<Allowed> {
        let lease = |query: &Query| self.leases().get(&query.digest(), now, self.lease_ms());
        lease(&query.clone().for_epochs(None)).filter(|allowed| query.is_about(allowed.current)).or_else(|| lease(query))
    }

    #[must_use]
    pub fn lease_ms(&self) -> u64 {
        u64::try_from(self.lease.as_millis()).unwrap_or(u64::MAX)
    }

    /// Sends a request regardless of any lease, and renews or ends the lease. It first asks for the current epochs, as upstream does for a
    /// guest that boots, and names the query's epochs only if they are earlier ones.
    ///
    /// # Errors
    /// Every error is a refusal. It ends a valid lease unless it [is temporary](AuthorityError::is_temporary).
    pub fn ask(&self, query: &Query, now: UnixMillis) -> Result<Allowed, AuthorityError> {
        self.ask_with(query, now, None)
    }

    /// As [`Self::ask`]. Proofs of the chain's state that are missing are first sought at `peer`.
    ///
    /// # Errors
    /// The same.
    pub fn ask_with(&self, query: &Query, now: UnixMillis, peer: Option<Peer<'_>>) -> Result<Allowed, AuthorityError> {
        let (current, answer) = self.ask_once(&query.clone().for_epochs(None), now, peer);
        let Some(wanted) = query.epochs() else { return answer };
        let answer = match current {
            Some(current) if wanted.root > current.root => Err(AuthorityError::Epoch { kind: "root", current: current.root }),
            Some(current) if wanted.app > current.app => Err(AuthorityError::Epoch { kind: "app", current: current.app }),
            Some(current) if wanted != current => return self.ask_once(query, now, peer).1,
            None if wanted.app > 0 => answer.and(Err(AuthorityError::Epoch { kind: "app", current: 0 })),
            Some(_) | None => answer,
        };
        if answer.as_ref().is_err_and(|error| !error.is_temporary()) {
            self.leases().end(&query.digest());
        }
        answer
    }

    /// Returns the current epochs too, which a denial also names. A denied enclave is retried under the device id that older KMS versions
    /// reported for all enclaves, so that existing registrations stay valid.
    fn ask_once(&self, query: &Query, now: UnixMillis, peer: Option<Peer<'_>>) -> (Option<KeyEpochs>, Result<Allowed, AuthorityError>) {
        let serial = self.leases().next_serial();
        let decide = |query| self.decide(query, peer).unwrap_or_else(|error| (None, Err(error)));
        let (current, gateway) = match (decide(query.clone()), query.by_older_device_id()) {
            (denied @ (_, Err(AuthorityError::Denied { .. })), Some(older)) => match decide(older) {
                // The reason given for the current device id is the more useful one.
                (_, Err(AuthorityError::Denied { .. })) => denied,
                other => other,
            },
            (verdict, _) => verdict,
        };
        // The lease starts at the time of the request, so a slow response does not extend it.
        let allowed = gateway.map(|gateway_app_id| Allowed { gateway_app_id, current, until: now.plus_ms(self.lease_ms()) });
        match &allowed {
            Ok(allowed) => self.leases().put(query.digest(), allowed.clone(), serial),
            Err(error) if error.is_temporary() => {}
            Err(_) => self.leases().end(&query.digest()),
        }
        (current, allowed)
    }

    fn decide(&self, mut query: Query, peer: Option<Peer<'_>>) -> Result<Verdict, AuthorityError> {
        if let Some(view) = &query.view {
            return self.providers()?.decide(view, &query, self.api, peer);
        }
        if Some(query.info.tee_variant) == Platform::SevSnp.tee_variant()
            && let Some(minimums) = self.snp_minimums.found(self.webhook()?.get_at("sevSnpTcbRequirements"))?
        {
            query.info.tcb_status = snp_tcb::status(&minimums, query.info.snp_tcb)?.name();
        }
        // To `dstack-auth`, a KMS is whoever has the address of the KMS contract as its app id. It judges the node by its measurement.
        if query.operation == Operation::KmsServe && query.info.app_id == hex::encode(NO_APP.0) && self.api != Api::BootAuth {
            query.info.app_id = hex::encode(self.kms_app_id()?.0);
        }
        let (path, older_path) = query.operation.paths();
        if self.api != Api::BootAuth
            && let Some(body) = self.authorize.found(self.webhook()?.post(path, &json(&query)))?
        {
            return answer::of_authorize(&body, &query);
        }
        if query.launch_ticket_hash.is_some() {
            return Err(AuthorityError::Version { needed: FOR_TICKETS, got: format!("{older_path}, which would ignore the ticket") });
        }
        Ok((None, answer::of_boot_auth(&self.webhook()?.post(older_path, &json(&query.info))?)))
    }

    /// The address of the KMS contract that the webhook names, or zeros if it names none.
    fn kms_app_id(&self) -> Result<AppId, AuthorityError> {
        let address = match self.describe_webhook() {
            Ok(about) => about.kms_contract_addr.trim().to_ascii_lowercase(),
            // A webhook can decide without describing itself.
            Err(AuthorityError::Status { status: 400..=499 } | AuthorityError::Answer { .. }) => return Ok(NO_APP),
            Err(error) => return Err(error),
        };
        Ok(hex::FromHex::from_hex(address.trim_start_matches("0x")).map_or(NO_APP, AppId))
    }

    /// Fetches the authority's description, for `GetMeta`.
    pub fn about(&self, view: Option<&ChainView>) -> Result<About, AuthorityError> {
        let _slot = RequestSlot::take(&self.lookups)?;
        match view {
            Some(view) => self.providers()?.about(view),
            None => self.describe_webhook(),
        }
    }

    fn describe_webhook(&self) -> Result<About, AuthorityError> {
        let expected = "JSON with status, kmsContractAddr, gatewayAppId, appImplementation (strings) and chainId (number)";
        answer::parse(&self.webhook()?.get()?, expected)
    }

    /// Checks that the authority could approve some guest of the cluster with these roots.
    ///
    /// # Errors
    /// The error that every request would get, whatever its app.
    pub fn check(&self, view: Option<&ChainView>, root_hashes: &[[u8; 32]]) -> Result<(), AuthorityError> {
        if self.root_epoch(&self.about(view)?, root_hashes)?.is_some() || self.api == Api::BootAuth {
            return Ok(());
        }

        // The description of an older authority has no root epoch, and neither has that of a newer webhook before one is registered.
        let query = Query::new(BootInfo::placeholder(&NO_APP), Operation::AppGetKey, None, root_hashes.iter().copied());
        let verdict = match view {
            Some(view) => self.providers()?.decide(view, &query, self.api, None).map(drop),
            None => self.authorize_placeholder(&query).map(drop),
        };
        match verdict {
            Err(error @ (AuthorityError::Root { .. } | AuthorityError::Version { .. })) => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// The webhook's verdict, or `None` if it predates `authorizeApp`. Such an answer never becomes a lease.
    fn authorize_placeholder(&self, query: &Query) -> Result<Option<Verdict>, AuthorityError> {
        let found = self.authorize.found(self.webhook()?.post(query.operation.paths().0, &json(query)))?;
        found.map(|body| answer::of_authorize(&body, query)).transpose()
    }

    /// The root epoch that `about` names, if any, once its chain hash is among `root_hashes`. Does not block.
    pub fn root_epoch(&self, about: &About, root_hashes: &[[u8; 32]]) -> Result<Option<u32>, AuthorityError> {
        let Some(registered) = about.root_epoch_hash.filter(|_| self.api != Api::BootAuth) else { return Ok(None) };
        let root_epoch = about.root_epoch.unwrap_or(0);
        registered.check(root_epoch, root_hashes).map(|()| Some(root_epoch))
    }

    /// The app's current epoch. The answer is not cached, because an owner encrypts new secrets right after a rotation.
    pub fn app_epoch(&self, app_id: &AppId, view: Option<&ChainView>) -> Result<u32, AuthorityError> {
        self.app_epoch_within(&self.lookups, app_id, view)
    }

    /// As [`Self::app_epoch`], with slots that anonymous callers cannot occupy.
    ///
    /// # Errors
    /// The same.
    pub fn app_epoch_for_node(&self, app_id: &AppId, view: Option<&ChainView>) -> Result<u32, AuthorityError> {
        self.app_epoch_within(&self.confirmations, app_id, view)
    }

    fn app_epoch_within(&self, slots: &AtomicUsize, app_id: &AppId, view: Option<&ChainView>) -> Result<u32, AuthorityError> {
        let _slot = RequestSlot::take(slots)?;
        if let Some(view) = view {
            return self.providers()?.app_epoch(view, app_id);
        }
        let unknown = || AuthorityError::Denied { reason: format!("{UNKNOWN_APP}: the authority has no epoch for {app_id}") };
        match self.app_epoch.found(self.webhook()?.get_at(&format!("app/0x{}", hex::encode(app_id.0)))) {
            Ok(found) => found.map_or(Ok(0), |body| answer::of_app(&body)),
            // The route exists, so this 404 is the answer of `dstack-auth` for an app that it does not know.
            Err(AuthorityError::Version { .. }) => Err(unknown()),
            // `auth-eth` has one answer for such an app and for its own outage.
            Err(AuthorityError::Status { status: 503 }) if self.denies_knowing(app_id) => Err(unknown()),
            Err(error) => Err(error),
        }
    }

    /// Whether the webhook answers a request about this app, and denies it because the app is not registered.
    fn denies_knowing(&self, app_id: &AppId) -> bool {
        let query = Query::new(BootInfo::placeholder(app_id), Operation::AppGetKey, None, []);
        let verdict = self.authorize_placeholder(&query);
        matches!(verdict, Ok(Some((_, Err(AuthorityError::Denied { reason })))) if reason.eq_ignore_ascii_case(UNKNOWN_APP))
    }

    fn leases(&self) -> MutexGuard<'_, Leases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("a structure of texts is JSON")
}

/// A route that older authorities lack. It is required from its first answer on, so that a stray 404 cannot turn its checks off.
struct NewerRoute {
    needed: &'static str,
    is_required: AtomicBool,
}

impl NewerRoute {
    /// The body of the response, or `None` if the authority may be taken for an older one.
    fn found(&self, response: Result<Vec<u8>, AuthorityError>) -> Result<Option<Vec<u8>>, AuthorityError> {
        match response {
            Ok(body) => {
                self.is_required.store(true, Ordering::Release);
                Ok(Some(body))
            }
            Err(AuthorityError::Status { status: 404 }) if self.is_required.load(Ordering::Acquire) => {
                Err(AuthorityError::Version { needed: self.needed, got: "status 404".to_owned() })
            }
            Err(AuthorityError::Status { status: 404 }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// One of the [`LOOKUPS_MAX`] concurrent requests, released on drop.
struct RequestSlot<'a>(&'a AtomicUsize);

impl<'a> RequestSlot<'a> {
    fn take(waiting: &'a AtomicUsize) -> Result<Self, AuthorityError> {
        // The guard is created first, so that its drop undoes the increment even when the limit is exceeded.
        let place = Self(waiting);
        match waiting.fetch_add(1, Ordering::AcqRel) < LOOKUPS_MAX {
            true => Ok(place),
            false => Err(AuthorityError::Busy { limit: LOOKUPS_MAX }),
        }
    }
}

impl Drop for RequestSlot<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}
