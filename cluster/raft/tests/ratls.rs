//! Three Raft nodes over RA-TLS on loopback, with on-disk stores and audit segments.
//!
//! Real sockets and threads are the subject, so the clock is real too, and a busy machine may cause an election at any moment.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots};
use dstack_emulator::{Host, Measured, SoftwareRoots, Validity};
use dstack_ledger::{Applied, Leaf, Machine};
use dstack_protocol::{ClusterId, Seat, UnixMillis};
use dstack_raft::{
    NoObserver, Parts, ProposeError, RaftConfig, RaftHandle, RpcKind, Transport, TransportError,
    audit_log::AuditLog,
    peers::{self, Peers},
};
use dstack_ratls::{
    AttestVerifier, CertificateSource, CertifiedIdentity, HelloIdentity, HelloSigner as _, Limits, Now, Server,
    attest_verifier::TrustMaterial,
    hello::ExpectedPeer,
    peer_client::{PeerDialer, PeerLimits},
    server::Setup,
};
use dstack_secret::Secret;
use dstack_storage::{EngineKind, LogStore, LogWriter, RecordKey, StoreConfig};
use ed25519_dalek::SigningKey;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const NOW: UnixMillis = UnixMillis(1_790_000_000_000);
const CLUSTER: ClusterId = ClusterId([0xc1; 32]);
const PATIENCE: Duration = Duration::from_secs(60);

/// Keeps every command once; its answer is their number.
#[derive(Default)]
struct Journal {
    commands: Vec<Vec<u8>>,
    /// Commands that were applied a second time.
    repeats: u32,
}

impl Machine for Journal {
    type Effect = ();

    fn apply(&mut self, command: &[u8]) -> Applied<()> {
        if self.commands.iter().any(|kept| kept == command) {
            self.repeats += 1;
            return Applied { response: self.size().to_be_bytes().to_vec(), leaves: vec![], effects: vec![] };
        }
        let leaf = Leaf { pos: self.size(), record: b"record".to_vec(), body: command.to_vec() };
        self.commands.push(command.to_vec());
        Applied { response: self.size().to_be_bytes().to_vec(), leaves: vec![leaf], effects: vec![] }
    }

    fn snapshot(&self) -> Arc<Vec<u8>> {
        Arc::new(self.commands.iter().flat_map(|command| [&[command.len() as u8][..], command].concat()).collect())
    }

    fn restored(&self, mut snapshot: &[u8]) -> Result<Self, String> {
        let mut commands = Vec::new();
        while let Some((length, rest)) = snapshot.split_first() {
            let (command, rest) = rest.split_at_checked(usize::from(*length)).ok_or("truncated")?;
            commands.push(command.to_vec());
            snapshot = rest;
        }
        Ok(Self { commands, repeats: 0 })
    }

    fn at_checkpoint(&self) -> bool {
        self.commands.last().is_some_and(|command| command == b"checkpoint")
    }

    fn size(&self) -> u64 {
        self.commands.len() as u64
    }
}

type Handle = RaftHandle<Journal, NoObserver, Peers>;

struct World {
    roots: SoftwareRoots,
}

struct Node {
    seat: u16,
    raft: Handle,
    peers: Arc<Peers>,
    audit: AuditLog,
    address: SocketAddr,
    server: JoinHandle<()>,
    shutdown: CancellationToken,
    _dir: TempDir,
}

fn now() -> Now {
    Arc::new(|| NOW)
}

fn node_key(seat: u16) -> SigningKey {
    SigningKey::from_bytes(&[seat as u8; 32])
}

fn hello(seat: u16) -> HelloIdentity {
    HelloIdentity { cluster_id: CLUSTER, seat: Seat(seat), signer: Arc::new(node_key(seat)) }
}

impl World {
    fn new() -> Self {
        let seed = Secret::from_fn(|bytes: &mut [u8; 32]| bytes.fill(1));
        Self { roots: SoftwareRoots::from_seed(&seed, Validity::around(NOW.0 / 1000)).unwrap() }
    }

