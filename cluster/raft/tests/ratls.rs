//! Raft over what the simulator replaces: RA-TLS on loopback, stores on disk, and audit segments.
//!
//! Real sockets and threads are the subject, so the clock is real too, and a busy machine may cause an election at any moment.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots};
use dstack_emulator::{Host, Measured, SoftwareRoots, Validity};
use dstack_ledger::{ClusterDefinition, Effect, KmsMachine, Leaf};
use dstack_protocol::{
    ClusterId, NodeIndex, Seat, UnixMillis, Wire as _,
    ceremony::{Message, MessageKind},
    codec::sha256,
    command::{Command, CommandAnswer},
    governance::{Action, ActionKind, Object},
    state::{ProofRow, State},
};
use dstack_raft::{
    AppliedAt, AppliedObserver, Committed, Halt, LeafSink, Parts, ProposeError, RaftConfig, RaftHandle, RpcKind, Transport, TransportError,
    audit_log::AuditLog,
    peers::{self, Peers},
};
use dstack_ratls::{
    AttestVerifier, CertificateSource, CertifiedIdentity, HelloIdentity, Limits, Now, Server,
    attest_verifier::TrustMaterial,
    hello::ExpectedPeer,
    peer_client::{PeerDialer, PeerLimits},
    server::Setup,
};
use dstack_secret::Secret;
use dstack_storage::{EngineKind, LogStore, LogWriter, RecordKey, StoreConfig};
use dstack_test_keys::genesis;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const NOW: UnixMillis = UnixMillis(1_790_000_000_000);
const PATIENCE: Duration = Duration::from_secs(60);

/// The audit log of a node. If told to, it pretends to defer every leaf, and notes that a crash would lose some.
#[derive(Clone)]
struct Sink {
    audit: AuditLog,
    defers: Arc<AtomicBool>,
    is_unflushed: Arc<AtomicBool>,
}

impl LeafSink for Sink {
    fn append(&mut self, leaves: &[Leaf]) -> io::Result<()> {
        LeafSink::append(&mut self.audit, leaves)?;
        self.is_unflushed.store(false, SeqCst);
        Ok(())
    }

    fn defer(&mut self, leaves: &[Leaf]) -> bool {
        let is_deferred = self.defers.load(SeqCst) && self.append(leaves).is_ok();
        self.is_unflushed.fetch_or(is_deferred, SeqCst);
        is_deferred
    }

    fn skip_to(&mut self, size: u64) -> io::Result<()> {
        LeafSink::skip_to(&mut self.audit, size)
    }
}

/// Records its calls, each command with the number of leaves that the audit log had by then.
struct Observer {
    audit: AuditLog,
    applied: Mutex<Vec<(AppliedAt, u64)>>,
    restored: Mutex<Vec<u64>>,
}

impl AppliedObserver for Observer {
    fn applied(&self, at: AppliedAt, _effects: Vec<Effect>) {
        self.applied.lock().unwrap().push((at, self.audit.next()));
    }

    fn restored(&self, index: u64) {
        self.restored.lock().unwrap().push(index);
    }
}

struct World {
    roots: SoftwareRoots,
    definition: Arc<ClusterDefinition>,
    dir: TempDir,
}

struct Node {
    seat: u16,
    engine: EngineKind,
    raft: RaftHandle,
    peers: Arc<Peers>,
    sink: Sink,
    observer: Arc<Observer>,
    address: SocketAddr,
    server: JoinHandle<()>,
    shutdown: CancellationToken,
}

fn now() -> Now {
    Arc::new(|| NOW)
}

fn node_key(seat: u16) -> [u8; 32] {
    [seat as u8; 32]
}

impl World {
    fn new() -> Self {
        let seed = Secret::from_fn(|bytes: &mut [u8; 32]| bytes.fill(1));
        let roots = SoftwareRoots::from_seed(&seed, Validity::around(NOW.0 / 1000)).unwrap();
        let definition = Arc::new(ClusterDefinition::new(&genesis::document(3).encode(), genesis::COLLATERAL).unwrap());
        Self { roots, definition, dir: tempfile::tempdir().unwrap() }
    }

    /// Each test has a cluster id of its own, because the port of a killed node may go to a node of another test.
    fn hello(&self, seat: u16) -> HelloIdentity {
        self.hello_from(seat, seat)
    }

