//! [`KmsClient`], the client of one KMS cluster.
//!
//! Owns: sessions, release requests, retries with backoff.
//! Never: sends a release request without a session whose evidence names this cluster; sends anything to a node whose evidence was not
//! verified; uses a key without a verified receipt.
//! Source: threshold.md §2.2. A retry repeats the same bytes, possibly through another node, and is recorded once.

mod rounds;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dstack_protocol::authorization::LaunchTicket;
use dstack_protocol::binding::evidence_hash;
use dstack_protocol::release::{KeyRequest, Mode, ReleaseRequest, WANTS_CURRENT};
use dstack_protocol::rpc::{BeaconAnswer, PATH_BEACON};
use dstack_protocol::{AppId, NodeIndex, RefusalCode, Wire as _};
use dstack_ratls::certificate::SessionBinding;
use dstack_ratls::client::ClientDialer;
use dstack_ratls::{AttestVerifier, CertificateSource, CertifiedIdentity, Now, RatlsError};
use dstack_secret::Secret;
use dstack_threshold::answer::RecipientKey;
use hyper::Method;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tracing::Instrument as _;
use tracing::field::Empty;

use self::rounds::PendingRelease;
use crate::backoff::Backoff;
use crate::channel::{Channel, NodeRequest};
use crate::discovery::{Discovery, Round};
use crate::error::{ClientError, NodeFault};
use crate::failover::first_answer;
use crate::kcv::KcvStore;
use crate::metrics;
use crate::nodes::Nodes;
use crate::pin::Pin;
use crate::records::Records;
use crate::release::ReleasedKeys;
use crate::renewal::{Renewal, error_to_report, may_await_beacon};
use crate::route::Route;
use crate::session::{CachedBeacon, SESSION_LIFETIME, Session};
use crate::settings::Settings;
use crate::succession::Following;
use crate::url::NodeUrl;

/// Produces evidence of this guest over 64 bytes of report data. The call may block; the error text is the device's reason.
pub type EvidenceOf = Arc<dyn Fn([u8; 64]) -> Result<Vec<u8>, String> + Send + Sync>;

/// A release that takes longer than this says what it waits for.
const SLOW: Duration = Duration::from_secs(1);
/// Most new sessions or beacons within one release.
const RENEWALS_MAX: usize = 2;
/// How long one request is repeated. Its beacon is at most 75 s old at the start, and nodes accept 120 s.
const SAME_REQUEST_USE: Duration = Duration::from_secs(40);
/// The same while the nodes wait for a log position, which may be that of an invented beacon.
const AWAITED_BEACON_USE: Duration = Duration::from_secs(5);

/// Client of one cluster. Concurrent requests share one session.
pub struct KmsClient {
    /// The configured pin.
    pin: Pin,
    pub(crate) following: Following,
    nodes: Arc<Nodes>,
    discovery: Discovery,
    records: Records,
    settings: Settings,
    verifier: Arc<AttestVerifier>,
    now: Now,
    evidence_of: EvidenceOf,
    kcvs: Option<KcvStore>,
    route: Route,
    pub(crate) ticket: Option<LaunchTicket>,
    anonymous: Arc<Channel>,
    session: Mutex<Option<Arc<Session>>>,
}

impl KmsClient {
    /// `verifier` verifies the evidence of nodes, see [`crate::trust`]. `kcvs` stores key check values; without it a changed key goes
    /// unnoticed.
    ///
    /// # Errors
    /// [`ClientError::NoNodes`] for an empty list, [`ClientError::Session`] if TLS cannot be set up.
    pub fn new(
        pin: Pin,
        urls: Vec<NodeUrl>,
        settings: Settings,
        verifier: Arc<AttestVerifier>,
        now: Now,
        evidence_of: EvidenceOf,
        kcvs: Option<KcvStore>,
    ) -> Result<Self, ClientError> {
        let nodes = Nodes::new(urls);
        if nodes.is_empty() {
            return Err(ClientError::NoNodes);
        }
        let dialer = ClientDialer::new(None, verifier.clone(), now.clone()).map_err(ClientError::Session)?;
        let route = Route::Direct;
        let anonymous = Arc::new(Channel::new(dialer, settings.connect_timeout, route.clone()));
        let (nodes, discovery) = (Arc::new(nodes), Discovery::new(settings.discover_every));
        let (records, session) = (Records::open(pin.cluster_id, None, None), Mutex::new(None));
        Ok(Self {
            pin,
            following: Following::of(pin),
            nodes,
            discovery,
            records,
            settings,
            verifier,
            now,
            evidence_of,
            kcvs,
            route,
            ticket: None,
            anonymous,
            session,
        })
    }

