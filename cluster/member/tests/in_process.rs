//! Three members in one process: the shipped Raft, state machine and duties over ports that use no socket, no file and no thread.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failed step fails the test")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dstack_actors::ports::{Later, Now, Peers, VerifyEvidence, VerifyNodeEvidence, read};
use dstack_ledger::Leaf;
use dstack_member::joining::{FirstRun, join};
use dstack_member::ports::{Files, HostAnswer, Network, NodeVerifier};
use dstack_member::{Member, Parts, tasks};
use dstack_protocol::ceremony::AdmitBody;
use dstack_protocol::genesis::AllowedNode;
use dstack_protocol::{Refusal, RefusalCode, Seat, UnixMillis};
use dstack_raft::{LeafSink, RaftConfig, RpcKind, Transport, TransportError};
use dstack_secret::Secret;
use dstack_storage::{EngineKind, LogStore, LogWriter, RecordKey, StoreConfig};
use dstack_test_cluster::cluster::{Cluster, DeviceEvidence};
use dstack_test_cluster::{members, run, until};
use dstack_threshold::node_key::NodeKey;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::Instant;

#[test]
fn members_form_a_cluster_and_admit_a_node_that_lost_everything() {
    run(async {
        let (cluster, running) = (Cluster::new(3, 0), Running::default());
        let (born, began) = (cluster.born, Instant::now());
        let now: Now = Arc::new(move || born.plus_ms(began.elapsed().as_millis() as u64));
        let mut nodes = Vec::new();
        for seat in 1..=3 {
            nodes.push(start(&cluster, &running, &now, seat, seat, FirstRun(true)).await);
        }
        for (member, _) in &nodes {
            let has_beacon = || read(&*member.log, |state| state.seats.len() == 3 && state.log_time > UnixMillis(0)).unwrap_or(false);
            until("a beacon and a cosigned tree head", || (has_beacon() && member.heads.certified_size() > 0).then_some(())).await;
        }

        let (old, duties) = nodes.pop().unwrap();
        running.lock().unwrap().remove(&old.seat);
        drop(duties);
        old.raft.stop().await;
        let (new, _duties) = start(&cluster, &running, &now, 3, 33, FirstRun(false)).await;
        let first = &nodes[0].0;
        until("the admission of the new key", || first.is_admitted(new.seat, &new.node_key.public()).then_some(())).await;
        assert!(!first.is_admitted(old.seat, &old.node_key.public()));
        let has_members = || read(&*new.log, |state| !state.members.is_empty()).unwrap_or(false);
        until("a confirmed state", || (has_members() && new.serving().is_ok()).then_some(())).await;
    });
}

type Running = Arc<Mutex<BTreeMap<Seat, Arc<Member<Link>>>>>;

/// Starts a member with an empty store, as on a platform that cannot seal.
async fn start(
    cluster: &Cluster,
    running: &Running,
    now: &Now,
    seat: u8,
    key_seed: u8,
    first_run: FirstRun,
) -> (Arc<Member<Link>>, JoinSet<()>) {
    let secret = || Secret::take(&mut [key_seed; 32]);
    let node_key = Arc::new(NodeKey::new(secret()));
    let link = Arc::new(Link { from: Seat(seat.into()), key: node_key.public(), running: Arc::clone(running) });
    let store = LogStore::open(&StoreConfig::new(EngineKind::Memory, ""), &RecordKey::new(secret())).unwrap();
    let (writer, worker) = LogWriter::stepped(Arc::new(store), 64);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(2)).await;
            worker.turn();
        }
    });
    let collateral_id = cluster.definition.genesis().collateral_id;
    let parts = Parts {
        definition: Arc::clone(&cluster.definition),
        seat: link.from,
        node_key,
        raft: RaftConfig::default(),
        newest_format: dstack_protocol::upgrade::Format::NEWEST,
        checkpoint_every_entries: 1000,
        has_records: false,
        known: dstack_member::known_seats::KnownSeats::new(&cluster.definition),
        seals: false,
        accept_share_loss: false,
        is_onboarded: Box::new(|| false),
        writer: Arc::new(writer),
        sink: Box::new(DiscardLeaves),
        files: Arc::new(MemoryFiles::default()),
        transport: Arc::clone(&link),
        network: link,
        evidence: Arc::new(DeviceEvidence(Arc::clone(&cluster.machines[usize::from(seat) - 1]))),
        verifier: Arc::new(Verifier { any: cluster.verifier(), of_seat: members::node_verifier(cluster), collateral_id }),
        now: Arc::clone(now),
        runtime: Handle::current(),
    };
    let (member, effects) = Member::start(parts).await.unwrap();
    running.lock().unwrap().insert(member.seat, Arc::clone(&member));
    let mut duties = tasks::spawn(&member, effects, async {});
    let joining = Arc::clone(&member);
    duties.spawn(async move { join(&joining, Some(first_run), || Ok(())).await.unwrap() });
    (member, duties)
}