    fn peer_verifier(&self) -> Arc<AttestVerifier> {
        let roots = TrustRoots::production().with_software_root(self.roots.tdx_root_der()).unwrap();
        let collateral = CollateralBundle::parse(self.roots.bundle()).unwrap();
        Arc::new(AttestVerifier::new(TrustMaterial { roots, collateral, tcb: TcbPolicy::default() }))
    }

    fn source(&self, seat: u16) -> Arc<CertificateSource> {
        let host = Host::tdx(&format!("machine {seat}"), &self.roots).unwrap();
        let measured = Measured::executable(b"node binary");
        let certificate = CertifiedIdentity::for_node(NOW, Duration::from_secs(3600), |report_data| {
            host.evidence(&measured, &report_data, NOW).map_err(|error| error.to_string())
        });
        CertificateSource::new(certificate.unwrap())
    }

    async fn node(&self, seat: u16, engine: EngineKind) -> Node {
        let dir = tempfile::tempdir().unwrap();
        let key = RecordKey::new(Secret::from_fn(|bytes: &mut [u8; 32]| bytes.fill(seat as u8)));
        let store = LogStore::open(&StoreConfig::new(engine, dir.path().join("store")), &key).unwrap();
        let writer = Arc::new(LogWriter::start(Arc::new(store), 1024).unwrap());
        let audit = AuditLog::open(dir.path().join("audit"), None).unwrap();
        let peers = Arc::new(Peers::new());
        let raft = Handle::start(Parts {
            seat: Seat(seat),
            config: RaftConfig { log_kept_entries: 0, ..RaftConfig::default() },
            writer,
            machine: Journal::default(),
            sink: Box::new(audit.clone()),
            observer: Arc::new(NoObserver),
            transport: Arc::clone(&peers),
            votes: true,
            now: Arc::new(dstack_protocol::UnixMillis::default),
            vouched: Arc::new(|_| Box::pin(async { Ok(()) })),
            electorate: None,
        })
        .await
        .unwrap();
        let setup = Setup {
            source: self.source(seat),
            node_verifier: self.peer_verifier(),
            client_verifier: self.peer_verifier(),
            now: now(),
            limits: Limits::default(),
            verifier_threads: 1,
            hello: hello(seat),
            node_router: peers::router(raft.clone(), Arc::new(|_, peer| peer.hello.node_key == node_key(peer.hello.seat.0).node_key())),
            client_router: axum::Router::new(),
        };
        let server = Server::bind("127.0.0.1:0".parse().unwrap(), setup).await.unwrap();
        let (address, shutdown) = (server.local_address().unwrap(), CancellationToken::new());
        let server = tokio::spawn(server.run(shutdown.clone()));
        Node { seat, raft, peers, audit, address, server, shutdown, _dir: dir }
    }

    /// Gives every node of `nodes` a client for each of the others.
    fn connect(&self, nodes: &[Node]) {
        for node in nodes {
            let limits = PeerLimits { backoff_max: Duration::from_millis(200), ..PeerLimits::default() };
            let dialer = PeerDialer::new(self.source(node.seat), self.peer_verifier(), now(), hello(node.seat), limits).unwrap();
            for other in nodes.iter().filter(|other| other.seat != node.seat) {
                let expected = ExpectedPeer { seat: Some(Seat(other.seat)), node_key: None };
                node.peers.set(Seat(other.seat), dialer.peer(other.address, expected));
            }
        }
    }
}

