//! Test fixture of three nodes with dstack listeners in one process.
//!
//! A single signer replaces threshold signing. Guests run on emulated machines, and curl is their client.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dstack_actors::combine::OwnRequest;
use dstack_actors::ports::{Later, Log, read};
use dstack_attest::wire::{Attestation, CertificateConfig, CertificateRequest, EventVersion, PlatformEvidence, RuntimeEvent, TdxEvent};
use dstack_attest::x509ext::CertificateEvidence;
use dstack_certificates::{PublicKey, pem, temp_ca::temp_ca};
use dstack_emulator::{Machine, Measured};
use dstack_protocol::command::{Command as LogCommand, CommandAnswer};
use dstack_protocol::env::EnvPubBody;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::sign::{Basis, SignKey, SignObject};
use dstack_protocol::state::{AskRow, Blob, EnvRow, SignedRow, State};
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, UnixMillis, Wire as _, binding};
use dstack_tee::Device as _;
use rcgen::{CertificateParams, CustomExtension, KeyPair, SigningKey as _};
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::super::context::Parts;
use super::super::listeners::start;
use super::super::onboard::bootstrap::BootstrapInfo;
use super::super::signatures::Signatures;
use super::GENERATION;
use crate::config::DstackConfig;
use dstack_test_cluster::cluster::{APP, Cluster, DeviceEvidence, copy};
use dstack_test_cluster::holders::Node;
use dstack_test_cluster::peers::{InProcess, PeerBehaviour};
use dstack_test_cluster::{client::boot, system_now};
use dstack_test_ledger::signing_roots;

/// The app's env public key, as the log would hold it.
pub(super) const ENVPUB: [u8; 32] = [0x42; 32];
pub(super) const SEALED_ENVPUB: [u8; 32] = [0x43; 32];

/// Roots `ca` and `id` with one holder, signing as a committee would: from the rows, with the roots' own rules.
pub(super) struct Roots {
    rows: Mutex<BTreeMap<SignKey, SignedRow>>,
    log: Arc<dyn Log>,
    /// The answer to every request to sign a key of an app.
    pub(super) app_key_refusal: Mutex<Option<RefusalCode>>,
}

impl Roots {
    pub(super) fn identity(&self) -> Vec<u8> {
        signing_roots::identity()
    }
    /// The dates of the latest signatures of env keys, s.
    pub(super) fn dates(&self) -> Vec<u64> {
        self.rows.lock().unwrap().values().filter_map(|row| row.ask.object.timestamp_s()).collect()
    }
    fn made(&self, object: SignObject, basis: Basis, pos: u64) -> SignedRow {
        let sign = |state: &State| {
            let ask = AskRow { pos, log_time: state.log_time, author: NodeIndex(1), object, basis, attempts: 1 };
            SignedRow { bytes: Blob(signing_roots::sign(state, &ask)), ask, pos: pos + 1 }
        };
        read(&*self.log, sign).unwrap()
    }
}

impl Signatures for Roots {
    fn sign(&self, object: SignObject, release: Option<OwnRequest>) -> Later<Result<SignedRow, Refusal>> {
        // The log and the signers require the intent and the guest's proofs.
        let basis = release.as_ref().map_or(Some(Basis::State), |release| {
            assert!(!release.ask.evidence.is_empty() && release.signature.is_some());
            let mut ids = (1..=3).map(|node| release.ask.request.intent(NodeIndex(node)).id());
            let intent_id = ids.find(|id| read(&*self.log, |state| state.intents.contains_key(id)).unwrap())?;
            Some(Basis::Release { intent_id })
        });
        let basis = basis.expect("a committed release");
        assert_eq!(basis != Basis::State, matches!(object, SignObject::AppKey { .. } | SignObject::AppCa { .. }), "{object:?}");
        if let Some(code) = self.app_key_refusal.lock().unwrap().filter(|_| basis != Basis::State) {
            let refusal = Refusal::new(code, "an ask that the log accepts", "rejected");
            return Box::pin(std::future::ready(Err(refusal)));
        }
        let mut rows = self.rows.lock().unwrap();
        let pos = 1000 + u64::try_from(rows.len()).unwrap();
        let row = match rows.get(&object.key()) {
            Some(row) if row.ask.object == object => row.clone(),
            _ => self.made(object.clone(), basis, pos),
        };
        rows.insert(object.key(), row.clone());
        Box::pin(std::future::ready(Ok(row)))
    }
}

