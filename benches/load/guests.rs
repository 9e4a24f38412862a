//! Guests of dstack's protocol that call `GetAppKey`.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use dstack_benches::series::{self, Plan, Series};
use dstack_processes::FORMING;
use dstack_protocol::codec::sha256;
use dstack_prpc::Empty;
use dstack_prpc::kms::{AppKeyResponse, GetAppKeyRequest, GetMetaResponse};
use dstack_ratls::prpc_client::{RpcCallError, RpcClient, RpcConnection, RpcTarget, ServerTrust};
use dstack_ratls::{CertifiedIdentity, Now};
use dstack_tee::SharedDevice;
use dstack_traffic::system_now;

const TIMEOUT: Duration = Duration::from_secs(30);
const LIFETIME: Duration = Duration::from_secs(3600);
/// Each prepared guest holds a certificate and a TLS configuration.
const STOCK_MAX: u64 = 50_000;
/// A node closes idle connections, so a guest does not reuse one after this time.
const IDLE_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Connecting {
    /// Each client keeps its connection
    Kept,
    /// Each request has a new connection, with the same client certificate
    NewHandshake,
    /// Each request has a new connection, and evidence that no node has verified yet
    NewEvidence,
}

/// A node's listener for dstack's protocol.
#[derive(Debug, Clone)]
pub(crate) struct Listener {
    host: String,
    address: SocketAddr,
}

impl Listener {
    /// Resolves `https://HOST:PORT`.
    pub(crate) fn parse(url: &str) -> anyhow::Result<Self> {
        let place = url.strip_prefix("https://").context("expected https://HOST:PORT")?.trim_end_matches("/prpc").trim_end_matches('/');
        let (host, _) = place.rsplit_once(':').context("expected https://HOST:PORT")?;
        let address = place.to_socket_addrs()?.next().context("the host has no address")?;
        Ok(Self { host: host.trim_matches(['[', ']']).to_owned(), address })
    }

    fn target(&self, method: &'static str) -> RpcTarget<'_> {
        RpcTarget { host: &self.host, port: self.address.port(), path: "/prpc", method, timeout: TIMEOUT }
    }
}

pub(crate) struct Guests {
    /// They all run the same app.
    pub(crate) machines: Vec<SharedDevice>,
    nodes: Vec<Listener>,
    /// The cluster's root CA, in PEM.
    pub(crate) root: String,
    /// Older commits present a chain that today's guests refuse.
    checks_chain: bool,
    app_keys: Arc<OnceLock<[u8; 32]>>,
}

pub(crate) struct Guest {
    connecting: Connecting,
    client: RpcClient,
    node: Listener,
    /// With the time of its last answer.
    connection: Option<(RpcConnection, Instant)>,
    /// A digest of the keys that the app must get from every node.
    app_keys: Arc<OnceLock<[u8; 32]>>,
}

impl Guests {
    pub(crate) fn new(machines: Vec<SharedDevice>, nodes: Vec<Listener>, root: String) -> Self {
        Self { machines, nodes, root, checks_chain: true, app_keys: Arc::default() }
    }

    /// Fetches the root CA without verification, and waits until every node serves.
    pub(crate) async fn of_new_cluster(urls: &[String], machines: Vec<SharedDevice>, checks_chain: bool) -> Self {
        let nodes: Vec<Listener> = urls.iter().map(|url| Listener::parse(url).unwrap()).collect();
        let anybody = RpcClient::new(ServerTrust::AnyServer, None, &clock()).unwrap();
        let meta = soon(async || anybody.call::<_, GetMetaResponse>(nodes[0].address, nodes[0].target("GetMeta"), &Empty {}).await).await;
        let guests = Self { checks_chain, ..Self::new(machines, nodes, meta.ca_cert) };
        for number in 0..guests.nodes.len() {
            guests.guest(number, Connecting::NewHandshake).unwrap().await_keys().await;
        }
        guests
    }

