//! The commit of bare intents: the recorder, Raft over RA-TLS, the store, the ledger and the audit log of three nodes.
//!
//! No API of a node records an intent without a release, so the three run in this process, and their writers need no connection.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use dstack_actors::ports::{Later, Log};
use dstack_actors::receipt_cache::ReceiptCache;
use dstack_actors::recorder::Recorder;
use dstack_benches::series::{self, Plan};
use dstack_benches::tls_world::{self, NOW};
use dstack_emulator::{Host, Measured};
use dstack_ledger::Effect;
use dstack_processes::FORMING;
use dstack_protocol::codec::sha256;
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::release::{Intent, KeyClass};
use dstack_protocol::state::State;
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};
use dstack_raft::audit_log::AuditLog;
use dstack_raft::peers::{self, Peers};
use dstack_raft::{AppliedAt, AppliedObserver, Parts, RaftConfig, RaftHandle};
use dstack_ratls::hello::ExpectedPeer;
use dstack_ratls::peer_client::{PeerDialer, PeerLimits};
use dstack_ratls::server::Setup;
use dstack_ratls::{AttestVerifier, CertificateSource, CertifiedIdentity, HelloIdentity, Limits, Now, Server};
use dstack_secret::Secret;
use dstack_storage::{EngineKind, LogStore, LogWriter, RecordKey, StoreConfig};
use dstack_test_cluster::cluster::Cluster;
use dstack_test_keys::{genesis, messages};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const SEATS: [Seat; 3] = [Seat(1), Seat(2), Seat(3)];

static SERIAL: AtomicU64 = AtomicU64::new(0);

/// A new intent for three keys.
fn intent(beacon_pos: u64) -> Intent {
    let req_hash = sha256(&[&SERIAL.fetch_add(1, Ordering::Relaxed).to_be_bytes()]);
    let key_requests = [KeyClass::Disk, KeyClass::Env, KeyClass::K256].map(|class| (class, [0; 32])).into();
    Intent { req_hash, key_requests, ..messages::intent(0, beacon_pos) }
}

pub(super) fn size_bytes() -> usize {
    intent(0).encode().len()
}

/// Intents a second, on a new cluster. The writers are spread over its nodes.
pub(super) fn rate(writers: usize, plan: Plan) -> anyhow::Result<f64> {
    let (dir, (cluster, _)) = (tempfile::tempdir()?, Cluster::with_root(3));
    let beacon_pos = cluster.latest_beacon().0;
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut nodes = Vec::new();
        for seat in SEATS {
            nodes.push(Node::start(&cluster, seat, &dir.path().join(seat.to_string())).await?);
        }
        for (node, other) in nodes.iter().flat_map(|node| nodes.iter().map(move |other| (node, other))) {
            let seat = other.raft.seat();
            node.peers.set(seat, node.dialer.peer(other.address, ExpectedPeer { seat: Some(seat), node_key: None }));
        }
        nodes[0].raft.initialize(&SEATS.into()).await?;
        for node in &nodes {
            node.raft.linearizable_read(FORMING).await?;
        }
        let record = move |recorder: Recorder| async move {
            let outcome = recorder.record(intent(beacon_pos), None).await.map(drop).map_err(|refusal| refusal.code.text());
            (recorder, outcome)
        };
        let series = series::run(nodes.iter().map(|node| node.recorder.clone()).cycle().take(writers).collect(), plan, record).await;
        for node in &nodes {
            node.raft.stop().await;
        }
        ensure!(series.failed() == 0, "intents have failed: {:?}", series.failures);
        Ok(series.rate())
    })
}

struct Node {
    raft: RaftHandle,
    recorder: Recorder,
    peers: Arc<Peers>,
    dialer: PeerDialer,
    address: SocketAddr,
}

