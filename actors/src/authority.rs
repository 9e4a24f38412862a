//! Queries to this node's own authority: its webhook, or the contract that the operators have set.
//!
//! An approval is valid for its lease. A request in the last quarter of the lease renews it in the background, so an active guest never
//! waits for the network. A denial ends the lease at once. Concurrent requests with the same guest, operation and launch ticket share one
//! query and its result, including an error.
//!
//! A guest's approval counts only while the authority also approves this node.
//!
//! Owns: the query threads, lease renewal, the health record.
//! Never: accepts the answer of another node's authority, allows a guest without an answer, accepts a ticket's hash for the ticket.
//! Source: ADR 0024; ADR 0048; dstack/kms-api.md §4, §9.

mod slots;
mod survey;
mod views;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dstack_attest::VerifiedIdentity;
use dstack_authority::chain::{ChainView, Topic};
use dstack_authority::{About, Allowed, Authority, AuthorityError, BootInfo, Operation, Query};
use dstack_certificates::PublicKey;
use dstack_policy::{Facts, Permit, uses_boot_measurements};
use dstack_protocol::authorization::{KeyEpochs, LaunchTicket, root_chain_hashes};
use dstack_protocol::release::{Mode, ReleaseRequest};
use dstack_protocol::state::State;
use dstack_protocol::{AppId, Generation, Refusal, RefusalCode, UnixMillis};
use dstack_runtime::blocking;
use tokio::sync::watch;

pub use self::slots::Origin;
use self::slots::{Slot, Slots};
pub use self::views::{ViewParts, Views};
use crate::metrics;
use crate::ports::{Log, Now, read};

/// How long the authority's self-description is cached.
const ABOUT_KEPT_MS: u64 = 30_000;
/// How long this node's verified identity is reused. Its TCB status changes with the collateral.
const IDENTITY_KEPT_MS: u64 = 600_000;
/// How often a query follows a view that has changed during it.
const VIEWS_OF_A_QUERY_MAX: usize = 3;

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

/// Gives the chain hash of each of the cluster's root epochs, from 0 on.
pub type RootHash = Box<dyn Fn() -> Vec<[u8; 32]> + Send + Sync>;

/// Makes evidence of this node and verifies it. The call blocks.
pub type AttestNode = Arc<dyn Fn() -> Result<Arc<VerifiedIdentity>, Refusal> + Send + Sync>;

/// Handle to this node's authority. Cheap to clone.
#[derive(Clone)]
pub struct OwnAuthority(Arc<Inner>);

struct Inner {
    authority: Authority,
    views: Option<Arc<Views>>,
    images: OsImages,
    root_hash: RootHash,
    /// The lock lets one caller at a time use the device.
    attest_node: Option<tokio::sync::Mutex<AttestNode>>,
    node: Mutex<Option<(UnixMillis, BootInfo)>>,
    now: Now,
    asking: Mutex<HashMap<Query, PendingAnswer>>,
    slots: Slots,
    health: Mutex<Health>,
    about: Mutex<Option<(UnixMillis, About)>>,
    /// The result of the last survey, if it was a refusal.
    obstacle: Mutex<Option<Refusal>>,
}

/// The result of a query; `None` while it is in flight.
type PendingAnswer = watch::Receiver<Option<Result<Allowed, Refusal>>>;

