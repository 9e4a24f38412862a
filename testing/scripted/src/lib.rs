//! Scripted nodes for tests of clients.
//!
//! TLS, evidence, partials and receipts are real. There is no ledger, because the known answers need a fixed cluster id and root secret,
//! which no genesis document and no key generation can produce. Each node and share holder can be made to misbehave.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failed step fails the test")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::Extension;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use curve25519_dalek::ristretto::RistrettoPoint;
use curve25519_dalek::scalar::Scalar;
use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots};
use dstack_audit::{Frontier, leaf_hash, make_receipt};
use dstack_client::{EvidenceOf, KcvStore, KmsClient, NodeUrl, Pin, Settings, trust};
use dstack_emulator::{Machine, SoftwareRoots};
use dstack_protocol::binding::evidence_hash;
use dstack_protocol::log::{Record, RecordKind, body_hash};
use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::Out;
use dstack_protocol::roster::RosterProof;
use dstack_protocol::rpc::PATH_APP_KEY;
use dstack_protocol::rpc::{
    BeaconAnswer, NodesAnswer, PATH_BEACON, PATH_NODES, PATH_RELEASE, PATH_ROOT_CA, REQUEST_ID_HEADER, ReleaseAnswer, ReleaseAsk,
};
use dstack_protocol::sign::AppPkClaim;
use dstack_protocol::{AppId, ClusterId, Epoch, Generation, NodeIndex, Refusal, RefusalCode, Seat, UnixMillis, Wire};
use dstack_ratls::attest_verifier::{Beacons, TrustMaterial};
use dstack_ratls::server::{AttestedClient, Setup};
use dstack_ratls::{AttestVerifier, CertificateSource, CertifiedIdentity, ClientPeer, HelloIdentity, Limits, Now, Server};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_secret::Secret;
use dstack_tee::software::protocol::{HexArray, HexBytes};
use dstack_tee::{Boot, Device};
use dstack_test_keys::genesis;
use dstack_threshold::answer::{AnswerContext, seal_partial};
use dstack_threshold::prf::{Batch, PrfShare, evaluate};
use p256::ecdsa::signature::Verifier as _;
use p256::pkcs8::DecodePublicKey as _;
use tokio_util::sync::CancellationToken;

/// Cluster, app and secret are those of the known answers in threshold.md §1.5.
pub const CLUSTER: ClusterId = ClusterId([0x11; 32]);
pub const APP: AppId = AppId([0x22; 20]);
const SECRET: &str = "e6f73f344b79b379f1a0dd37e07ff62e38d9f71345ce62ae3a9bc60b04ccd909";
const SLOPE: &str = "222a5e897cf59db8145db8d16e597e8facb80ae7d4e26d9881aa6f61d645fc0e";
pub const PK_PRF: &str = "c803e2cc6b05fc15064549b5920659ca4a77b2cca6f04f6b357009335476ad4e";
/// The secp256k1 secret key of root `id`.
pub const IDENTITY: [u8; 32] = [78; 32];
const THRESHOLD: usize = 2;
const HOLDERS: u16 = 3;
const EPOCH: Epoch = Epoch(1);
const BEACON_POS: u64 = 4;

/// The behaviour of a node as coordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeBehaviour {
    Honest,
    /// Answers with this HTTP status and a meaningless body.
    Status(u16),
    Refuses(RefusalCode),
    /// Answers valid claims to app keys with this code.
    RefusesClaims(RefusalCode),
    /// Never answers.
    Silent,
    /// Reports another cluster id.
    OtherCluster,
    /// Returns a receipt for another intent.
    ReceiptOfAnother,
    /// Returns a valid receipt from a log that no share holder has.
    ReceiptOfItsOwnLog,
    /// Returns a beacon that is not in the log, and signs no app key.
    FalseBeacon,
    /// Returns a beacon that is not in the log, accepts the sessions on it, and refuses their releases.
    OwnBeacon,
    /// As `OwnBeacon`, but answers with a receipt and no partials.
    OwnBeaconAndReceipt,
    /// Records the intent, then reports too few partials.
    RecordsOnly,
    /// Corrupts the partials of all other share holders.
    SpoilsOthers,
    /// Corrupts all partials, and excludes no holder.
    SpoilsAll,
    /// Is honest, but a lying holder refuses it whenever this honest holder is excluded.
    NeedsHolder(u16),
}