    /// Sets the route to the nodes; the default is [`Route::Direct`].
    #[must_use]
    pub fn by(mut self, route: Route) -> Self {
        self.anonymous = Arc::new(self.anonymous.by(route.clone()));
        self.route = route;
        self
    }

    /// Sets the launch ticket for releases and claims. Every node that the verifier accepts may learn it.
    #[must_use]
    pub fn with_launch_ticket(self, ticket: Option<LaunchTicket>) -> Self {
        Self { ticket, ..self }
    }

    /// Begins with these records, so that the cluster is found although no configured node is left. They add no address if discovery is
    /// disabled.
    #[must_use]
    pub fn with_records(self, records: Records) -> Self {
        if let Some(directory) = records.directory().filter(|_| self.settings.discover_every.is_some()) {
            self.nodes.learn(&directory, &BTreeSet::new());
        }
        Self { records, ..self }
    }

    /// Runs discovery at its interval also while no request is made, so that the stored records stay current. Returns only if discovery is
    /// disabled.
    pub async fn follow(&self) {
        while let Some(every) = self.settings.discover_every {
            tokio::time::sleep(every).await;
            let _no_randomness = self.begin();
        }
    }

    /// The nodes in use, with their request counters.
    #[must_use]
    pub fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn anonymous(&self) -> &Channel {
        &self.anonymous
    }

    /// Returns a new request id, and starts node discovery in the background if it is due.
    pub(crate) fn begin(&self) -> Result<String, ClientError> {
        let request_id = hex::encode(random::<16>()?);
        self.discover_if_due(&request_id);
        Ok(request_id)
    }

    fn discover_if_due(&self, request_id: &str) {
        let round = || Round {
            records: self.records.clone(),
            nodes: Arc::clone(&self.nodes),
            channel: Arc::clone(&self.anonymous),
            timeout: self.settings.request_timeout,
            request_id: request_id.to_owned(),
        };
        self.discovery.discover_if_due(round, self.nodes.faults());
    }

    /// Records an answer that decodes but is wrong: it counts as a fault, and the node is asked after the others from now on.
    pub(crate) fn reject_answer(&self, index: usize, fault: NodeFault) -> NodeFault {
        metrics::node_fault(&fault);
        self.nodes.failed(index);
        self.nodes.faulted(index);
        fault
    }

    /// Evidence of this guest, made on a blocking thread.
    pub(crate) async fn evidence(&self, report_data: [u8; 64]) -> Result<Vec<u8>, ClientError> {
        let evidence_of = Arc::clone(&self.evidence_of);
        let made = tokio::task::spawn_blocking(move || evidence_of(report_data)).await;
        let evidence = made.unwrap_or_else(|error| Err(error.to_string()));
        evidence.map_err(|reason| ClientError::Session(RatlsError::Evidence { reason }))
    }

    /// Requests the keys of `key_requests` for the app `app_id`, which the guest's evidence must prove.
    ///
    /// # Errors
    /// [`ClientError`]; a refusal of the cluster is passed on whole.
    pub async fn release(&self, app_id: &AppId, key_requests: &[KeyRequest]) -> Result<ReleasedKeys, ClientError> {
        self.release_under(None, app_id, key_requests).await
    }

    /// `earlier` replaces the pin of the app's generation.
    pub(crate) async fn release_under(
        &self,
        earlier: Option<Pin>,
        app_id: &AppId,
        key_requests: &[KeyRequest],
    ) -> Result<ReleasedKeys, ClientError> {
        let request_id = self.begin()?;
        let span = tracing::info_span!("release", %request_id, %app_id);
        let traced = tracing::trace_span!("client.release", %request_id, %app_id, outcome = Empty, otel.status_code = Empty);
        let began = Instant::now();
        let outcome = self.reported_if_slow(self.release_with_retries(earlier, app_id, key_requests, &request_id));
        let outcome = outcome.instrument(span).instrument(traced.clone()).await;
        match &outcome {
            Ok(_) => traced.record("outcome", "ok"),
            Err(error) => traced.record("outcome", error.code()).record("otel.status_code", "error"),
        };
        metrics::released(outcome.as_ref().map(|_| began.elapsed()));
        outcome
    }

    /// Latest beacon of the pinned cluster, for health checks. A release fetches its own.
    ///
    /// # Errors
    /// [`ClientError::NoNode`], [`ClientError::Refused`].
    pub async fn beacon(&self) -> Result<BeaconAnswer, ClientError> {
        let request_id = self.begin()?;
        self.beacon_over(&self.anonymous, &request_id).await.map(|(_, beacon)| beacon)
    }