/// Removes a query from those in flight on drop, even if its thread panics.
struct InFlightGuard {
    authority: OwnAuthority,
    query: Query,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        lock(&self.authority.0.asking).remove(&self.query);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The [`RootHash`] of this node's own state. Roots never change, so it is computed once for each generation.
#[must_use]
pub fn root_hash_of(log: Arc<dyn Log>) -> RootHash {
    let known = Mutex::new(Vec::new());
    let of_state = move |state: &State| {
        let mut known = lock(&known);
        if u32::try_from(known.len()).is_ok_and(|count| count <= state.newest_generation().0) {
            let roots = (0..).map_while(|number| state.public_roots(Generation(number)));
            let spki = |ca: &[u8]| PublicKey::root(state.genesis.ca_algorithm, ca).ok().map(|key| key.spki());
            *known = root_chain_hashes(roots.map_while(|roots| Some((spki(&roots.ca)?, roots.id))));
        }
        known.clone()
    };
    Box::new(move || read(&*log, &of_state).unwrap_or_default())
}

/// Runs `decide` with the leased permit, if any. If only a permit is missing, queries the authority and decides again. So the authority is
/// not queried about a guest that another rule refuses, and an active lease causes no wait.
pub(crate) async fn permitted<T>(
    authority: Option<&OwnAuthority>,
    request: &ReleaseRequest,
    identity: &VerifiedIdentity,
    ticket: Option<&LaunchTicket>,
    origin: Origin,
    decide: impl Fn(Option<&Permit>) -> Result<T, Refusal>,
) -> Result<T, Refusal> {
    let leased = authority.and_then(|authority| authority.leased(request, identity, ticket));
    let authority = match (decide(leased.as_ref()), authority) {
        (Err(refusal), Some(authority)) if refusal.code == RefusalCode::AuthorityMissing => authority,
        // Whoever issued the ticket believes that the app cannot start without one.
        (Ok(_), _) if ticket.is_some() && leased.is_none() => {
            return Err(Refusal::new(RefusalCode::TicketUnchecked, "a policy that asks an authority", "a ticket that nobody would check"));
        }
        (decision, _) => return decision,
    };
    let permit = authority.permit(request, identity, ticket, origin).await?;
    decide(Some(&permit))
}

fn operation(request: &ReleaseRequest) -> Operation {
    if uses_boot_measurements(request) { Operation::AppGetCert } else { Operation::AppGetKey }
}

fn epochs_of(request: &ReleaseRequest) -> KeyEpochs {
    KeyEpochs { root: request.generation.0, app: request.app_epoch() }
}

/// A client-mode guest cannot follow an app epoch. It would go on with retired keys, and nobody would notice.
fn check_followed(request: &ReleaseRequest, allowed: &Allowed) -> Result<(), Refusal> {
    match allowed.current.filter(|current| request.mode == Mode::Client && current.app > 0) {
        Some(current) => Err(Refusal::new(RefusalCode::AuthorityEpoch, "app epoch 0 in client mode", format!("app epoch {}", current.app))),
        None => Ok(()),
    }
}

fn permit_of(request: &ReleaseRequest, approved: &Query, allowed: &Allowed) -> Permit {
    let mut permit =
        Permit::of_authority(request.evidence_hash, approved.operation == Operation::AppGetCert, !approved.info.os_image_hash.is_empty());
    permit.root_epoch = allowed.current.map(|current| current.root);
    permit
}

fn unsupported_guest() -> Refusal {
    Refusal::new(RefusalCode::AuthorityDenied, "a platform, an app id and a compose hash that dstack's authorities know", "a guest without")
}

impl OwnAuthority {
    /// Without `attest_node`, the authority is not asked about this node. Without `views`, it is always the webhook.
    #[must_use]
    pub fn new(
        authority: Authority,
        images: OsImages,
        root_hash: RootHash,
        attest_node: Option<AttestNode>,
        views: Option<ViewParts>,
        now: Now,
    ) -> Self {
        let views = views.map(|parts| Views::new(parts, authority.chain().cloned()));
        let (asking, health, about) = (Mutex::default(), Mutex::default(), Mutex::default());
        let (attest_node, node) = (attest_node.map(tokio::sync::Mutex::new), Mutex::default());
        Self(Arc::new(Inner {
            authority,
            views,
            images,
            root_hash,
            attest_node,
            node,
            now,
            asking,
            slots: Slots::default(),
            health,
            about,
            obstacle: Mutex::default(),
        }))
    }

    #[must_use]
    pub fn views(&self) -> Option<&Arc<Views>> {
        self.0.views.as_ref()
    }