/// The behaviour of a share holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HolderBehaviour {
    Honest,
    /// Replaces one element after proving it.
    WrongElement,
    /// Evaluates and proves consistently with a wrong share.
    WrongShare,
}

pub struct Cluster {
    roots: SoftwareRoots,
    holders: Mutex<Vec<HolderBehaviour>>,
    log: Mutex<Log>,
    /// Offset of the nodes' and clients' clocks from the system clock.
    ahead_ms: Arc<AtomicU64>,
    /// Release requests received by all nodes.
    pub asked: AtomicUsize,
    pub request_ids: Mutex<Vec<String>>,
    pub session_keys: Mutex<std::collections::BTreeSet<Vec<u8>>>,
    /// The node addresses in the forged genesis document that the nodes serve.
    pub advertised: Mutex<Vec<String>>,
    /// Requests for the node list.
    pub lists: AtomicUsize,
}

struct Log {
    frontier: Frontier,
    receipts: BTreeMap<[u8; 32], Receipt>,
}

pub struct Node {
    pub url: NodeUrl,
    behaviour: Arc<Mutex<NodeBehaviour>>,
    shutdown: CancellationToken,
}

impl Node {
    pub fn set_behaviour(&self, behaviour: NodeBehaviour) {
        *self.behaviour.lock().unwrap() = behaviour;
    }

