//! [`KmsClient`], the client of one KMS cluster.
//!
//! Owns: sessions, release requests, further rounds after bad partials, retries with backoff.
//! Never: sends a release request without a session whose evidence names this cluster; sends anything to a node whose evidence was not
//! verified; uses a key without a verified receipt.
//! Source: threshold.md §2.2. A retry repeats the same bytes, possibly through another node, and is recorded once.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dstack_audit::{CommittedIntent, verify_receipt};
use dstack_protocol::authorization::LaunchTicket;
use dstack_protocol::binding::evidence_hash;
use dstack_protocol::release::{Intent, KeyRequest, Mode, ReleaseRequest, WANTS_CURRENT};
use dstack_protocol::rpc::{BeaconAnswer, PATH_BEACON, PATH_RELEASE, ReleaseAnswer, ReleaseAsk};
use dstack_protocol::{AppId, NodeIndex, RefusalCode, Wire as _};
use dstack_ratls::certificate::SessionBinding;
use dstack_ratls::client::ClientDialer;
use dstack_ratls::{AttestVerifier, CertificateSource, CertifiedIdentity, Now, RatlsError};
use dstack_secret::Secret;
use dstack_threshold::answer::RecipientKey;
use dstack_threshold::combine::CombineError;
use hyper::Method;
use tokio::sync::Mutex;
use tracing::Instrument as _;
use tracing::field::Empty;

use crate::backoff::Backoff;
use crate::channel::{Channel, NodeRequest};
use crate::discovery::{Discovery, Round};
use crate::error::{ClientError, NodeFault};
use crate::failover::first_answer;
use crate::kcv::KcvStore;
use crate::metrics;
use crate::nodes::Nodes;
use crate::partials::{Collected, Collector};
use crate::pin::Pin;
use crate::records::Records;
use crate::release::ReleasedKeys;
use crate::renewal::{Renewal, refusal_to_report};
use crate::route::Route;
use crate::session::{CachedBeacon, SESSION_LIFETIME, Session};
use crate::settings::Settings;
use crate::succession::Following;
use crate::url::NodeUrl;

/// Produces evidence of this guest over 64 bytes of report data. The call may block; the error text is the device's reason.
pub type EvidenceOf = Arc<dyn Fn([u8; 64]) -> Result<Vec<u8>, String> + Send + Sync>;

