//! The workload: guests that request keys at a fixed rate, and an operator who reads and changes their policies.
//!
//! Owns: recording each call before it is sent, and each answer after it has arrived. Never: sends a write twice, or records a key.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use dstack_client::{KmsClient, Settings};
use dstack_processes::{Cluster, FORMING, MachineKind};
use dstack_protocol::codec::sha256;
use dstack_protocol::command::CommandAnswer;
use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::log::{RecordKind, body_hash};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::release::{KeyClass, Mode};
use dstack_protocol::rpc::{PATH_GOVERNANCE, PATH_POLICY};
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};
use dstack_prpc::kms::{AppKeyResponse, GetAppKeyRequest};
use dstack_ratls::CertifiedIdentity;
use dstack_ratls::prpc_client::{RpcCallError, RpcClient, RpcTarget, ServerTrust};
use dstack_rules::{Answer, Call, Event, Key, Receipt};
use dstack_test_keys::{genesis, messages};
use dstack_traffic::system_now;
use dstack_traffic::workload::{Workload, compose_file, key_requests, request};
use ed25519_dalek::SigningKey;
use serde::Deserialize;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::task::TaskTracker;

use crate::recorder::Recorder;

/// The names of the apps and of their machines. The first one's policy keeps changing; the second is revoked and reinstated in turn.
pub(crate) const APPS: [&str; 2] = ["steady", "revocable"];

/// The running workload.
pub(crate) struct Clients {
    steady: Arc<App>,
    /// The loops end when it is closed.
    tasks: TaskTracker,
}

impl Clients {
    /// Registers the apps, and starts `rate` releases per second.
    pub(crate) async fn start(cluster: &mut Cluster, recorder: Recorder, rate: u32) -> anyhow::Result<Self> {
        let [steady, revocable] = APPS;
        let steady = Arc::new(App::boot(cluster, steady, recorder.clone()).await?);
        let revocable = Arc::new(App::boot(cluster, revocable, recorder).await?);
        let tasks = TaskTracker::new();
        for (app, kind) in [(&steady, ActionKind::SetAppPolicy), (&revocable, ActionKind::Revoke)] {
            app.register().await?;
            tasks.spawn(operate(Arc::clone(app), kind, tasks.clone()));
        }
        tasks.spawn(request_keys(Arc::clone(&steady), revocable, rate, tasks.clone()));
        Ok(Self { steady, tasks })
    }

    /// Requests the refresh of `epoch` through the node whose turn it is.
    pub(crate) async fn refresh(&self, turn: usize, epoch: u64) {
        let (app, path) = (&self.steady, format!("{PATH_POLICY}/{}", Object::Shares.path_name()));
        let Ok(body) = app.send(app.node(turn), "GET", &path, Vec::new()).await else { return };
        let Ok(Policy { version, .. }) = serde_json::from_slice(&body) else { return };
        app.act(app.node(turn), "refresh", ActionKind::Refresh, (Object::Shares, version), epoch.to_be_bytes().into()).await;
    }

    /// Waits for the open calls, and then makes a call of each kind at each node.
    pub(crate) async fn finish(self) {
        self.tasks.close();
        self.tasks.wait().await;
        for node in &self.steady.nodes {
            self.steady.release(Mode::Client, Some(node)).await;
            self.steady.release(Mode::Legacy, Some(node)).await;
            self.steady.change(node, ActionKind::SetAppPolicy, self.steady.read(node).await).await;
        }
    }
}

/// Starts releases at a fixed rate, whether or not earlier ones have returned.
async fn request_keys(steady: Arc<App>, revocable: Arc<App>, rate: u32, tasks: TaskTracker) {
    let mut ticks = interval(Duration::from_secs(1) / rate);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let apps = [&steady, &steady, &steady, &revocable].into_iter().cycle();
    let mut mix = apps.zip([Mode::Client, Mode::Client, Mode::Legacy].into_iter().cycle());
    while !tasks.is_closed()
        && let Some((app, mode)) = mix.next()
    {
        let app = Arc::clone(app);
        tasks.spawn(async move { app.release(mode, None).await });
        ticks.tick().await;
    }
}