    /// The view to judge by, or `None` for the webhook.
    async fn view(&self) -> Result<Option<ChainView>, Refusal> {
        let Some(views) = self.views() else { return Ok(None) };
        views.fresh().await.inspect_err(|refusal| self.note_failure(refusal))
    }

    /// As [`Self::view`], without waiting.
    fn view_now(&self) -> Result<Option<ChainView>, Refusal> {
        self.views().map_or(Ok(None), Views::current)
    }

    fn note_failure(&self, refusal: &Refusal) {
        lock(&self.0.health).failed = Some(((self.0.now)(), format!("{}: {}", refusal.code, refusal.got)));
    }

    /// The guest's OS image: the one that its evidence proves, or else the one that the operator configured for its boot registers. Claims
    /// of the guest or of its host's TPM are ignored.
    #[must_use]
    pub fn os_image_hash(&self, identity: &VerifiedIdentity) -> Option<[u8; 32]> {
        identity.os_image_hash().or_else(|| self.0.images.get(&Facts::from(identity).os_image()).copied())
    }

    /// The chain hash of each root epoch.
    #[must_use]
    pub fn root_hashes(&self) -> Vec<[u8; 32]> {
        (self.0.root_hash)()
    }

    /// Refuses a guest that the authority's protocol cannot describe. A contract always needs the OS image.
    fn query(&self, operation: Operation, identity: &VerifiedIdentity, ticket: Option<&LaunchTicket>) -> Result<Query, Refusal> {
        let image = self.os_image_hash(identity);
        if image.is_none() && self.views().is_some_and(|views| views.has_chain()) {
            let got = format!("boot registers {} without a row in os_images", hex::encode(Facts::from(identity).os_image()));
            return Err(Refusal::new(RefusalCode::OsImageUnknown, "an OS image that evidence or a row of this node proves", got));
        }
        let info = if operation == Operation::AppGetCert { BootInfo::at_boot(identity, image) } else { BootInfo::of(identity, image) };
        Ok(Query::new(info.ok_or_else(unsupported_guest)?, operation, ticket, self.root_hashes()))
    }

    /// The permit of an unexpired lease. Does not wait.
    #[must_use]
    pub fn leased(&self, request: &ReleaseRequest, identity: &VerifiedIdentity, ticket: Option<&LaunchTicket>) -> Option<Permit> {
        let query = self.query(operation(request), identity, ticket).ok()?.for_epochs(Some(epochs_of(request)));
        let query = query.at(self.view_now().ok()?);
        let allowed = self.lease(&query).filter(|allowed| check_followed(request, allowed).is_ok())?;
        if self.0.attest_node.is_some() {
            self.lease(&self.node_query(self.known_node()?).at(query.view.clone()))?;
        }
        metrics::authority("lease");
        Some(permit_of(request, &query, &allowed))
    }

    fn lease(&self, query: &Query) -> Option<Allowed> {
        let now = (self.0.now)();
        let allowed = self.0.authority.leased(query, now)?;
        if allowed.until.since(now) < self.0.authority.lease_ms() / 4 {
            // Renew in the background; this request does not wait.
            let slot = if query.operation == Operation::KmsServe { Some(Slot::new()) } else { self.0.slots.try_take_for_renewal() };
            let _renewed = slot.map(|slot| self.join(query.clone(), slot, None));
        }
        Some(allowed)
    }

    fn known_node(&self) -> Option<BootInfo> {
        let now = (self.0.now)();
        lock(&self.0.node).clone().filter(|(at, _)| *at <= now && now.since(*at) < IDENTITY_KEPT_MS).map(|(_, info)| info)
    }

    fn node_query(&self, info: BootInfo) -> Query {
        Query::new(info, Operation::KmsServe, None, self.root_hashes())
    }

    /// Checks that the authority allows this node to serve.
    async fn check_node(&self) -> Result<(), Refusal> {
        let Some(info) = self.attested_node().await? else { return Ok(()) };
        self.ask(self.node_query(info.clone()), None).await.map(drop).map_err(|refusal| node_refusal(refusal, &info))
    }