    /// A silent node causes no fault until its timeout, so the wait itself is logged.
    async fn reported_if_slow<T>(&self, release: impl Future<Output = T>) -> T {
        let mut release = Box::pin(release);
        if let Ok(outcome) = tokio::time::timeout(SLOW, &mut release).await {
            return outcome;
        }
        let nodes: Vec<String> = self.nodes.order().into_iter().map(|index| self.nodes.name(index)).collect();
        tracing::warn!(nodes = nodes.join(" "), patience_s = self.settings.patience.as_secs(), "waiting for keys");
        release.await
    }

    async fn release_with_retries(
        &self,
        earlier: Option<Pin>,
        app_id: &AppId,
        key_requests: &[KeyRequest],
        request_id: &str,
    ) -> Result<ReleasedKeys, ClientError> {
        let mut patience = Backoff::new(self.settings.patience);
        loop {
            let attempt = async {
                let pin = earlier.unwrap_or(self.pin_of(app_id, request_id).await?);
                self.attempt_release(&pin, app_id, key_requests, request_id, &mut patience).await
            };
            match attempt.await {
                Ok(released) => {
                    self.nodes.forget_rejected_beacons();
                    if earlier.is_none() {
                        self.following.settle();
                    }
                    tracing::info!(
                        pos = released.committed.pos(),
                        keys = released.keys.len(),
                        holders = released.holders.len(),
                        "keys released"
                    );
                    return Ok(released);
                }
                Err(error) if self.following.steps_back_after(&error, earlier.is_some()) => {}
                Err(error) => {
                    self.discover_if_due(request_id);
                    if !patience.wait_for_retry(&error).await {
                        tracing::warn!(code = error.code(), reason = %error, "no keys");
                        return Err(error);
                    }
                }
            }
        }
    }

    /// One attempt, which renews session or beacon where nodes require it.
    async fn attempt_release(
        &self,
        pin: &Pin,
        app_id: &AppId,
        key_requests: &[KeyRequest],
        request_id: &str,
        patience: &mut Backoff,
    ) -> Result<ReleasedKeys, ClientError> {
        let mut renewals = 0;
        loop {
            let session = self.session(request_id).await?;
            let error = match self.request(&session, pin, app_id, key_requests, request_id, patience).await {
                Ok(released) => return Ok(released),
                Err(error) => error,
            };
            let renewal = Renewal::after(&error);
            // The node that gave the beacon may lag or lie, so the next beacon is requested from another node first.
            if (renewal.is_some() || error.refusal().is_some_and(|refusal| may_await_beacon(refusal.code)))
                && let Some(index) = session.forget_beacon()
            {
                self.nodes.beacon_rejected(index);
            }
            // An overloaded node aborts handshakes too, so the caller pauses before a retryable error causes a second renewal.
            let renewals_max = if error.retryable() { 1 } else { RENEWALS_MAX };
            let Some(renewal) = renewal.filter(|_| renewals < renewals_max) else { return Err(error) };
            renewals += 1;
            tracing::info!(code = error.code(), ?renewal, "nodes ask for something newer");
            if renewal == Renewal::Session {
                self.forget(&session).await;
            }
        }
    }

    /// The current session, or a new one.
    async fn session(&self, request_id: &str) -> Result<Arc<Session>, ClientError> {
        // The lock is held while a session is made, so that concurrent requests share it.
        let mut slot = self.session.lock().await;
        if let Some(session) = slot.as_ref().filter(|session| session.is_usable((self.now)())) {
            return Ok(Arc::clone(session));
        }
        let fetched = Instant::now();
        let (index, beacon) = self.beacon_over(&self.anonymous, request_id).await?;
        let binding = SessionBinding { cluster_id: self.pin.cluster_id, beacon_pos: beacon.beacon_pos, beacon: beacon.beacon };
        let (now, evidence_of) = ((self.now)(), Arc::clone(&self.evidence_of));
        // The device blocks.
        let made = tokio::task::spawn_blocking(move || {
            CertifiedIdentity::for_session(now, SESSION_LIFETIME, &binding, |report_data| evidence_of(report_data))
        });
        let identity = made
            .await
            .map_err(|error| ClientError::Session(RatlsError::Evidence { reason: error.to_string() }))?
            .map_err(ClientError::Session)?;
        let source = CertificateSource::new(identity);
        let dialer = ClientDialer::new(Some(Arc::clone(&source)), self.verifier.clone(), self.now.clone()).map_err(ClientError::Session)?;
        let channel = Channel::new(dialer, self.settings.connect_timeout, self.route.clone());
        let session = Arc::new(Session::new(source.current(), channel, CachedBeacon { beacon, fetched, from: index }, now));
        metrics::session();
        tracing::info!(beacon_pos = beacon.beacon_pos, "session begun");
        *slot = Some(Arc::clone(&session));
        Ok(session)
    }