/// Changes an app through each node in turn. Right after a change it asks every node, because one that lags would now answer wrongly.
async fn operate(app: Arc<App>, kind: ActionKind, tasks: TaskTracker) {
    for (turn, node) in app.nodes.iter().enumerate().cycle() {
        sleep(CHANGE_EVERY).await;
        if tasks.is_closed() {
            return;
        }
        // The operator moves on from a node that hangs, so that policies also change during a partition.
        let reader = Arc::clone(&app);
        let Ok(Ok(read)) = timeout(CHANGE_EVERY / 2, tasks.spawn(async move { reader.read(reader.node(turn)).await })).await else {
            continue;
        };
        let Some(applied) = app.change(node, kind, read).await else { continue };
        for turn in 0..app.nodes.len() {
            let app = Arc::clone(&app);
            match applied {
                ActionKind::Revoke => tasks.spawn(async move { app.release(Mode::Client, Some(app.node(turn))).await }),
                _ => tasks.spawn(async move { drop(app.read(app.node(turn)).await) }),
            };
        }
    }
}

/// An app with its guest and its operator.
struct App {
    guest: Workload,
    /// The client that chooses among all nodes.
    client: KmsClient,
    nodes: Vec<Node>,
    /// The root certificate in PEM.
    root_ca: String,
    policy: AppPolicy,
    operator: SigningKey,
    recorder: Recorder,
}

struct Node {
    seat: Seat,
    native: SocketAddr,
    legacy: SocketAddr,
    /// A client that asks only this node.
    client: KmsClient,
}

/// A node's answer about an object of governance.
#[derive(Deserialize)]
struct Policy {
    version: u64,
    revoked: bool,
}

impl App {
    async fn boot(cluster: &mut Cluster, name: &str, recorder: Recorder) -> anyhow::Result<Self> {
        let measured = cluster.measure(name, &compose_file(cluster.dir(), name, "alpine:3"), MachineKind::Tdx)?;
        let guest = Workload::boot(cluster, name, &measured);
        // The library fails over and hedges. Further attempts are made here, where they can be recorded.
        let settings = Settings { patience: Duration::ZERO, discover_every: None, ..Settings::default() };
        let mut nodes = Vec::new();
        for node in cluster.nodes() {
            let legacy = node.dstack.context("no listener for legacy mode")?;
            nodes.push(Node { seat: Seat(node.seat), native: node.address, legacy, client: guest.client_with(&node.url(), settings) });
        }
        let policy = AppPolicy {
            classes: vec![KeyClass::Disk, KeyClass::Env, KeyClass::K256, KeyClass::Custom],
            allow_legacy: true,
            ..genesis::policy(hex::FromHex::from_hex(&measured.compose_hash)?, dstack_emulator::guest_image())
        };
        let operator = SigningKey::from_bytes(&cluster.operators.first().context("no operator")?.seed()?);
        let root_ca = guest.client(&cluster.kms_urls()).root_ca().await?.context("the pin has no root CA")?.pem;
        Ok(Self { root_ca, client: guest.client_with(&cluster.kms_urls(), settings), guest, nodes, policy, operator, recorder })
    }

    async fn register(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        while self.change(self.node(0), ActionKind::SetAppPolicy, self.read(self.node(0)).await).await.is_none() {
            ensure!(began.elapsed() < FORMING, "the app cannot be registered");
            sleep(RETRY_AFTER).await;
        }
        Ok(())
    }

    fn node(&self, turn: usize) -> &Node {
        self.nodes.get(turn % self.nodes.len()).expect("the remainder is below the length")
    }

    /// Requests keys from one node, or from any.
    async fn release(&self, mode: Mode, node: Option<&Node>) {
        let attempt = |turn| async move {
            match mode {
                Mode::Client => self.client_keys(node.map_or(&self.client, |node| &node.client)).await,
                Mode::Legacy | Mode::Env => self.legacy_keys(node.unwrap_or(self.node(turn))).await,
            }
        };
        self.call(node, Call::Release { app: self.guest.app_id, mode, intent_id: None }, attempt).await;
    }