    /// The description of this node, if the authority is to be asked about it.
    async fn attested_node(&self) -> Result<Option<BootInfo>, Refusal> {
        let Some(attest) = &self.0.attest_node else { return Ok(None) };
        let turn = attest.lock().await;
        let info = match self.known_node() {
            Some(info) => info,
            None => {
                // This node's fault must not read as a refusal of the guest's evidence.
                let unfit = |got: String| Refusal::new(RefusalCode::AuthorityNodeDenied, "valid evidence of this node", got);
                let attest = Arc::clone(&*turn);
                let attested = blocking::spawn(move || attest()).await.map_err(|error| internal(&error))?;
                let identity = attested.map_err(|refusal| unfit(refusal.to_string()))?;
                let info = BootInfo::of_node(&identity, self.os_image_hash(&identity));
                let info = info.ok_or_else(|| unfit("a platform that dstack's authorities do not know".to_owned()))?;
                *lock(&self.0.node) = Some(((self.0.now)(), info.clone()));
                info
            }
        };
        Ok(Some(info))
    }

    /// Obtains a permit from the authority.
    ///
    /// # Errors
    /// [`RefusalCode::AuthorityDenied`], [`RefusalCode::AuthorityUnavailable`], [`RefusalCode::AuthorityEpoch`],
    /// [`RefusalCode::AuthorityRoot`], [`RefusalCode::AuthorityVersion`], [`RefusalCode::AuthorityNodeDenied`],
    /// [`RefusalCode::Overloaded`].
    pub async fn permit(
        &self,
        request: &ReleaseRequest,
        identity: &VerifiedIdentity,
        ticket: Option<&LaunchTicket>,
        origin: Origin,
    ) -> Result<Permit, Refusal> {
        let query = self.query(operation(request), identity, ticket)?.for_epochs(Some(epochs_of(request)));
        let allowed = self.approval(query.clone(), origin).await?;
        check_followed(request, &allowed)?;
        Ok(permit_of(request, &query, &allowed))
    }

    async fn approval(&self, query: Query, origin: Origin) -> Result<Allowed, Refusal> {
        let (node, guest) = futures::future::join(self.check_node(), self.ask(query, Some(origin))).await;
        node.and(guest)
    }

    /// The epochs for which the authority approves a request that names none; `None` if it predates epochs.
    pub(crate) async fn current(
        &self,
        request: &ReleaseRequest,
        identity: &VerifiedIdentity,
        ticket: Option<&LaunchTicket>,
        origin: Origin,
    ) -> Result<Option<KeyEpochs>, Refusal> {
        let query = self.query(operation(request), identity, ticket)?;
        self.approval(query, origin).await.map(|allowed| allowed.current)
    }

    /// The gateway that the authority names for a guest that it allows.
    ///
    /// # Errors
    /// As [`OwnAuthority::permit`].
    pub async fn gateway(&self, identity: &VerifiedIdentity, ticket: Option<&LaunchTicket>, epochs: KeyEpochs) -> Result<String, Refusal> {
        let query = self.query(Operation::AppGetKey, identity, ticket)?.for_epochs(Some(epochs));
        self.ask(query, Some(Origin::Recheck)).await.map(|allowed| allowed.gateway_app_id)
    }

    /// The current root epoch, if one is registered, and the app's current epoch, provided that the authority allows this node. The last
    /// lookup does not count for [`Health`], because anonymous callers choose the app id.
    pub(crate) async fn look_up_epochs(&self, app_id: AppId) -> Result<(Option<u32>, u32), Refusal> {
        self.check_node().await?;
        let (root_epoch, view, this) = (self.root_epoch().await?, self.view().await?, self.clone());
        let app_epoch =
            blocking::spawn(move || this.0.authority.app_epoch(&app_id, view.as_ref())).await.map_err(|error| internal(&error))?;
        Ok((root_epoch, app_epoch.map_err(|error| refusal_of(error, &[]))?))
    }