async fn eventually<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(started.elapsed() < PATIENCE, "no {what} within {PATIENCE:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Proposes `command` and returns the response. An election can leave the outcome unknown; that is counted in `retries`, and tried again.
async fn commit(node: &Node, command: &str, retries: &mut u32) -> Vec<u8> {
    loop {
        match node.raft.propose(command.into(), PATIENCE).await {
            Err(ProposeError::Unknown { .. }) if *retries < 10 => *retries += 1,
            outcome => return outcome.unwrap().response,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_agree_over_attested_connections() {
    let world = World::new();
    let mut nodes =
        vec![world.node(1, EngineKind::Sled).await, world.node(2, EngineKind::Redb).await, world.node(3, EngineKind::Memory).await];
    world.connect(&nodes);
    nodes[0].raft.initialize(&(1..=3).map(Seat).collect()).await.unwrap();
    let mut retries = 0;
    for number in 0..30u64 {
        let response = commit(&nodes[number as usize % 3], &format!("command {number}"), &mut retries).await;
        assert_eq!(response, (number + 1).to_be_bytes());
    }
    for node in &nodes {
        node.raft.linearizable_read(PATIENCE).await.unwrap();
        assert_eq!(node.raft.with_state(|journal| journal.commands.len()).unwrap(), 30);
    }
    // Leaves are in the segment files of every node, in order.
    for node in &nodes {
        let leaves = node.audit.read_range(0, 100, 1 << 20).unwrap();
        assert_eq!(leaves.len(), 30);
        assert_eq!(leaves[29].body, b"command 29");
    }

    // An RPC that names a third member as its sender is refused over the wire, with its code.
    let leader = eventually("leader", || nodes[0].raft.leader()).await;
    let liar = nodes.iter().find(|node| Seat(node.seat) != leader).unwrap();
    let victim = nodes.iter().find(|node| Seat(node.seat) != leader && node.seat != liar.seat).unwrap();
    // version, vote {term 1, leader's seat, committed}, no previous entry, no commit position, no entries.
    let forged = vec![1, 1, leader.0 as u8, 1, 0, 0, 0];
    let refused = liar.peers.call(Seat(victim.seat), RpcKind::Append, forged, PATIENCE).await;
    let Err(TransportError::Refused { to, code, .. }) = refused else { panic!("{refused:?}") };
    assert_eq!((to, code.as_str()), (victim.seat, "raft.not-the-peer"));

    // Attested code that claims a member's seat with a key that was not admitted for it: it may propose, ask where the log is, and nothing else.
    let claim = HelloIdentity { signer: Arc::new(node_key(99)), ..hello(liar.seat) };
    let dialer = PeerDialer::new(world.source(99), world.peer_verifier(), now(), claim, PeerLimits::default()).unwrap();
    let stranger = Peers::new();
    stranger.set(Seat(victim.seat), dialer.peer(victim.address, ExpectedPeer::default()));
    for kind in RpcKind::ALL {
        let answer = stranger.call(Seat(victim.seat), kind, vec![], PATIENCE).await;
        let expected = if matches!(kind, RpcKind::Propose | RpcKind::Position) { "raft.malformed" } else { "raft.not-admitted" };
        assert!(matches!(&answer, Err(TransportError::Refused { code, .. }) if code == expected), "{kind}: {answer:?}");
    }

    // The leader dies with its connections; the others go on.
    let at = nodes.iter().position(|node| Seat(node.seat) == leader).unwrap();
    let dead = nodes.remove(at);
    dead.shutdown.cancel();
    dead.raft.stop().await;
    tokio::time::timeout(PATIENCE, dead.server).await.unwrap().unwrap();
    commit(&nodes[0], "after", &mut retries).await;
    for node in &nodes {
        let repeats = || node.raft.with_state(|journal| (journal.commands.len() == 31).then_some(journal.repeats)).unwrap();
        assert!(eventually("complete journal", repeats).await <= retries, "a command that was proposed once was applied twice");
    }
    for node in nodes {
        node.raft.shutdown(Duration::from_secs(1)).await;
        node.shutdown.cancel();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_seat_is_told_from_one_that_may_have_acted() {
    let world = World::new();
    let nodes = vec![world.node(1, EngineKind::Memory).await, world.node(2, EngineKind::Memory).await];
    world.connect(&nodes);
    let unknown = nodes[0].peers.call(Seat(9), RpcKind::Vote, vec![], PATIENCE).await;
    assert!(matches!(unknown, Err(TransportError::Unreachable { to: 9, .. })), "{unknown:?}");
    let malformed = nodes[0].peers.call(Seat(2), RpcKind::Vote, vec![7], PATIENCE).await;
    assert!(matches!(&malformed, Err(TransportError::Refused { code, .. }) if code == "raft.malformed"), "{malformed:?}");
    nodes[1].shutdown.cancel();
    let started = Instant::now();
    loop {
        match nodes[0].peers.call(Seat(2), RpcKind::Vote, vec![7], Duration::from_secs(1)).await {
            Err(TransportError::Closed { .. }) => break,
            other => assert!(started.elapsed() < PATIENCE, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