impl Node {
    async fn start(cluster: &Cluster, seat: Seat, dir: &Path) -> anyhow::Result<Self> {
        let store = LogStore::open(&StoreConfig::new(EngineKind::Redb, dir.join("raft")), &RecordKey::new(Secret::take(&mut [1; 32])))?;
        let (peers, now, observer): (Arc<Peers>, Now, Arc<Observer>) = (Arc::default(), Arc::new(|| NOW), Arc::default());
        let audit = AuditLog::open(dir.join("audit"), None)?;
        audit.skip_to(cluster.log.size())?;
        let parts = Parts {
            seat,
            config: RaftConfig::default(),
            writer: Arc::new(LogWriter::start(Arc::new(store), 1024)?),
            machine: cluster.log.machine(),
            sink: Box::new(audit.deferring()),
            observer: observer.clone(),
            transport: peers.clone(),
            now: Arc::clone(&now),
            node_key: genesis::node_key(seat.0).verifying_key().to_bytes(),
            phase: dstack_ledger::start::Phase::Member,
            vouched: Arc::new(|_| Box::pin(async { Ok(()) })),
            electorate: None,
        };
        let raft = RaftHandle::start(parts).await?;

        let roots = tls_world::roots();
        let (verifier, host) = (Arc::new(AttestVerifier::new(tls_world::material(&roots))), Host::tdx(&seat.to_string(), &roots)?);
        let evidence = move |report_data: [u8; 64]| {
            host.evidence(&Measured::executable(b"node"), &report_data, NOW).map_err(|error| error.to_string())
        };
        let source = CertificateSource::new(CertifiedIdentity::for_node(NOW, Duration::from_secs(3600), &evidence)?);
        let hello = HelloIdentity::new(cluster.id, seat, genesis::node_key(seat.0).verifying_key().to_bytes(), Arc::new(evidence));
        let dialer = PeerDialer::new(Arc::clone(&source), verifier.clone(), Arc::clone(&now), hello.clone(), PeerLimits::default())?;
        let setup = Setup {
            source,
            node_verifier: verifier.clone(),
            client_verifier: verifier,
            now,
            limits: Limits::default(),
            verifier_threads: 1,
            hello,
            node_router: peers::router(raft.clone(), Arc::new(|_, _| true)),
            client_router: Default::default(),
        };
        let server = Server::bind(SocketAddr::from(([127, 0, 0, 1], 0)), setup).await?;
        let address = server.local_address()?;
        tokio::spawn(server.run(CancellationToken::new()));

        let log = Arc::new(RaftLog { raft: raft.clone(), applied: observer.applied.subscribe() });
        let recorder = Recorder::new(cluster.author(seat.0), log, Arc::clone(&observer.receipts), Arc::new(|_| None));
        Ok(Self { raft, recorder, peers, dialer, address })
    }
}

#[derive(Default)]
struct Observer {
    receipts: Arc<ReceiptCache>,
    applied: watch::Sender<u64>,
}

impl AppliedObserver for Observer {
    fn applied(&self, at: AppliedAt, effects: Vec<Effect>) {
        for effect in effects {
            if let Effect::IntentsRecorded(receipts) = effect {
                self.receipts.post(receipts);
            }
        }
        self.applied.send_replace(at.index);
    }

    fn restored(&self, index: u64) {
        self.applied.send_replace(index);
    }
}

struct RaftLog {
    raft: RaftHandle,
    applied: watch::Receiver<u64>,
}

fn failed(error: impl ToString) -> Refusal {
    Refusal::new(RefusalCode::Internal, "a running Raft", error.to_string())
}

impl Log for RaftLog {
    fn propose(&self, command: Command, timeout: Duration) -> Later<Result<CommandAnswer, Refusal>> {
        let raft = self.raft.clone();
        Box::pin(async move { Ok(CommandAnswer::decode(&raft.propose(command.encode(), timeout).await.map_err(failed)?.response)?) })
    }

    fn show(&self, read: &mut dyn FnMut(Option<&State>)) -> Result<(), Refusal> {
        self.raft.with_state(|machine| read(machine.state())).map_err(failed)
    }

    fn received_size(&self) -> u64 {
        0
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    fn leads(&self) -> bool {
        self.raft.status().leadership.is_leader
    }
}