/// A release that takes longer than this says what it waits for.
const SLOW: Duration = Duration::from_secs(1);
/// Most answers evaluated for one release request: the first, and those after bad partials.
const ROUNDS_MAX: usize = 8;
/// Most new sessions or beacons within one release.
const RENEWALS_MAX: usize = 2;
/// How long one request is repeated. Its beacon is at most 75 s old at the start, and nodes accept 120 s.
const SAME_REQUEST_USE: Duration = Duration::from_secs(40);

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

    pub(crate) async fn anonymous_beacon(&self, request_id: &str) -> Result<(usize, BeaconAnswer), ClientError> {
        self.beacon_over(&self.anonymous, request_id).await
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
            match Renewal::after(&error) {
                Some(renewal) if renewals < RENEWALS_MAX => {
                    renewals += 1;
                    tracing::info!(code = error.code(), ?renewal, "nodes ask for something newer");
                    // The node that gave the beacon may lag or lie, so the next beacon is requested from another node first.
                    if let Some(index) = session.forget_beacon() {
                        self.nodes.failed(index);
                    }
                    if renewal == Renewal::Session {
                        self.forget(&session).await;
                    }
                }
                _ => return Err(error),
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
        let node_request = NodeRequest {
            method: Method::GET,
            path: PATH_BEACON,
            body: Vec::new().into(),
            request_id,
            timeout: self.settings.request_timeout,
        };
        let node_request = &node_request;
        let order = self.nodes.order();
        let outcome = first_answer(&order, self.settings.hedge_after, |index| async move {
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
        let mut collector = Collector::new(&request, recipient, pin)?;
        let began = Instant::now();
        loop {
            // Retryable failures are retried with the same bytes while the beacon is fresh, so the log holds one record.
            match pending.run(&mut collector).await {
                Err(error) if error.refusal().is_some_and(|refusal| refusal.code == RefusalCode::GenerationBehind) => return Err(error),
                Err(error)
                    if Renewal::after(&error).is_none() && began.elapsed() < SAME_REQUEST_USE && patience.wait_for_retry(&error).await => {}
                outcome => return outcome,
            }
        }
    }

    /// The error to report: a final refusal, else a retryable one, else all faults.
    pub(crate) fn failed(&self, faults: Vec<(usize, NodeFault)>) -> ClientError {
        match refusal_to_report(&faults) {
            Some((index, refusal)) => ClientError::Refused { node: self.nodes.name(index), refusal: Box::new(refusal.clone()) },
            None => ClientError::NoNode { faults: faults.into_iter().map(|(index, fault)| (self.nodes.name(index), fault)).collect() },
        }
    }
}

/// One signed release request, sent in several rounds with the same bytes.
struct PendingRelease<'a> {
    client: &'a KmsClient,
    session: &'a Session,
    request: &'a ReleaseRequest,
    sig: [u8; 64],
    own: Intent,
    request_id: &'a str,
}

impl PendingRelease<'_> {
    async fn run(&self, collector: &mut Collector<'_>) -> Result<ReleasedKeys, ClientError> {
        let client = self.client;
        let mut exclude: Vec<NodeIndex> = Vec::new();
        // Nodes whose answers led to no key: later rounds ask the others first.
        let mut unlucky: Vec<usize> = Vec::new();
        let mut faults: Vec<(usize, NodeFault)> = Vec::new();
        let mut suspects = 0_usize;
        let mut last = None;
        for _round in 0..ROUNDS_MAX {
            let mut order = client.nodes.order();
            order.sort_by_key(|index| unlucky.iter().filter(|one| *one == index).count());
            let (index, (answer, committed)) = match self.ask(&order, &exclude).await {
                Ok(answered) => answered,
                // Too many holders were excluded, perhaps because a relay corrupted their answers: include all again, through another node.
                Err(refused) if !exclude.is_empty() && is_too_few(&refused) => {
                    exclude.clear();
                    continue;
                }
                Err(mut refused) => {
                    faults.append(&mut refused);
                    return Err(client.failed(faults));
                }
            };
            let bad_before = collector.bad().len();
            match collector.take(&answer.outs, &committed)? {
                Collected::Keys(keys, holders) => return self.finish(keys, holders, answer, committed, collector),
                Collected::ReceiptContradicted(error) => {
                    tracing::warn!(node = client.nodes.name(index), reason = %error, "receipt contradicted by the holders");
                    faults.push((index, client.reject_answer(index, NodeFault::Receipt(error))));
                    if unlucky.iter().filter(|one| **one == index).count() >= 1 {
                        return Err(client.failed(faults));
                    }
                }
                Collected::Short { pool, source } => {
                    let bad: Vec<NodeIndex> = collector.bad().iter().map(|one| one.index).collect();
                    // No further partial is invalid by itself, yet they do not combine: exclude one more holder each time.
                    suspects = suspects.saturating_add(usize::from(bad.len() == bad_before));
                    tracing::warn!(node = client.nodes.name(index), ?bad, ?pool, reason = %source, "partials do not combine, asking others");
                    exclude = bad.iter().chain(pool.iter().take(suspects)).copied().collect();
                    last = Some(source);
                }
            }
            unlucky.push(index);
        }
        let source = last.unwrap_or(CombineError::TooFew { have: 0, need: 2, culprits: Vec::new() });
        Err(ClientError::Partials { bad: collector.bad(), source })
    }

    /// The first answer whose receipt verifies.
    async fn ask(
        &self,
        order: &[usize],
        exclude: &[NodeIndex],
    ) -> Result<(usize, (ReleaseAnswer, CommittedIntent)), Vec<(usize, NodeFault)>> {
        let client = self.client;
        let ask = ReleaseAsk { request: self.request.clone(), sig: self.sig, exclude: exclude.to_vec(), ticket: client.ticket.clone() };
        let node_request = NodeRequest {
            method: Method::POST,
            path: PATH_RELEASE,
            body: ask.encode().into(),
            request_id: self.request_id,
            timeout: client.settings.request_timeout,
        };
        let node_request = &node_request;
        first_answer(order, client.settings.hedge_after, |index| async move {
            let answer: ReleaseAnswer = self.session.channel.ask(&client.nodes, index, node_request).await?;
            match verify_receipt(&answer.receipt, &self.own) {
                Ok(committed) => Ok((answer, committed)),
                Err(error) => Err(client.reject_answer(index, NodeFault::Receipt(error))),
            }
        })
        .await
    }

    fn finish(
        &self,
        keys: Vec<dstack_threshold::keys::TypedKey>,
        holders: Vec<NodeIndex>,
        answer: ReleaseAnswer,
        committed: CommittedIntent,
        collector: &Collector<'_>,
    ) -> Result<ReleasedKeys, ClientError> {
        let generation = self.request.generation;
        let bad = collector.bad();
        if !bad.is_empty() {
            metrics::bad_partials(bad.len());
            for one in &bad {
                tracing::error!(holder = %one.index, reason = %one.fault, "bad partial dropped: a holder or a relay lies");
            }
        }
        // threshold.md §1.4: a consumer that holds a KCV refuses a key whose KCV differs.
        if let Some(store) = self.client.kcvs.as_ref().filter(|_| generation == self.client.pin().generation) {
            store.admit(generation, &self.request.key_requests, &keys)?;
        }
        let (key_requests, request_id) = (self.request.key_requests.clone(), self.request_id.to_owned());
        Ok(ReleasedKeys { keys, key_requests, generation, receipt: answer.receipt, committed, holders, bad, request_id })
    }
}

fn is_too_few(faults: &[(usize, NodeFault)]) -> bool {
    faults.iter().any(|(_, fault)| fault.refusal().is_some_and(|refusal| refusal.code == RefusalCode::NotEnoughPartials))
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

#[cfg(test)]
mod tests {
    use dstack_protocol::Refusal;
    use dstack_ratls::PeerError;

    use super::*;

    #[test]
    fn a_single_final_refusal_does_not_count_while_others_reject_the_beacon() {
        let refused = |code| NodeFault::Refused(Box::new(Refusal::new(code, "something", "else")));
        let unknown = || {
            NodeFault::Connection(PeerError::RefusedByPeer { address: ([127, 0, 0, 1], 1).into(), reason: "bad certificate".to_owned() })
        };
        let code = |faults: Vec<NodeFault>| {
            let faults: Vec<_> = faults.into_iter().enumerate().collect();
            refusal_to_report(&faults).map(|(_, refusal)| refusal.code)
        };
        let (unknown_app, busy) = (RefusalCode::AppUnknown, RefusalCode::Overloaded);
        assert_eq!(code(vec![refused(unknown_app), unknown()]), None, "a new session tells");
        assert_eq!(code(vec![refused(unknown_app), unknown(), refused(unknown_app)]), Some(unknown_app));
        assert_eq!(code(vec![refused(busy), refused(unknown_app)]), Some(unknown_app));
        assert_eq!(code(vec![refused(unknown_app), unknown(), refused(busy)]), Some(busy));
        assert_eq!(code(vec![unknown()]), None);
    }
}