/// One member's end of the network. The receiver learns the sender's seat and key, as it does over RA-TLS.
struct Link {
    from: Seat,
    key: [u8; 32],
    running: Running,
}

impl Link {
    fn peer(&self, seat: Seat, needs_admission: bool) -> Result<Arc<Member<Self>>, Refusal> {
        let peer = self.running.lock().unwrap().get(&seat).cloned();
        let peer = peer.ok_or_else(|| Refusal::new(RefusalCode::NotReady, "a running node", "none"))?;
        if needs_admission && !peer.is_admitted(self.from, &self.key) {
            return Err(Refusal::new(RefusalCode::NotAdmitted, "an admitted key", "another"));
        }
        Ok(peer)
    }
}

impl Transport for Link {
    async fn call(&self, to: Seat, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, TransportError> {
        let peer = self.peer(to, !matches!(kind, RpcKind::Propose | RpcKind::Position));
        let peer = peer.map_err(|refusal| TransportError::Unreachable { to: to.0, detail: refusal.to_string() })?;
        let answer = tokio::time::timeout(timeout, peer.raft.handle(kind, self.from, &body)).await;
        let answer = answer.map_err(|_| TransportError::Timeout { to: to.0, timeout_ms: timeout.as_millis() as u64 })?;
        answer.map_err(|refused| TransportError::Refused { to: to.0, code: refused.code().to_owned(), detail: refused.to_string() })
    }
}

impl Peers for Link {
    fn post(&self, seat: Seat, path: &'static str, body: Vec<u8>, _: Duration) -> Later<Result<Vec<u8>, Refusal>> {
        let peer = self.peer(seat, true);
        Box::pin(async move { peer?.answer(path, &body) })
    }

    fn latency(&self, seat: Seat) -> Option<Duration> {
        self.peer(seat, false).ok().map(|_| Duration::ZERO)
    }
}

impl Network for Link {
    fn ask_host(&self, seat: Seat, path: &'static str, timeout: Duration) -> Later<Option<HostAnswer>> {
        let answer = Peers::post(self, seat, path, Vec::new(), timeout);
        Box::pin(async move { Some(HostAnswer { host: [seat.0 as u8; 32], body: answer.await.ok()? }) })
    }

    fn probe(&self, seat: Seat, _: &'static str, _: Duration) -> Later<Result<Vec<u8>, Refusal>> {
        let (peer, from) = (self.peer(seat, false), self.from);
        Box::pin(async move { Ok(peer?.answer_probe(from, || false).await) })
    }

    fn connect(&self, seat: Seat, _: Duration) -> Later<Result<(), String>> {
        Box::pin(std::future::ready(self.peer(seat, false).map(drop).map_err(|refusal| refusal.to_string())))
    }
}

struct Verifier {
    any: VerifyEvidence,
    of_seat: VerifyNodeEvidence,
    collateral_id: [u8; 32],
}

impl NodeVerifier for Verifier {
    fn measurement(&self, evidence: &[u8], now: UnixMillis) -> Result<AllowedNode, Refusal> {
        let identity = (self.any)(evidence, &self.collateral_id, now)?;
        Ok(AllowedNode { platform: identity.platform(), measurement: identity.measurement().to_vec() })
    }

    fn host(&self, evidence: &[u8], now: UnixMillis) -> Result<[u8; 32], Refusal> {
        Ok((self.any)(evidence, &self.collateral_id, now)?.device_id())
    }

    fn verify_admit(&self, body: &AdmitBody, report_data: &[u8; 64], _: UnixMillis) -> Result<(), Refusal> {
        (self.of_seat)(body.seat, &body.evidence, report_data)
    }
}

#[derive(Default)]
struct MemoryFiles(Mutex<BTreeMap<String, Vec<u8>>>);

impl Files for MemoryFiles {
    fn read(&self, name: &str) -> Option<Vec<u8>> {
        self.0.lock().unwrap().get(name).cloned()
    }

    fn write(&self, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
        self.0.lock().unwrap().insert(name.to_owned(), bytes.to_vec());
        Ok(())
    }

    fn location(&self) -> &Path {
        Path::new("memory")
    }
}

struct DiscardLeaves;

impl LeafSink for DiscardLeaves {
    fn append(&mut self, _: &[Leaf]) -> std::io::Result<()> {
        Ok(())
    }

    fn skip_to(&mut self, _: u64) -> std::io::Result<()> {
        Ok(())
    }
}
