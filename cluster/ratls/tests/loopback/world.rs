//! Test fixture: software roots, a listening node and its clients.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::Extension;
use axum::routing::{get, post};
use axum::{Router, body::Bytes};
use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots};
use dstack_emulator::{Host, Measured, SoftwareRoots, Validity};
use dstack_protocol::{ClusterId, Seat, UnixMillis};
use dstack_ratls::attest_verifier::{Beacons, TrustMaterial};
use dstack_ratls::client::{ClientDialer, ClientRequest};
use dstack_ratls::hello::Attest;
use dstack_ratls::peer_client::{PeerClient, PeerDialer, PeerLimits};
use dstack_ratls::server::{ServerHandle, Setup};
use dstack_ratls::{
    AttestVerifier, CertificateSource, CertifiedIdentity, ClientPeer, HelloIdentity, Limits, NodePeer, Now, PeerVerifier, Server,
};
use dstack_secret::Secret;
use hyper::Method;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::clock::{PATIENCE, StoppedClock, until};

pub const NOW_MS: u64 = 1_790_000_000_000;
pub const CLUSTER: ClusterId = ClusterId([0xc1; 32]);
pub const BEACON_POS: u64 = 77;
pub const BEACON: [u8; 32] = [0xbe; 32];
pub const COMPOSE: &[u8] = br#"{"manifest_version":2,"name":"app"}"#;
pub const NODE_BINARY: &[u8] = b"node binary";
pub const SECOND: Duration = Duration::from_secs(1);
/// Nobody listens here, and the kernel hands this port to no other test.
pub const CLOSED: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

pub struct World {
    pub roots: SoftwareRoots,
    /// The wall clock, which is independent of the runtime's.
    clock: Arc<AtomicU64>,
    _stopped: StoppedClock,
}

struct OneBeacon;

impl Beacons for OneBeacon {
    fn cluster_id(&self) -> ClusterId {
        CLUSTER
    }

    fn beacon(&self, beacon_pos: u64) -> Option<[u8; 32]> {
        (beacon_pos == BEACON_POS).then_some(BEACON)
    }
}

impl World {
    pub fn new() -> Self {
        let roots = SoftwareRoots::from_seed(&Secret::from_fn(|bytes| bytes.fill(1)), Validity::around(NOW_MS / 1000)).unwrap();
        Self { roots, clock: Arc::new(AtomicU64::new(NOW_MS)), _stopped: StoppedClock::new() }
    }

    pub fn now(&self) -> Now {
        let clock = Arc::clone(&self.clock);
        Arc::new(move || UnixMillis(clock.load(Ordering::SeqCst)))
    }

    pub fn advance(&self, by: Duration) {
        self.clock.fetch_add(by.as_millis() as u64, Ordering::SeqCst);
    }

    pub fn material(&self) -> TrustMaterial {
        let roots = TrustRoots::production().with_software_root(self.roots.tdx_root_der()).unwrap();
        let roots = roots.with_software_root(self.roots.nitro_root_der()).unwrap();
        TrustMaterial { roots, collateral: CollateralBundle::parse(self.roots.bundle()).unwrap(), tcb: TcbPolicy::default() }
    }

    /// Accepts evidence under the software roots, and nodes only with the right executable.
    pub fn peer_verifier(&self) -> Arc<AttestVerifier> {
        let node_measurement = self.tdx().measurement(&Measured::executable(NODE_BINARY));
        let rule = move |role, identity: &dstack_attest::VerifiedIdentity| {
            let is_client = role == dstack_ratls::PeerRole::Client;
            if is_client || identity.measurement() == node_measurement { Ok(()) } else { Err("another executable".to_owned()) }
        };
        Arc::new(AttestVerifier::new(self.material()).with_beacons(Arc::new(OneBeacon)).with_acceptance(Box::new(rule)))
    }

    pub fn tdx(&self) -> Host {
        Host::tdx("machine", &self.roots).unwrap()
    }

    pub fn evidence(&self, measured: &Measured, report_data: [u8; 64]) -> Result<Vec<u8>, String> {
        self.tdx().evidence(measured, &report_data, (self.now())()).map_err(|error| error.to_string())
    }

    /// The device of a node on `machine`.
    pub fn device(&self, machine: &str) -> Attest {
        let (host, now) = (Host::tdx(machine, &self.roots).unwrap(), self.now());
        Arc::new(move |report_data| {
            host.evidence(&Measured::executable(NODE_BINARY), &report_data, now()).map_err(|error| error.to_string())
        })
    }

    /// A node on the machine of [`Self::source`].
    pub fn hello(&self, seat: u16) -> HelloIdentity {
        HelloIdentity::new(CLUSTER, Seat(seat), node_key(seat), self.device("machine"))
    }

    pub fn node_certificate(&self, lifetime: Duration) -> CertifiedIdentity {
        self.certificate_of(NODE_BINARY, lifetime)
    }

    pub fn certificate_of(&self, executable: &[u8], lifetime: Duration) -> CertifiedIdentity {
        let measured = Measured::executable(executable);
        CertifiedIdentity::for_node((self.now())(), lifetime, |report_data| self.evidence(&measured, report_data)).unwrap()
    }

    pub fn source(&self) -> Arc<CertificateSource> {
        CertificateSource::new(self.node_certificate(Duration::from_secs(3600)))
    }