    /// The app's current epoch, for its confirmation in the log.
    pub(crate) async fn app_epoch_for_node(&self, app_id: AppId) -> Result<u32, Refusal> {
        let (view, this) = (self.view().await?, self.clone());
        let app_epoch =
            blocking::spawn(move || this.0.authority.app_epoch_for_node(&app_id, view.as_ref())).await.map_err(|error| internal(&error))?;
        app_epoch.map_err(|error| refusal_of(error, &[]))
    }

    /// The authority's current root epoch, if it has epochs.
    ///
    /// # Errors
    /// [`RefusalCode::AuthorityRoot`] if that epoch is none of this cluster's, or as [`Self::about`].
    pub async fn root_epoch(&self) -> Result<Option<u32>, Refusal> {
        let (about, root_hashes) = (self.about().await?, self.root_hashes());
        self.0.authority.root_epoch(&about, &root_hashes).map_err(|error| refusal_of(error, &root_hashes))
    }

    /// Makes the next call of [`Self::about`] ask the authority.
    pub fn forget_about(&self) {
        *lock(&self.0.about) = None;
    }

    /// The authority's self-description, at most 30 s old.
    ///
    /// # Errors
    /// [`RefusalCode::AuthorityUnavailable`], [`RefusalCode::Overloaded`].
    pub async fn about(&self) -> Result<About, Refusal> {
        let now = (self.0.now)();
        let kept = lock(&self.0.about).clone().filter(|(at, _)| *at <= now && now.since(*at) < ABOUT_KEPT_MS);
        if let Some((_, about)) = kept {
            return Ok(about);
        }
        let (view, this) = (self.view().await?, self.clone());
        let asked = blocking::spawn(move || this.0.authority.about(view.as_ref())).await.map_err(|error| internal(&error))?;
        self.note(&asked);
        let about = asked.map_err(|error| refusal_of(error, &[]))?;
        *lock(&self.0.about) = Some((now, about.clone()));
        Ok(about)
    }

    #[must_use]
    pub fn health(&self) -> Health {
        lock(&self.0.health).clone()
    }

    /// Asks at the newest view, and again if a newer one is applied meanwhile.
    async fn ask(&self, query: Query, origin: Option<Origin>) -> Result<Allowed, Refusal> {
        for _ in 0..VIEWS_OF_A_QUERY_MAX {
            let view = self.view().await?;
            let allowed = self.ask_at(query.clone().at(view.clone()), origin).await?;
            if self.view_now().is_ok_and(|now| now == view) {
                return Ok(allowed);
            }
        }
        Err(Refusal::new(RefusalCode::ChainStale, "an answer before the next view", "slower providers").retry_after(1000))
    }

    /// The query about this node has no origin and needs no slot, because all callers share it.
    async fn ask_at(&self, query: Query, origin: Option<Origin>) -> Result<Allowed, Refusal> {
        // A lease is no answer: it must not clear an outage from the health record.
        if let Some(allowed) = self.lease(&query) {
            return Ok(allowed);
        }
        let in_flight = lock(&self.0.asking).get(&query).cloned();
        let mut asking = match (in_flight, origin) {
            (Some(asking), _) => {
                metrics::authority("shared");
                asking
            }
            (None, None) => self.join(query, Slot::new(), None),
            (None, Some(origin)) => {
                let slot = self.0.slots.take(origin, &query.info.device_id).await;
                // An equal query may have been approved during the wait.
                if let Some(allowed) = self.lease(&query) {
                    return Ok(allowed);
                }
                self.join(query, slot?, Some(origin))
            }
        };
        let answer = asking.wait_for(Option::is_some).await.map_err(|_| internal(&"its thread ended"))?;
        answer.clone().unwrap_or_else(|| Err(internal(&"no answer")))
    }