    async fn client_keys(&self, client: &KmsClient) -> Result<Answer, Failure> {
        let released = client.release(&self.guest.app_id, &key_requests()).await.map_err(|error| match error.refusal() {
            Some(refusal) => Failure { is_retryable: error.retryable(), ..Failure::refused(refusal.code, &error) },
            None if error.retryable() => Failure::unreachable(error),
            None => Failure::invalid(error),
        })?;
        self.recorder.bad_partials.fetch_add(released.bad.len() as u64, Ordering::Relaxed);
        let pairs = released.key_requests.iter().zip(&released.keys);
        let keys = pairs.map(|(asked, got)| got.bytes().expose(|bytes| key(asked.class, &asked.ctx, bytes))).collect();
        let dstack_protocol::receipt::Receipt { intent, record, size, log_root, .. } = released.receipt;
        Ok(Answer::Keys { keys, receipt: Some(Receipt { intent_id: intent.id(), pos: record.pos, size, log_root, partials: Vec::new() }) })
    }

    /// Calls `GetAppKey` as a booting guest does, with new evidence on a new connection.
    async fn legacy_keys(&self, node: &Node) -> Result<Answer, Failure> {
        let identity = CertifiedIdentity::for_dstack_client(system_now(), VALIDITY, None, |data| self.guest.evidence(data));
        let client = identity.and_then(|identity| RpcClient::new(ServerTrust::Root(&self.root_ca), Some(&identity), &self.guest.now));
        let timeout = Settings::default().request_timeout;
        let target = RpcTarget { host: "localhost", port: node.legacy.port(), path: "/prpc", method: "GetAppKey", timeout };
        let request = GetAppKeyRequest { api_version: 1, ..GetAppKeyRequest::default() };
        let answer: AppKeyResponse = client.map_err(Failure::invalid)?.call(node.legacy, target, &request).await?;
        let keys = [(KeyClass::Disk, &answer.disk_crypt_key), (KeyClass::Env, &answer.env_crypt_key), (KeyClass::K256, &answer.k256_key)];
        Ok(Answer::Keys { keys: keys.map(|(class, bytes)| key(class, &[], bytes)).into(), receipt: None })
    }

    async fn read(&self, node: &Node) -> Answer {
        let app = self.guest.app_id;
        let attempt = |_| async move {
            let body = self.send(node, "GET", &format!("{PATH_POLICY}/{app}"), Vec::new()).await?;
            let Policy { version, revoked } = serde_json::from_slice(&body).map_err(Failure::invalid)?;
            Ok(Answer::Policy { app, version, revoked })
        };
        self.call(Some(node), Call::Read, attempt).await
    }

    /// Proposes `kind` on the version that was read, or reinstates the app if it is revoked. Returns the action that was applied.
    async fn change(&self, node: &Node, kind: ActionKind, read: Answer) -> Option<ActionKind> {
        let Answer::Policy { app, version: base_version, revoked } = read else { return None };
        let (what, kind, body) = match kind {
            _ if revoked => ("reinstatement", ActionKind::Unrevoke, Vec::new()),
            ActionKind::Revoke => ("revocation", kind, Vec::new()),
            _ => ("policy", kind, AppPolicy { name: format!("after-{base_version}"), ..self.policy.clone() }.encode()),
        };
        self.act(node, what, kind, (Object::App(app), base_version), body).await.then_some(kind)
    }