    pub fn stop(&self) {
        self.shutdown.cancel();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

struct FixedBeacon(Arc<Mutex<NodeBehaviour>>);

fn beacon() -> [u8; 32] {
    [0xbe; 32]
}

impl Beacons for FixedBeacon {
    fn cluster_id(&self) -> ClusterId {
        CLUSTER
    }

    fn beacon(&self, beacon_pos: u64) -> Option<[u8; 32]> {
        (beacon_pos == BEACON_POS || matches!(*self.0.lock().unwrap(), NodeBehaviour::OwnBeacon | NodeBehaviour::OwnBeaconAndReceipt))
            .then(beacon)
    }
}

impl Cluster {
    pub fn new() -> Arc<Self> {
        Self::under(SoftwareRoots::generate(system_now()).unwrap())
    }

    /// A cluster whose nodes run on machines under these roots.
    pub fn under(roots: SoftwareRoots) -> Arc<Self> {
        let mut frontier = Frontier::new();
        for leaf in 0..7 {
            frontier.append(leaf_hash(&[leaf])).unwrap();
        }
        let log = Mutex::new(Log { frontier, receipts: BTreeMap::new() });
        let holders = Mutex::new(vec![HolderBehaviour::Honest; usize::from(HOLDERS)]);
        Arc::new(Self {
            roots,
            holders,
            log,
            ahead_ms: Arc::default(),
            asked: AtomicUsize::new(0),
            request_ids: Mutex::default(),
            session_keys: Mutex::default(),
            advertised: Mutex::default(),
            lists: AtomicUsize::new(0),
        })
    }

    pub fn set_holder(&self, index: u16, behaviour: HolderBehaviour) {
        self.holders.lock().unwrap()[usize::from(index) - 1] = behaviour;
    }

    fn now(&self) -> Now {
        let ahead_ms = Arc::clone(&self.ahead_ms);
        Arc::new(move || system_now().plus_ms(ahead_ms.load(Ordering::SeqCst)))
    }

    /// Advances the clocks of nodes and clients.
    pub fn advance(&self, by: Duration) {
        self.ahead_ms.fetch_add(u64::try_from(by.as_millis()).unwrap(), Ordering::SeqCst);
    }

    /// The number of recorded intents.
    pub fn recorded(&self) -> usize {
        self.log.lock().unwrap().receipts.len()
    }

    pub fn material(&self) -> TrustMaterial {
        let roots = TrustRoots::none().with_software_root(self.roots.tdx_root_der()).unwrap();
        let roots = roots.with_software_root(self.roots.nitro_root_der()).unwrap();
        TrustMaterial { roots, collateral: CollateralBundle::parse(self.roots.bundle()).unwrap(), tcb: TcbPolicy::default() }
    }

    pub fn node_measurement(&self) -> Vec<u8> {
        Machine::tdx("node", &self.roots).unwrap().measurement()
    }

    pub async fn node(self: &Arc<Self>) -> Node {
        let machine = Machine::tdx("node", &self.roots).unwrap();
        let certified = CertifiedIdentity::for_node((self.now())(), Duration::from_secs(3600), |report_data| {
            machine.evidence(report_data).map_err(|error| error.to_string())
        });
        let behaviour = Arc::new(Mutex::new(NodeBehaviour::Honest));
        let verifier = || Arc::new(AttestVerifier::new(self.material()).with_beacons(Arc::new(FixedBeacon(Arc::clone(&behaviour)))));
        let router = Router::new()
            .route(PATH_BEACON, get(serve_beacon))
            .route(PATH_NODES, get(serve_nodes))
            .route(PATH_RELEASE, post(serve_release))
            .route(PATH_APP_KEY, post(serve_app_key))
            .route(PATH_ROOT_CA, get(serve_root_ca))
            .fallback(async || refuse(RefusalCode::UnknownMethod, "a path of release 0.1.0", "another"))
            .layer(Extension(Arc::clone(&behaviour)))
            .layer(Extension(Arc::clone(self)));
        let setup = Setup {
            source: CertificateSource::new(certified.unwrap()),
            node_verifier: verifier(),
            client_verifier: verifier(),
            now: self.now(),
            limits: Limits::default(),
            verifier_threads: 1,
            hello: HelloIdentity::new(CLUSTER, Seat(1), [1; 32], Arc::new(|_| Err("only clients connect".to_owned()))),
            node_router: Router::new(),
            client_router: router,
        };
        let server = Server::bind(SocketAddr::from(([127, 0, 0, 1], 0)), setup).await.unwrap();
        let url = format!("https://{}", server.local_address().unwrap()).parse().unwrap();
        let shutdown = CancellationToken::new();
        tokio::spawn(server.run(shutdown.clone()));
        Node { url, behaviour, shutdown }
    }

    /// A client in a new TDX guest.
    pub fn client(&self, pin: Pin, nodes: &[&Node], measurements: Vec<Vec<u8>>, kcvs: Option<KcvStore>) -> KmsClient {
        self.patient_client(pin, nodes, measurements, kcvs, Duration::from_millis(100))
    }

    /// A client that retries for as long as `patience`.
    pub fn patient_client(
        &self,
        pin: Pin,
        nodes: &[&Node],
        measurements: Vec<Vec<u8>>,
        kcvs: Option<KcvStore>,
        patience: Duration,
    ) -> KmsClient {
        let settings = Settings {
            // Tests count requests, so only a silent node may cause a hedge.
            hedge_after: Duration::from_secs(4),
            patience,
            request_timeout: Duration::from_secs(8),
            discover_every: None,
            ..Settings::default()
        };
        self.client_with(pin, nodes, measurements, kcvs, settings)
    }

    pub fn client_with(
        &self,
        pin: Pin,
        nodes: &[&Node],
        measurements: Vec<Vec<u8>>,
        kcvs: Option<KcvStore>,
        settings: Settings,
    ) -> KmsClient {
        let machine = Machine::tdx("guest", &self.roots).unwrap();
        let boot = Boot { compose: HexBytes(b"{}".to_vec()), app_id: Some(HexArray(APP.0)), instance_seed: None, key_provider: None };
        machine.boot_app(boot).unwrap();
        let evidence_of: EvidenceOf = Arc::new(move |report_data| machine.evidence(report_data).map_err(|error| error.to_string()));
        let urls = nodes.iter().map(|node| node.url.clone()).collect();
        KmsClient::new(pin, urls, settings, trust::verifier_of(self.material(), measurements), self.now(), evidence_of, kcvs).unwrap()
    }

    /// Records the intent. A retry gets the same receipt.
    fn record(&self, ask: &ReleaseAsk) -> Receipt {
        let intent = ask.request.intent(NodeIndex(0));
        let mut log = self.log.lock().unwrap();
        if let Some(receipt) = log.receipts.get(&intent.id()) {
            return receipt.clone();
        }
        let record = Record {
            pos: log.frontier.size(),
            log_time: UnixMillis(1),
            epoch: EPOCH,
            kind: RecordKind::Intent,
            outcome: 0,
            body_hash: body_hash(RecordKind::Intent, &intent.encode()),
        };
        let nodes = log.frontier.append_batch(&[record.leaf()]).unwrap();
        let receipt = make_receipt(intent.clone(), record, &nodes, nodes.size()).unwrap();
        log.receipts.insert(intent.id(), receipt.clone());
        receipt
    }

    fn partial(&self, index: u16, ask: &ReleaseAsk, receipt: &Receipt) -> Out {
        let behaviour = self.holders.lock().unwrap()[usize::from(index) - 1];
        let scalar = |text: &str| Scalar::from_canonical_bytes(hex::decode(text).unwrap().try_into().unwrap()).unwrap();
        let mut share = scalar(SECRET) + scalar(SLOPE) * Scalar::from(index);
        if behaviour == HolderBehaviour::WrongShare {
            // The error is not linear in the index, so that the errors of two share holders cannot cancel out.
            share += Scalar::from(1 + index * index);
        }
        let vk = RistrettoPoint::mul_base(&share).compress();
        let share = PrfShare::new(NodeIndex(index), Generation(0), EPOCH, Secret::take(&mut share.to_bytes()), vk.as_bytes()).unwrap();
        let batch = Batch::of_request(&ask.request).unwrap();
        let mut plain = evaluate(&share, &batch, &random()).into_plain(receipt.record.pos, receipt.size, receipt.log_root);
        if behaviour == HolderBehaviour::WrongElement {
            plain.elements[0] = RistrettoPoint::mul_base(&Scalar::from(7_u8)).compress().to_bytes();
        }
        let req_hash = ask.request.req_hash();
        let context = AnswerContext { cluster_id: &CLUSTER, generation: Generation(0), req_hash: &req_hash };
        seal_partial(plain, &context, &ask.request.epk, Secret::from_fn(|seed| *seed = random())).unwrap()
    }
}

pub fn system_now() -> UnixMillis {
    SystemClock::new().now()
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).unwrap();
    bytes
}

type Answer = (StatusCode, Vec<u8>);

fn refuse(code: RefusalCode, expected: &str, got: &str) -> Answer {
    (StatusCode::from_u16(code.http_status()).unwrap(), Refusal::new(code, expected, got).encode())
}

async fn scripted_failure(behaviour: NodeBehaviour) -> Option<Answer> {
    match behaviour {
        NodeBehaviour::Status(status) => Some((StatusCode::from_u16(status).unwrap(), b"nonsense".to_vec())),
        NodeBehaviour::Refuses(code) => Some(refuse(code, "something else", "this")),
        NodeBehaviour::Silent => std::future::pending().await,
        _ => None,
    }
}

async fn serve_beacon(Extension(behaviour): Extension<Arc<Mutex<NodeBehaviour>>>) -> Answer {
    let behaviour = *behaviour.lock().unwrap();
    // `Refuses` applies to releases only. A silent or broken node fails on every path.
    if !matches!(behaviour, NodeBehaviour::Refuses(_))
        && let Some(answer) = scripted_failure(behaviour).await
    {
        return answer;
    }
    let cluster_id = if behaviour == NodeBehaviour::OtherCluster { ClusterId([9; 32]) } else { CLUSTER };
    let is_false = matches!(behaviour, NodeBehaviour::FalseBeacon | NodeBehaviour::OwnBeacon | NodeBehaviour::OwnBeaconAndReceipt);
    let beacon_pos = BEACON_POS + u64::from(is_false);
    let answer = BeaconAnswer { cluster_id, generation: Generation(0), beacon_pos, beacon: beacon(), log_time: UnixMillis(1) };
    (StatusCode::OK, answer.encode())
}

/// Serves a well-formed node list whose genesis document does not match the cluster id.
async fn serve_nodes(Extension(cluster): Extension<Arc<Cluster>>, Extension(behaviour): Extension<Arc<Mutex<NodeBehaviour>>>) -> Answer {
    let behaviour = *behaviour.lock().unwrap();
    cluster.lists.fetch_add(1, Ordering::SeqCst);
    if let Some(answer) = scripted_failure(behaviour).await {
        return answer;
    }
    let advertised = cluster.advertised.lock().unwrap().clone();
    let n = u16::try_from(advertised.len()).unwrap();
    let mut genesis = genesis::document(n);
    genesis.seats.iter_mut().zip(advertised).for_each(|(grant, address)| grant.address = address);
    let answer = NodesAnswer { genesis, proof: RosterProof::default(), own: Seat(1), seats: (1..=n).map(Seat).collect() };
    (StatusCode::OK, answer.encode())
}

/// A self-signed certificate in place of the cluster's root CA.
pub fn root_ca() -> Vec<u8> {
    dstack_certificates::temp_ca::temp_ca(&CLUSTER).unwrap().der().to_vec()
}

/// The public key of [`root_ca`], encoded as in a pin.
pub fn ca_pub() -> [u8; 33] {
    dstack_certificates::read::Certificate::read(&root_ca()).unwrap().key().p256_compressed().unwrap()
}

async fn serve_root_ca(Extension(behaviour): Extension<Arc<Mutex<NodeBehaviour>>>) -> Answer {
    let behaviour = *behaviour.lock().unwrap();
    match scripted_failure(behaviour).await {
        Some(answer) => answer,
        None => (StatusCode::OK, root_ca()),
    }
}

/// Verifies a claim as nodes do (threshold.md §5.1), and signs the app key.
async fn serve_app_key(
    Extension(cluster): Extension<Arc<Cluster>>,
    Extension(behaviour): Extension<Arc<Mutex<NodeBehaviour>>>,
    body: Bytes,
) -> Answer {
    let behaviour = *behaviour.lock().unwrap();
    if !matches!(behaviour, NodeBehaviour::Refuses(_))
        && let Some(answer) = scripted_failure(behaviour).await
    {
        return answer;
    }
    let claim = AppPkClaim::decode(&body).unwrap();
    if (claim.beacon_pos, claim.beacon) != (BEACON_POS, beacon()) {
        return refuse(RefusalCode::ClaimInvalid, "a beacon of this log", "another");
    }
    match behaviour {
        NodeBehaviour::RefusesClaims(code) => return refuse(code, "something else", "this"),
        NodeBehaviour::FalseBeacon => return refuse(RefusalCode::Overloaded, "something else", "this"),
        _ => {}
    }
    let material = cluster.material();
    let context = dstack_attest::VerifyContext {
        now: (cluster.now())(),
        roots: &material.roots,
        collateral: &material.collateral,
        tcb: &material.tcb,
    };
    let proven = dstack_attest::verify(&claim.evidence, &context).unwrap();
    assert_eq!((proven.report_data(), proven.app_id()), (&claim.report_data(&CLUSTER), Some(claim.app_id)));
    dstack_certificates::identity::verify_plain(&claim.app_pk, &claim.digest(&CLUSTER), &claim.sig).unwrap();
    let identity = k256::ecdsa::SigningKey::from_slice(&IDENTITY).unwrap();
    let (signature, recovery) = identity.sign_prehash_recoverable(&claim.object().identity_digest().unwrap());
    (StatusCode::OK, [signature.to_bytes().as_slice(), &[recovery.to_byte()]].concat())
}

async fn serve_release(
    Extension(cluster): Extension<Arc<Cluster>>,
    Extension(behaviour): Extension<Arc<Mutex<NodeBehaviour>>>,
    Extension(peer): Extension<ClientPeer>,
    headers: HeaderMap,
    body: Bytes,
) -> Answer {
    let behaviour = *behaviour.lock().unwrap();
    cluster.asked.fetch_add(1, Ordering::SeqCst);
    cluster.request_ids.lock().unwrap().push(headers[REQUEST_ID_HEADER].to_str().unwrap().to_owned());
    if let Some(answer) = scripted_failure(behaviour).await {
        return answer;
    }
    let mut ask = ReleaseAsk::decode(&body).unwrap();
    match behaviour {
        NodeBehaviour::OwnBeacon => return refuse(RefusalCode::AppRevoked, "something else", "this"),
        NodeBehaviour::OwnBeaconAndReceipt => {
            return (StatusCode::OK, ReleaseAnswer { receipt: cluster.record(&ask), outs: Vec::new() }.encode());
        }
        NodeBehaviour::SpoilsAll => ask.exclude.clear(),
        NodeBehaviour::NeedsHolder(index) if ask.exclude.contains(&NodeIndex(index)) => {
            return refuse(RefusalCode::Overloaded, "a partial", "none");
        }
        _ if ask.request.beacon_pos > BEACON_POS => return refuse(RefusalCode::NotYet, "a beacon that is applied", "a later one"),
        _ => {}
    }
    let Some(AttestedClient { identity, evidence, spki, session: Some(BEACON_POS) }) = peer.attested else {
        return refuse(RefusalCode::NotASession, "a session", "none");
    };
    cluster.session_keys.lock().unwrap().insert(spki.to_vec());
    assert_eq!(ask.request.evidence_hash, evidence_hash(&evidence));
    assert_eq!((ask.request.beacon_pos, ask.request.beacon), (BEACON_POS, beacon()));
    let key = p256::ecdsa::VerifyingKey::from_public_key_der(&spki).unwrap();
    key.verify(&ask.request.encode(), &p256::ecdsa::Signature::from_slice(&ask.sig).unwrap()).unwrap();
    if identity.app_id() != Some(ask.request.app_id) {
        return refuse(RefusalCode::AppIdMismatch, &format!("{:?}", identity.app_id()), &ask.request.app_id.to_string());
    }
    let holders: Vec<u16> = (1..=HOLDERS).filter(|index| !ask.exclude.contains(&NodeIndex(*index))).collect();
    if holders.len() < THRESHOLD {
        return refuse(RefusalCode::NotEnoughPartials, "2 holders", &holders.len().to_string());
    }
    let mut receipt = cluster.record(&ask);
    let mut outs: Vec<Out> = holders.iter().take(THRESHOLD).map(|index| cluster.partial(*index, &ask, &receipt)).collect();
    match behaviour {
        NodeBehaviour::RecordsOnly => return refuse(RefusalCode::NotEnoughPartials, "2 holders", "1"),
        NodeBehaviour::ReceiptOfAnother => receipt.intent.beacon_pos += 1,
        NodeBehaviour::ReceiptOfItsOwnLog => {
            let mut frontier = Frontier::new();
            let record = Record { pos: 0, ..receipt.record };
            let nodes = frontier.append_batch(&[record.leaf()]).unwrap();
            receipt = make_receipt(receipt.intent, record, &nodes, nodes.size()).unwrap();
        }
        NodeBehaviour::SpoilsAll => outs.iter_mut().for_each(|out| out.ct[0] ^= 1),
        NodeBehaviour::SpoilsOthers => outs.iter_mut().filter(|out| out.index != NodeIndex(1)).for_each(|out| out.ct[0] ^= 1),
        _ => {}
    }
    (StatusCode::OK, ReleaseAnswer { receipt, outs }.encode())
}