    /// The node on the machine and with the key of `origin`, which claims `seat`.
    fn hello_from(&self, origin: u16, seat: u16) -> HelloIdentity {
        let cluster_id = ClusterId(sha256(&[self.dir.path().as_os_str().as_encoded_bytes()]));
        let host = Host::tdx(&format!("machine {origin}"), &self.roots).unwrap();
        let attest = move |data| host.evidence(&Measured::executable(b"node binary"), &data, NOW).map_err(|error| error.to_string());
        HelloIdentity::new(cluster_id, Seat(seat), node_key(origin), Arc::new(attest))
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

    async fn store(&self, seat: u16, engine: EngineKind) -> LogStore {
        let dir = self.dir.path().join(seat.to_string());
        std::fs::create_dir_all(&dir).unwrap();
        let key = RecordKey::new(Secret::from_fn(|bytes: &mut [u8; 32]| bytes.fill(seat as u8)));
        // The threads of an earlier run release the files some time after its end.
        eventually("free store", || LogStore::open(&StoreConfig::new(engine, dir.join("store")), &key).ok()).await
    }

    /// Starts the node of `seat` on the files that it had before.
    async fn node(&self, seat: u16, engine: EngineKind) -> Node {
        self.try_node(seat, engine).await.unwrap()
    }

    async fn try_node(&self, seat: u16, engine: EngineKind) -> Result<Node, String> {
        let (store, dir) = (self.store(seat, engine).await, self.dir.path().join(seat.to_string()));
        let writer = Arc::new(LogWriter::start(Arc::new(store), 1024).unwrap());
        let audit = AuditLog::open(dir.join("audit"), None).unwrap();
        let sink = Sink { audit: audit.clone(), defers: Arc::default(), is_unflushed: Arc::default() };
        let observer = Arc::new(Observer { audit, applied: Mutex::default(), restored: Mutex::default() });
        let peers = Arc::new(Peers::new());
        let raft = RaftHandle::start(Parts {
            seat: Seat(seat),
            config: RaftConfig { log_kept_entries: 0, ..RaftConfig::default() },
            writer,
            machine: KmsMachine::new(Arc::clone(&self.definition)),
            sink: Box::new(sink.clone()),
            observer: observer.clone(),
            transport: peers.clone(),
            node_key: [0; 32],
            phase: dstack_ledger::start::Phase::Member,
            now: Arc::new(dstack_protocol::UnixMillis::default),
            vouched: Arc::new(|_| Box::pin(async { Ok(()) })),
            electorate: None,
        })
        .await
        .map_err(|error| error.to_string())?;
        let setup = Setup {
            source: self.source(seat),
            node_verifier: self.peer_verifier(),
            client_verifier: self.peer_verifier(),
            now: now(),
            limits: Limits::default(),
            verifier_threads: 1,
            hello: self.hello(seat),
            node_router: peers::router(raft.clone(), Arc::new(|_, peer| peer.hello.node_key == node_key(peer.hello.seat.0))),
            client_router: axum::Router::new(),
        };
        let server = Server::bind("127.0.0.1:0".parse().unwrap(), setup).await.unwrap();
        let (address, shutdown) = (server.local_address().unwrap(), CancellationToken::new());
        let server = tokio::spawn(server.run(shutdown.clone()));
        Ok(Node { seat, engine, raft, peers, sink, observer, address, server, shutdown })
    }

    /// Three connected nodes that have applied the genesis document.
    async fn formed(&self, engines: [EngineKind; 3]) -> Vec<Node> {
        let nodes = futures::future::join_all((1..).zip(engines).map(|(seat, engine)| self.node(seat, engine))).await;
        self.connect(&nodes);
        nodes[0].raft.initialize(&(1..=3).map(Seat).collect()).await.unwrap();
        commit(&nodes[0], self.definition.command(), &mut 0).await;
        nodes
    }

    /// Gives every node of `nodes` a client for each of the others.
    fn connect(&self, nodes: &[Node]) {
        for node in nodes {
            let limits = PeerLimits { backoff_max: Duration::from_millis(200), ..PeerLimits::default() };
            let dialer = PeerDialer::new(self.source(node.seat), self.peer_verifier(), now(), self.hello(node.seat), limits).unwrap();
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

impl Node {
    /// Ends the node as a crash would, and returns what starts it again.
    async fn kill(self) -> (u16, EngineKind) {
        self.shutdown.cancel();
        self.raft.stop().await;
        tokio::time::timeout(PATIENCE, self.server).await.unwrap().unwrap();
        (self.seat, self.engine)
    }

    /// The leaves, once this node has every acknowledged one.
    async fn leaves(&self) -> Vec<Leaf> {
        self.raft.linearizable_read(PATIENCE).await.unwrap();
        self.sink.audit.read_range(0, 1000, 1 << 20).unwrap()
    }

    async fn state(&self) -> Arc<Vec<u8>> {
        self.raft.linearizable_read(PATIENCE).await.unwrap();
        self.raft.with_state(KmsMachine::snapshot).unwrap()
    }
}

/// A command that needs no signature. It is the message of a node that does not exist, and the log records its rejection in one leaf.
fn marker(number: u8) -> Command {
    Command::Ceremony(Message { kind: MessageKind::Live, index: NodeIndex(0x7fff), inst: [number; 32], body: Vec::new(), sig: [0; 64] })
}

/// The numbers of the markers among `leaves`, in their order.
fn markers(leaves: &[Leaf]) -> Vec<u8> {
    leaves.iter().filter_map(|leaf| Some(Message::decode(&leaf.body).ok()?.inst[0])).collect()
}

/// Proposes `command`. An election can leave the outcome unknown; that is counted in `retries`, and tried again.
async fn commit(node: &Node, command: Command, retries: &mut usize) -> Committed {
    let started = Instant::now();
    loop {
        match node.raft.propose(command.encode(), PATIENCE).await {
            Err(ProposeError::Unknown { .. }) if started.elapsed() < PATIENCE => *retries += 1,
            outcome => return outcome.unwrap(),
        }
    }
}

/// Asserts that the audit log of `node` has the markers below `count` in order, and no more repeats than there were `retries`.
async fn has_markers(node: &Node, count: u8, retries: usize) {
    let mut found = markers(&node.leaves().await);
    assert!(found.len() <= usize::from(count) + retries, "a command that was proposed once was applied twice: {found:?}");
    let mut seen = BTreeSet::new();
    found.retain(|number| seen.insert(*number));
    assert_eq!(found, Vec::from_iter(0..count));
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_agree_over_attested_connections() {
    let world = World::new();
    let mut nodes = world.formed([EngineKind::Sled, EngineKind::Redb, EngineKind::Memory]).await;
    let mut retries = 0;
    for number in 0..30 {
        let node = &nodes[usize::from(number) % 3];
        let answer = CommandAnswer::decode(&commit(node, marker(number), &mut retries).await.response).unwrap();
        assert_eq!(markers(&node.leaves().await[answer.outcomes[0].pos as usize..][..1]), [number]);
    }
    for node in &nodes {
        has_markers(node, 30, retries).await;
        // Each command has one leaf, which the audit log had before the observer was told.
        let applied = node.observer.applied.lock().unwrap();
        assert!(applied.len() > 30 && (1..).zip(&*applied).all(|(count, (_, stored))| *stored >= count), "{applied:?}");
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
    let claim = world.hello_from(99, liar.seat);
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
    nodes.remove(at).kill().await;
    commit(&nodes[0], marker(30), &mut retries).await;
    for node in &nodes {
        has_markers(node, 31, retries).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_start_from_their_logs_and_snapshots_on_sled() {
    start_from_logs_and_snapshots(EngineKind::Sled).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_start_from_their_logs_and_snapshots_on_redb() {
    start_from_logs_and_snapshots(EngineKind::Redb).await;
}

/// The thief has the key of the store, so his records authenticate.
#[tokio::test(flavor = "multi_thread")]
async fn a_stored_snapshot_is_checked_like_a_received_one() {
    let world = World::new();
    let mut nodes = world.formed([EngineKind::Redb; 3]).await;
    commit(&nodes[0], Command::Checkpoint, &mut 0).await;
    eventually("snapshot", || nodes[0].raft.status().snapshot_index).await;
    let (seat, engine) = nodes.remove(0).kill().await;

    let store = world.store(seat, engine).await;
    let (record, bytes) = store.load_snapshot(u64::MAX).unwrap().unwrap();
    let mut state = State::from_bytes(&bytes).unwrap();
    let (cluster_id, object) = (*world.definition.cluster_id(), Object::Custodians);
    let (kind, body) = (ActionKind::SetCustodians, b"the thief's keys".to_vec());
    let action = Action { cluster_id, kind, object: object.clone(), base_version: 0, body, not_after: NOW };
    state.governance.versions.insert(object.clone(), 1);
    state.governance.proofs.insert(object, ProofRow { action, operators: 0, approvals: Vec::new(), monos: Vec::new() });
    store.save_snapshot(&record.meta, &state.to_bytes()).unwrap();
    drop(store);

    let refusal = world.try_node(seat, engine).await.map(drop).unwrap_err();
    assert!(refusal.contains("snapshot: governance"), "{refusal}");
}

async fn start_from_logs_and_snapshots(engine: EngineKind) {
    let world = World::new();
    let mut nodes = world.formed([engine; 3]).await;
    let (mut retries, mut term) = (0, 0);
    for number in 0..50 {
        term = commit(&nodes[0], marker(number), &mut retries).await.term;
    }
    assert!(nodes.iter().all(|node| node.raft.status().snapshot_index.is_none()), "a snapshot without a checkpoint");

    // After a full stop the log is replayed, and the leader must be elected again, so that no log id is used twice.
    nodes = restart(&world, nodes).await;
    assert!(commit(&nodes[1], marker(50), &mut retries).await.term > term);
    for node in &nodes {
        has_markers(node, 51, retries).await;
    }
    assert!(nodes.iter().any(|node| node.observer.applied.lock().unwrap().iter().any(|(at, _)| at.replayed)), "nothing was replayed");

    // A snapshot is the state at a checkpoint and nothing else. A node that has missed the purged entries is sent it.
    let (lagging, _) = nodes.remove(2).kill().await;
    commit(&nodes[0], marker(51), &mut retries).await;
    let checkpoint = commit(&nodes[0], Command::Checkpoint, &mut retries).await.index;
    commit(&nodes[0], marker(52), &mut retries).await;
    for node in &nodes {
        eventually("purged log", || (node.raft.status().purged_index == Some(checkpoint)).then_some(())).await;
        assert_eq!(node.raft.status().snapshot_index, Some(checkpoint));
    }
    nodes.push(world.node(lagging, engine).await);
    world.connect(&nodes);
    let state = nodes[0].state().await;
    assert_eq!(nodes[2].state().await, state);
    assert_eq!(*nodes[2].observer.restored.lock().unwrap(), [checkpoint]);

    // Each node starts from its snapshot, whether it took or received it.
    for node in &restart(&world, nodes).await {
        assert_eq!(node.state().await, state);
        assert_eq!(*node.observer.restored.lock().unwrap(), [checkpoint]);
    }
}

/// Kills all nodes, and then starts them again.
async fn restart(world: &World, nodes: Vec<Node>) -> Vec<Node> {
    let stopped = futures::future::join_all(nodes.into_iter().map(Node::kill)).await;
    let nodes = futures::future::join_all(stopped.into_iter().map(|(seat, engine)| world.node(seat, engine))).await;
    world.connect(&nodes);
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_flushes_deferred_leaves_on_demand_and_every_node_in_the_end() {
    let world = World::new();
    let nodes = world.formed([EngineKind::Memory; 3]).await;
    nodes.iter().for_each(|node| node.sink.defers.store(true, SeqCst));
    for (number, node) in (0..).zip(&nodes) {
        let done = commit(node, marker(number), &mut 0).await;
        assert!(node.raft.wait_applied(done.index, PATIENCE).await.unwrap());
        let before = *node.raft.watch_leadership().borrow();
        node.raft.secure_leaves().await.unwrap();
        let was_follower = !before.is_leader && *node.raft.watch_leadership().borrow() == before;
        assert!(!was_follower || !node.sink.is_unflushed.load(SeqCst), "seat {}", node.seat);
    }
    eventually("flush of the deferred leaves", || nodes.iter().all(|node| !node.sink.is_unflushed.load(SeqCst)).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_of_the_raft_core_is_reported_as_a_halt() {
    let world = World::new();
    let node = world.node(1, EngineKind::Memory).await;
    node.raft.dangerous_panic().await;
    assert_eq!(eventually("halt", || node.raft.watch_halt().borrow().clone()).await, Halt::Panicked);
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