    /// Proposes an action, and returns whether it was applied.
    async fn act(&self, node: &Node, what: &'static str, kind: ActionKind, (object, base_version): (Object, u64), body: Vec<u8>) -> bool {
        // The expiry also distinguishes this entry from an earlier one on the same version.
        let not_after = system_now().plus_ms(VALIDITY.as_secs() * 1000);
        let action = Action { cluster_id: self.guest.pin.cluster_id, kind, object, base_version, body, not_after };
        let entry = &Entry::Propose { approvals: messages::approvals(&action, std::slice::from_ref(&self.operator)), action }.encode();
        let attempt = |_| async move {
            let answer =
                CommandAnswer::decode(&self.send(node, "POST", PATH_GOVERNANCE, entry.clone()).await?).map_err(Failure::invalid)?;
            let outcome = answer.outcomes.first().ok_or_else(|| Failure::invalid("an answer without an outcome"))?;
            Ok(Answer::Written { pos: outcome.pos, outcome: outcome.code })
        };
        let answer = self.call(Some(node), Call::Write { what, body_hash: body_hash(RecordKind::Governance, entry) }, attempt).await;
        matches!(answer, Answer::Written { outcome: 0, .. })
    }

    async fn send(&self, node: &Node, method: &str, path: &str, body: Vec<u8>) -> Result<Vec<u8>, Failure> {
        let connection = self.guest.try_anonymous(node.native).await.map_err(Failure::unreachable)?;
        match request(&connection, method, path, body).await.map_err(Failure::unreachable)? {
            (200, body) => Ok(body),
            (_, body) => Err(Refusal::decode(&body).map_or_else(Failure::invalid, |refusal| Failure::refused(refusal.code, &refusal))),
        }
    }

    /// Makes and records an operation. `attempt` gets consecutive numbers, with which it can choose a node.
    async fn call<F>(&self, node: Option<&Node>, call: Call, attempt: impl Fn(usize) -> F) -> Answer
    where
        F: Future<Output = Result<Answer, Failure>>,
    {
        let (op, began, may_repeat) = (self.recorder.id(), Instant::now(), !matches!(call, Call::Write { .. }));
        self.recorder.record(Event::Called { op, node: node.map(|node| node.seat), call });
        let mut turn = op as usize;
        let answer = loop {
            match attempt(turn).await {
                Ok(answer) => break answer,
                Err(Failure { code, is_retryable: true, .. }) if may_repeat && began.elapsed() < RETRY_WITHIN => {
                    self.recorder.record(Event::Retried { op, code: code.to_owned() });
                }
                Err(Failure { code, detail, .. }) => break Answer::Failed { code: code.to_owned(), detail },
            }
            sleep(RETRY_AFTER).await;
            turn += 1;
        };
        self.recorder.record(Event::Returned { op, answer: answer.clone() });
        answer
    }
}

/// A key has the same name in both modes, so that the rules also compare the modes with each other.
fn key(class: KeyClass, context: &[u8], bytes: &[u8]) -> Key {
    Key { name: format!("{}:{}", class.name(), String::from_utf8_lossy(context)), digest: sha256(&[bytes]) }
}

/// A failed attempt.
struct Failure {
    code: &'static str,
    detail: String,
    is_retryable: bool,
}

impl Failure {
    fn refused(code: RefusalCode, detail: impl ToString) -> Self {
        Self { code: code.text(), detail: detail.to_string(), is_retryable: code.retryable() }
    }

    fn unreachable(detail: impl ToString) -> Self {
        Self { code: "UNREACHABLE", detail: detail.to_string(), is_retryable: true }
    }

    fn invalid(detail: impl ToString) -> Self {
        Self { code: "INVALID", detail: detail.to_string(), is_retryable: false }
    }
}

impl From<RpcCallError> for Failure {
    fn from(error: RpcCallError) -> Self {
        if matches!(error, RpcCallError::Connection { .. } | RpcCallError::Timeout { .. }) {
            return Self::unreachable(error);
        }
        // dstack's protocol carries the code only in the text.
        let text = error.to_string();
        match text.split(|c: char| !c.is_ascii_uppercase() && c != '_').find_map(RefusalCode::from_text) {
            Some(code) => Self::refused(code, text),
            None => Self::invalid(text),
        }
    }
}

const CHANGE_EVERY: Duration = Duration::from_millis(1500);
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// A read or a release is tried again only if it fails this soon after its call. That is enough for an election.
const RETRY_WITHIN: Duration = Duration::from_secs(3);
/// The validity of an action and of a guest's certificate.
const VALIDITY: Duration = Duration::from_secs(3600);