    pub async fn server(&self, seat: u16, limits: Limits) -> Running {
        // No other process uses this loopback address, so the port stays free after the server has stopped.
        let own = Ipv4Addr::from(0x7f80_0000 | std::process::id());
        self.server_at((own, 0).into(), seat, limits, self.source()).await
    }

    pub async fn server_at(&self, address: SocketAddr, seat: u16, limits: Limits, source: Arc<CertificateSource>) -> Running {
        self.server_judging(address, seat, limits, source, self.peer_verifier()).await
    }

    pub async fn server_judging(
        &self,
        address: SocketAddr,
        seat: u16,
        limits: Limits,
        source: Arc<CertificateSource>,
        client_verifier: Arc<dyn PeerVerifier>,
    ) -> Running {
        let slow_begun = Arc::new(Semaphore::new(0));
        let setup = Setup {
            source: Arc::clone(&source),
            node_verifier: self.peer_verifier(),
            client_verifier,
            now: self.now(),
            limits,
            verifier_threads: 2,
            hello: self.hello(seat),
            node_router: node_router().layer(Extension(Arc::clone(&slow_begun))),
            client_router: client_router(),
        };
        let server = Server::bind(address, setup).await.unwrap();
        let (address, handle, shutdown) = (server.local_address().unwrap(), server.handle(), CancellationToken::new());
        let task = tokio::spawn(server.run(shutdown.clone()));
        Running { address, handle, source, shutdown, task, slow_begun }
    }

    pub fn dialer(&self, seat: u16) -> PeerDialer {
        // Each seat gets a machine of its own, because node connections are limited per machine.
        let host = Host::tdx(&format!("machine-{seat}"), &self.roots).unwrap();
        let evidence = |report_data| {
            host.evidence(&Measured::executable(NODE_BINARY), &report_data, (self.now())()).map_err(|error| error.to_string())
        };
        let certificate = CertifiedIdentity::for_node((self.now())(), Duration::from_secs(3600), evidence).unwrap();
        self.dialer_with(
            HelloIdentity::new(CLUSTER, Seat(seat), node_key(seat), self.device(&format!("machine-{seat}"))),
            CertificateSource::new(certificate),
            PeerLimits { connect_timeout: PATIENCE, ..PeerLimits::default() },
        )
    }

    pub fn dialer_with(&self, hello: HelloIdentity, source: Arc<CertificateSource>, limits: PeerLimits) -> PeerDialer {
        PeerDialer::new(source, self.peer_verifier(), self.now(), hello, limits).unwrap()
    }

    pub fn client(&self, certificate: Option<CertifiedIdentity>) -> ClientDialer {
        ClientDialer::new(certificate.map(CertificateSource::new), self.peer_verifier(), self.now()).unwrap()
    }
}

pub struct Running {
    pub address: SocketAddr,
    pub handle: ServerHandle,
    pub source: Arc<CertificateSource>,
    pub shutdown: CancellationToken,
    pub task: tokio::task::JoinHandle<()>,
    slow_begun: Arc<Semaphore>,
}

impl Running {
    /// Waits until `count` more requests to `/slow` have begun.
    pub async fn slow_requests(&self, count: u32) {
        tokio::time::timeout(PATIENCE, self.slow_begun.acquire_many(count)).await.expect("too few requests began").unwrap().forget();
    }

    /// Waits until the server holds `count` connections.
    pub async fn holds(&self, count: usize) {
        until(&format!("the server holds {count} connections"), async || self.handle.connections() == count).await;
    }

    pub async fn stop(self) {
        self.shutdown.cancel();
        tokio::time::timeout(PATIENCE, self.task).await.unwrap().unwrap();
    }
}

pub fn node_key(seat: u16) -> [u8; 32] {
    [seat as u8; 32]
}

fn node_router() -> Router {
    Router::new().route("/whoami", post(node_whoami)).route("/echo", post(echo)).route("/slow", post(slow))
}

fn client_router() -> Router {
    Router::new().route("/whoami", get(client_whoami)).route("/echo", post(echo))
}

async fn node_whoami(Extension(peer): Extension<NodePeer>) -> String {
    format!("seat {} key {} measurement {}", peer.hello.seat, hex::encode(peer.hello.node_key), hex::encode(peer.identity.measurement()))
}

async fn client_whoami(Extension(peer): Extension<ClientPeer>) -> String {
    match peer.attested {
        None => "anonymous".to_owned(),
        Some(client) => format!("app {:?} session {:?} spki {}", client.identity.app_id(), client.session, hex::encode(&client.spki)),
    }
}

async fn echo(body: Bytes) -> Bytes {
    body
}

/// Answers after as many milliseconds as the body says.
async fn slow(Extension(begun): Extension<Arc<Semaphore>>, body: String) -> String {
    let pause = tokio::time::sleep(Duration::from_millis(body.parse().unwrap()));
    begun.add_permits(1);
    pause.await;
    format!("waited {body}")
}

pub fn get_request(path: &str) -> ClientRequest<'_> {
    ClientRequest {
        method: Method::GET,
        path,
        content_type: "",
        body: hyper::body::Bytes::new(),
        headers: &[],
        answer_bytes_max: 1 << 20,
        timeout: 10 * SECOND,
    }
}

pub fn text(answer: (u16, hyper::body::Bytes)) -> String {
    assert_eq!(answer.0, 200, "{answer:?}");
    String::from_utf8(answer.1.to_vec()).unwrap()
}

pub async fn whoami(peer: &PeerClient) -> Result<String, dstack_ratls::PeerError> {
    peer.post("/whoami", "", 10 * SECOND).await.map(text)
}