/// The log, extended by rows for the two roots and the env key, which the test cluster lacks.
struct ExtendedLog {
    log: Arc<dyn Log>,
    roots: Arc<Roots>,
}

impl Log for ExtendedLog {
    fn propose(&self, command: LogCommand, patience: Duration) -> Later<Result<CommandAnswer, Refusal>> {
        self.log.propose(command, patience)
    }
    fn show(&self, read: &mut dyn FnMut(Option<&State>)) -> Result<(), Refusal> {
        self.log.show(&mut |state| {
            let mut state = state.cloned().unwrap();
            signing_roots::insert(&mut state);
            let body =
                EnvPubBody { app_id: APP, generation: GENERATION, app_epoch: 0, attempt: 1, envpub: ENVPUB, sealed_envpub: SEALED_ENVPUB }
                    .encode();
            let kind = dstack_protocol::ceremony::MessageKind::EnvPub;
            let message = dstack_protocol::ceremony::Message { kind, index: NodeIndex(1), inst: [0; 32], body, sig: [0; 64] };
            let row = EnvRow { attempt: 1, attempt_pos: 9, since: UnixMillis(1), combiner: NodeIndex(1), published: Some(message) };
            state.env_keys.insert((GENERATION, APP), row);
            let rows = self.roots.rows.lock().unwrap();
            for (key, row) in rows.iter() {
                let held = dstack_protocol::state::SignRow {
                    open: BTreeMap::new(),
                    signed: Some(row.clone()),
                    recent: vec![],
                    stated: BTreeSet::new(),
                };
                state.signatures.insert(*key, held);
            }
            drop(rows);
            read(Some(&state));
        })
    }
    fn received_size(&self) -> u64 {
        0
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.log.applied()
    }
    fn leads(&self) -> bool {
        self.log.leads()
    }
}

pub(super) struct World {
    pub(super) cluster: Cluster,
    pub(super) nodes: Vec<Node>,
    pub(super) roots: Arc<Roots>,
    addresses: Vec<SocketAddr>,
    pub(super) dir: tempfile::TempDir,
    stop: CancellationToken,
}