    /// A guest with new evidence. Consecutive numbers are spread over machines and nodes.
    pub(crate) fn guest(&self, number: usize, connecting: Connecting) -> anyhow::Result<Guest> {
        let device = &self.machines[number % self.machines.len()];
        let evidence = |report_data| device.evidence(report_data).map_err(|error| error.to_string());
        let identity = CertifiedIdentity::for_dstack_client(system_now(), LIFETIME, None, evidence).context("this guest's evidence")?;
        let trust = if self.checks_chain { ServerTrust::Root(&self.root) } else { ServerTrust::AnyServer };
        let client = RpcClient::new(trust, Some(&identity), &clock()).context("the root CA")?;
        let node = self.nodes[number % self.nodes.len()].clone();
        Ok(Guest { connecting, client, node, connection: None, app_keys: Arc::clone(&self.app_keys) })
    }

    /// Prepares a series, which begins when the result is awaited. Each client asks once before, or each request gets its certificate.
    pub(crate) async fn prepare(
        &self,
        connecting: Connecting,
        clients: usize,
        plan: Plan,
    ) -> anyhow::Result<impl Future<Output = Series> + use<>> {
        let make = |count| (0..count).map(|number| self.guest(number, connecting)).collect::<anyhow::Result<Vec<Guest>>>();
        let (mut guests, mut stock) = (make(clients)?, Vec::new());
        if connecting == Connecting::NewEvidence {
            ensure!(plan.requests <= STOCK_MAX, "{} requests with new evidence, at most {STOCK_MAX} can be prepared", plan.requests);
            stock = make(usize::try_from(plan.requests)?)?;
        } else {
            for guest in &mut guests {
                guest.ask().await.with_context(|| format!("the first request to {}", guest.node.host))?;
            }
        }
        let stock = Arc::new(Mutex::new(stock));
        Ok(series::run(guests, plan, move |guest: Guest| {
            let mut guest = stock.lock().unwrap().pop().unwrap_or(guest);
            async move {
                let outcome = guest.ask().await;
                (guest, outcome.map_err(|error| code(&error)))
            }
        }))
    }
}

impl Guest {
    /// Asks until it has its keys.
    pub(crate) async fn await_keys(&mut self) {
        soon(async || self.ask().await).await;
    }

    async fn ask(&mut self) -> Result<(), RpcCallError> {
        let (target, request) = (self.node.target("GetAppKey"), GetAppKeyRequest { api_version: 1, ..GetAppKeyRequest::default() });
        let answer: AppKeyResponse = if self.connecting == Connecting::Kept {
            let mut connection = match self.connection.take().filter(|(_, used)| used.elapsed() < IDLE_MAX) {
                Some((connection, _)) => connection,
                None => self.client.connect(self.node.address, target).await?,
            };
            let answer = connection.call(target, &request).await?;
            self.connection = Some((connection, Instant::now()));
            answer
        } else {
            self.client.call(self.node.address, target, &request).await?
        };
        let wrong = |reason: &str| RpcCallError::Answer { host: self.node.host.clone(), method: target.method, reason: reason.to_owned() };
        if [&answer.disk_crypt_key, &answer.env_crypt_key, &answer.k256_key, &answer.k256_signature].map(Vec::len) != [32, 32, 32, 65] {
            return Err(wrong("a key has the wrong length"));
        }
        let keys = sha256(&[&answer.env_crypt_key, &answer.k256_key, &answer.k256_signature]);
        if *self.app_keys.get_or_init(|| keys) == keys { Ok(()) } else { Err(wrong("the keys differ from those of an earlier answer")) }
    }
}

fn clock() -> Now {
    Arc::new(system_now)
}

async fn soon<T>(mut call: impl AsyncFnMut() -> Result<T, RpcCallError>) -> T {
    let begun = Instant::now();
    loop {
        match call().await {
            Ok(answer) => return answer,
            Err(error) => assert!(begun.elapsed() < FORMING, "{error}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn code(error: &RpcCallError) -> &'static str {
    match error {
        RpcCallError::Refused { status: 429, .. } => "429",
        RpcCallError::Refused { status: 503, .. } => "503",
        RpcCallError::Refused { .. } => "refused",
        RpcCallError::Timeout { .. } => "timeout",
        RpcCallError::Answer { .. } => "wrong answer",
        _ => "connection",
    }
}