    async fn forget(&self, session: &Arc<Session>) {
        let mut slot = self.session.lock().await;
        if slot.as_ref().is_some_and(|held| Arc::ptr_eq(held, session)) {
            *slot = None;
        }
    }

    async fn beacon_over(&self, channel: &Channel, request_id: &str) -> Result<(usize, BeaconAnswer), ClientError> {
        self.beacon_from(&self.nodes.order_for_beacon(), channel, request_id).await
    }

    /// The first beacon that a node in `order` gives, with that node's index.
    pub(crate) async fn beacon_from(
        &self,
        order: &[usize],
        channel: &Channel,
        request_id: &str,
    ) -> Result<(usize, BeaconAnswer), ClientError> {
        let node_request = NodeRequest {
            method: Method::GET,
            path: PATH_BEACON,
            body: Vec::new().into(),
            request_id,
            timeout: self.settings.request_timeout,
        };
        let node_request = &node_request;
        let outcome = first_answer(order, self.settings.hedge_after, |index| async move {
            let beacon: BeaconAnswer = channel.ask(&self.nodes, index, node_request).await?;
            let (pinned, got) = (self.pin.cluster_id, beacon.cluster_id);
            if got == pinned { Ok(beacon) } else { Err(self.reject_answer(index, NodeFault::WrongCluster { pinned, got })) }
        });
        outcome.await.map_err(|faults| self.failed(faults))
    }

    async fn request(
        &self,
        session: &Session,
        pin: &Pin,
        app_id: &AppId,
        key_requests: &[KeyRequest],
        request_id: &str,
        patience: &mut Backoff,
    ) -> Result<ReleasedKeys, ClientError> {
        let beacon = match session.beacon() {
            Some(beacon) => beacon,
            None => {
                let fetched = Instant::now();
                let (from, beacon) = self.beacon_over(&session.channel, request_id).await?;
                session.keep_beacon(CachedBeacon { beacon, fetched, from });
                beacon
            }
        };
        let recipient = RecipientKey::new(Secret::try_from_fn(|seed: &mut [u8; 32]| fill(seed))?);
        let mut nonce: [u8; 32] = random()?;
        if self.following.wants_current(pin) {
            nonce.iter_mut().zip(WANTS_CURRENT).for_each(|(byte, mark)| *byte = mark);
        }
        let request = ReleaseRequest {
            cluster_id: self.pin.cluster_id,
            generation: pin.generation,
            beacon_pos: beacon.beacon_pos,
            beacon: beacon.beacon,
            mode: Mode::Client,
            evidence_hash: evidence_hash(session.identity.evidence()),
            epk: recipient.public(),
            nonce,
            app_id: *app_id,
            key_requests: key_requests.to_vec(),
        };
        // Fails here for what every node would refuse: no key requests, too many, or duplicates.
        ReleaseRequest::decode(&request.encode()).map_err(ClientError::KeyRequests)?;
        let sig = session.identity.key().sign_fixed(&request.encode()).map_err(ClientError::Session)?;
        let pending = PendingRelease { client: self, session, request: &request, sig, own: request.intent(NodeIndex(0)), request_id };
        let began = Instant::now();
        loop {
            // Retryable failures are retried with the same bytes while the beacon is fresh, so the log holds one record.
            let error = match pending.run(&recipient, pin).await {
                Ok(released) => return Ok(released),
                Err(error) => error,
            };
            let repeat_for = match error.refusal().map(|refusal| refusal.code) {
                // The caller may choose another generation.
                Some(RefusalCode::GenerationBehind | RefusalCode::GenerationAhead | RefusalCode::AuthorityEpoch) => Duration::ZERO,
                Some(code) if may_await_beacon(code) => AWAITED_BEACON_USE,
                _ => SAME_REQUEST_USE,
            };
            if Renewal::after(&error).is_some() || began.elapsed() >= repeat_for || !patience.wait_for_retry(&error).await {
                return Err(error);
            }
        }
    }

    pub(crate) fn failed(&self, faults: Vec<(usize, NodeFault)>) -> ClientError {
        error_to_report(&faults, |index| self.nodes.name(index))
    }
}

fn random<const N: usize>() -> Result<[u8; N], ClientError> {
    let mut bytes = [0; N];
    fill(&mut bytes)?;
    Ok(bytes)
}

fn fill(bytes: &mut [u8]) -> Result<(), ClientError> {
    getrandom::fill(bytes).map_err(|error| ClientError::Randomness { reason: error.to_string() })
}

impl fmt::Debug for KmsClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KmsClient").field("pin", &self.pin).field("nodes", &self.nodes).finish_non_exhaustive()
    }
}