impl Drop for World {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl World {
    /// Three nodes that serve `kms-<seat>.test`.
    pub(super) async fn new() -> Self {
        let (cluster, shares) = Cluster::with_root(3);
        let nodes: Vec<Node> = (1..).zip(&shares).map(|(seat, share)| Node::start(&cluster, seat, copy(share))).collect();
        let dir = tempfile::tempdir().unwrap();
        let log: Arc<dyn Log> = nodes[0].log.clone();
        let roots = Arc::new(Roots { rows: Mutex::default(), log, app_key_refusal: Mutex::default() });
        let stop = CancellationToken::new();
        let mut world = Self { cluster, nodes, roots, addresses: Vec::new(), dir, stop };
        world.set_policy(&Cluster::legacy_policy());
        for seat in 1..=3 {
            let address = world.listen(seat, &[]).await;
            world.addresses.push(address);
        }
        let root = world.roots.sign(SignObject::RootCa { generation: GENERATION }, None).await.unwrap();
        std::fs::write(world.root(), pem::certificate(&root.bytes.0)).unwrap();
        for seat in 1..=3 {
            // The first certificate is made soon after the start.
            while world.get(seat, "GetMeta", &[]).await.0 != 200 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        world
    }

    /// A listener of that node over those peers, those named excepted.
    pub(super) async fn listen(&self, seat: u16, dead: &[u16]) -> SocketAddr {
        let node = &self.nodes[usize::from(seat) - 1];
        let others = self.nodes.iter().filter(|other| other.seat.0 != seat);
        let behaviour = |other: &Node| {
            if dead.contains(&other.seat.0) { PeerBehaviour::Silent } else { PeerBehaviour::Honest(Arc::clone(&other.holder)) }
        };
        let peers = InProcess::asked_by(seat, others.map(|other| (other.seat.0, behaviour(other))));
        let log = Arc::new(ExtendedLog { log: node.log.clone(), roots: Arc::clone(&self.roots) });
        let parts = Parts { log, coordinator: node.coordinator(peers, 8), ..parts(&self.cluster, node, Arc::clone(&self.roots) as _) };
        let config = DstackConfig {
            listen: "127.0.0.1:0".parse().unwrap(),
            hosts: vec![format!("kms-{seat}.test")],
            hosts_without_evidence: Vec::new(),
            gateway_app_id: "the-gateway".to_owned(),
            balancers: dstack_ratls::proxy_protocol::Balancers::default(),
            newest_ca: false,
            readonly: None,
            admin: None,
            onboard: None,
        };
        let running = start(parts, &config, &Handle::current(), self.stop.clone()).await.unwrap();
        running.address
    }

    pub(super) fn set_policy(&self, policy: &AppPolicy) {
        assert_eq!(self.cluster.govern(ActionKind::SetAppPolicy, Object::App(APP), policy.encode()), None);
    }

    pub(super) fn address(&self, seat: u16) -> SocketAddr {
        self.addresses[usize::from(seat) - 1]
    }

    /// The root's certificate, as an operator hands it out.
    pub(super) fn root(&self) -> PathBuf {
        self.dir.path().join("root.pem")
    }

    /// curl to a node's method (or another path, where it begins with a slash), verifying it by the root.
    pub(super) async fn curl(&self, seat: u16, method: &str, more: &[&str]) -> Output {
        self.curl_at(self.addresses[usize::from(seat) - 1], seat, method, more).await
    }

    pub(super) async fn curl_at(&self, address: SocketAddr, seat: u16, method: &str, more: &[&str]) -> Output {
        let mut curl = Command::new("curl");
        let host = format!("kms-{seat}.test");
        curl.args(["-sS", "--max-time", "30", "-w", "\n%{http_code}", "--cacert"]).arg(self.root());
        curl.args(["--resolve", &format!("{host}:{}:127.0.0.1", address.port())]).args(more);
        let path = if method.starts_with('/') { method.to_owned() } else { format!("/prpc/{method}") };
        curl.arg(format!("https://{host}:{}{path}", address.port()));
        tokio::task::spawn_blocking(move || curl.output().unwrap()).await.unwrap()
    }

    /// Status and JSON of a GET; 0 where there was no answer.
    pub(super) async fn get(&self, seat: u16, method: &str, more: &[&str]) -> (u16, Value) {
        parsed(&self.curl(seat, method, more).await)
    }

    /// Status and JSON of a POST as upstream's Rust clients send it: `?json`, no content type.
    pub(super) async fn post(&self, seat: u16, method: &str, body: &Value, more: &[&str]) -> (u16, Value) {
        let file = self.dir.path().join(format!("body-{seat}-{method}"));
        std::fs::write(&file, body.to_string()).unwrap();
        let data = format!("@{}", file.display());
        let more = [&["-H", "Content-Type:", "--data-binary", &data], more].concat();
        parsed(&self.curl(seat, &format!("{method}?json"), &more).await)
    }
}

/// The parts of a node without peers.
pub(super) fn parts(cluster: &Cluster, node: &Node, signatures: Arc<dyn Signatures>) -> Parts {
    let at = usize::from(node.seat.0) - 1;
    Parts {
        definition: Arc::clone(&cluster.definition),
        seat: node.seat,
        node_key: Arc::clone(&cluster.keys[at]),
        device: Arc::new(DeviceEvidence(Arc::clone(&cluster.machines[at]))),
        evidence_expiry: Arc::new(|_| Ok(UnixMillis(u64::MAX))),
        log: node.log.clone(),
        holder: Arc::clone(&node.holder),
        coordinator: node.coordinator(InProcess::new([]), 8),
        certified_heads: node.heads.clone(),
        now: node.now.port(),
        software: true,
        serving: Arc::new(|| Ok(())),
        signatures,
        bootstrap: BootstrapInfo::none(),
        listener_status: Arc::default(),
        activity: crate::activity::Activity::new(node.log.clone(), node.now.port()),
    }
}

/// Status and JSON body of what curl printed; where there was no answer, 0 and why.
pub(super) fn parsed(output: &Output) -> (u16, Value) {
    let text = String::from_utf8_lossy(&output.stdout);
    let (body, status) = text.rsplit_once('\n').unwrap_or(("", "0"));
    match status.parse().unwrap_or(0) {
        0 => (0, Value::String(String::from_utf8_lossy(&output.stderr).into_owned())),
        status => (status, serde_json::from_str(body).unwrap_or(Value::Null)),
    }
}

/// A guest of dstack's with a key of its own.
pub(super) struct Guest {
    machine: Machine,
    pub(super) key: KeyPair,
    pub(super) instance: Vec<u8>,
}

impl Guest {
    pub(super) fn new(world: &World, name: &str) -> Self {
        Self::of_app(world, name, APP)
    }