    /// Joins an equal query in flight, or starts one on its own thread. The query continues if its caller stops waiting.
    fn join(&self, query: Query, slot: Slot, origin: Option<Origin>) -> PendingAnswer {
        let mut all = lock(&self.0.asking);
        if let Some(asking) = all.get(&query) {
            metrics::authority("shared");
            return asking.clone();
        }
        let (answer, asking) = watch::channel(None);
        all.insert(query.clone(), asking.clone());
        drop(all);
        let guard = InFlightGuard { authority: self.clone(), query };
        blocking::spawn(move || {
            let this = &guard.authority;
            // The sender has just judged the same guest, so it has the proofs.
            let sender = |topic: &Topic| match origin? {
                Origin::Sender(index) => this.views()?.proofs_of(index, topic),
                Origin::Recheck => None,
            };
            let asked = this.0.authority.ask_with(&guard.query, (this.0.now)(), Some(&sender));
            this.count(&asked);
            let asked = asked.map_err(|error| refusal_of(error, &guard.query.root_hashes));
            // Later requests start a new query or find the lease.
            drop((guard, slot));
            answer.send_replace(Some(asked));
        });
        asking
    }

    fn count(&self, asked: &Result<Allowed, AuthorityError>) {
        metrics::authority(match asked {
            Ok(_) => "yes",
            Err(AuthorityError::Denied { .. } | AuthorityError::Epoch { .. }) => "no",
            Err(_) => "error",
        });
        self.note(asked);
    }

    fn note<T>(&self, asked: &Result<T, AuthorityError>) {
        let (mut health, now) = (lock(&self.0.health), (self.0.now)());
        match asked {
            // A local limit was reached; the authority is not at fault.
            Err(AuthorityError::Busy { .. } | AuthorityError::Proofs { .. }) => {}
            Err(error) if error.is_temporary() => health.failed = Some((now, error.to_string())),
            Ok(_) | Err(_) => *health = Health { answered: Some(now), failed: None },
        }
    }
}

/// Turns the denial of a node into a refusal that names the values to register.
fn node_refusal(refusal: Refusal, BootInfo { mr_aggregated, device_id, os_image_hash, .. }: &BootInfo) -> Refusal {
    if refusal.code != RefusalCode::AuthorityDenied {
        return refusal;
    }
    let expected = format!("an approval of mrAggregated {mr_aggregated}, deviceId {device_id}, osImageHash `{os_image_hash}`");
    Refusal::new(RefusalCode::AuthorityNodeDenied, expected, refusal.got)
}

fn internal(error: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(RefusalCode::Internal, "a question to the authority", error.to_string())
}

fn refusal_of(error: AuthorityError, root_hashes: &[[u8; 32]]) -> Refusal {
    match error {
        AuthorityError::Denied { reason } => Refusal::new(RefusalCode::AuthorityDenied, "an approval", reason),
        AuthorityError::Epoch { .. } => Refusal::new(RefusalCode::AuthorityEpoch, "an epoch that is active", error.to_string()),
        AuthorityError::Root { .. } => match root_hashes.last() {
            Some(own) => Refusal::new(RefusalCode::AuthorityRoot, format!("chain hash {}", hex::encode(own)), error.to_string()),
            None => Refusal::new(RefusalCode::RootMissing, "roots `ca` and `id` in force", "the key generation is not complete")
                .retry_after(2000),
        },
        AuthorityError::Version { needed, got } => Refusal::new(RefusalCode::AuthorityVersion, needed, got),
        AuthorityError::Rewritten { .. } => {
            Refusal::new(RefusalCode::ChainRewritten, "the settled block of the last view", error.to_string())
        }
        AuthorityError::Providers { .. } | AuthorityError::Unset => {
            Refusal::new(RefusalCode::ChainUnset, "a chain, and a quorum of providers at its hosts", error.to_string()).retry_after(5000)
        }
        AuthorityError::Busy { .. } | AuthorityError::Proofs { .. } => {
            Refusal::new(RefusalCode::Overloaded, "room for a lookup", error.to_string()).retry_after(1000)
        }
        other => Refusal::new(RefusalCode::AuthorityUnavailable, "an answer of this node's authority", other.to_string()).retry_after(1000),
    }
}