    /// A guest in the middle of its boot: it has measured itself, and nothing of its keys.
    pub(super) fn booting(world: &World, name: &str) -> Self {
        let Self { machine, key, instance } = Self::new(world, name);
        let mut events = Measured::guest(&boot(name, APP)).td_registers().events;
        events.truncate(events.iter().position(|event| event.name == "boot-mr-done").unwrap() + 1);
        Self { machine: machine.running(Measured::Started(events)), key, instance }
    }

    pub(super) fn of_app(world: &World, name: &str, app: dstack_protocol::AppId) -> Self {
        let measured = Measured::guest(&boot(name, app));
        let machine = Machine::tdx(name, &world.cluster.roots).unwrap().running(measured.clone());
        let instance = machine.host().booted(&measured).unwrap().instance_id.0;
        Self { machine, key: KeyPair::generate().unwrap(), instance }
    }

    pub(super) fn spki(&self) -> Vec<u8> {
        rcgen::PublicKeyData::subject_public_key_info(&self.key)
    }

    /// Measures one more event, as a guest does while it boots.
    pub(super) fn measure(&self, event: &str, payload: &[u8]) {
        let event = RuntimeEvent { event: event.to_owned(), payload: payload.to_vec(), version: EventVersion::V1 };
        self.machine.measure(&event).unwrap();
    }

    /// Evidence in dstack's binding of a key.
    pub(super) fn evidence(&self, spki: &[u8]) -> Vec<u8> {
        self.machine.evidence(binding::ratls_certificate(spki)).unwrap()
    }

    /// curl's arguments for a certificate under the cluster's temp CA, as upstream's tools make it.
    pub(super) fn under_temp_ca(&self, world: &World) -> Vec<String> {
        let key = PublicKey::p256_from_spki("guest", &self.spki()).unwrap();
        let ca = temp_ca(&world.cluster.id).unwrap();
        let der = ca.client(&key, &self.evidence(&self.spki()), [9; 16], system_now().0 / 1000).unwrap();
        self.files(world, "temp-ca", &der)
    }

    /// The same for a self-signed certificate with other extensions and dates.
    pub(super) fn self_signed(&self, world: &World, name: &str, extensions: Vec<(u64, Vec<u8>)>, year: i32) -> Vec<String> {
        let mut params = CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(year, 1, 1);
        params.not_after = rcgen::date_time_ymd(year + 10, 1, 1);
        let extension = |(last, content): (u64, Vec<u8>)| {
            let oid = dstack_certificates::names::oid(last);
            CustomExtension::from_oid_content(&oid, octets(&content))
        };
        params.custom_extensions = extensions.into_iter().map(extension).collect();
        let certificate = params.self_signed(&self.key).unwrap();
        self.files(world, name, certificate.der())
    }

    fn files(&self, world: &World, name: &str, der: &[u8]) -> Vec<String> {
        let (cert, key) = (world.dir.path().join(format!("{name}.pem")), world.dir.path().join(format!("{name}.key")));
        std::fs::write(&cert, pem::certificate(der)).unwrap();
        std::fs::write(&key, self.key.serialize_pem()).unwrap();
        vec!["--cert".into(), cert.display().to_string(), "--key".into(), key.display().to_string()]
    }

    /// Quote and event log (JSON) of the evidence, as 0.5.x guests show them.
    pub(super) fn legacy_pair(&self) -> (Vec<u8>, Vec<u8>) {
        match Attestation::decode(&self.evidence(&self.spki())).unwrap().platform {
            PlatformEvidence::Tdx(td) => (td.quote, TdxEvent::log_to_json(&td.event_log).into_bytes()),
            other => panic!("{other:?}"),
        }
    }

    /// A CSR for this guest's key, V2 or (with legacy evidence) V1, signed.
    pub(super) fn csr(&self, config: CertificateConfig, evidence: CertificateEvidence) -> (Vec<u8>, Vec<u8>) {
        let request = CertificateRequest { confirm: dstack_attest::wire::CONFIRM.to_owned(), public_key: self.spki(), config, evidence };
        let csr = request.encode();
        let signature = self.key.sign(&csr).unwrap();
        (csr, signature)
    }
}

/// DER OCTET STRING.
fn octets(content: &[u8]) -> Vec<u8> {
    let length = u32::try_from(content.len()).unwrap().to_be_bytes();
    let head = match content.len() {
        0..=0x7f => vec![4, length[3]],
        0x80..=0xff => vec![4, 0x81, length[3]],
        0x100..=0xffff => vec![4, 0x82, length[2], length[3]],
        _ => vec![4, 0x83, length[1], length[2], length[3]],
    };
    [head, content.to_vec()].concat()
}
