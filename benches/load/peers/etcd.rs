//! Three etcd processes with default timing and TLS between them, and a gRPC client for puts.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use dstack_benches::series::{self, Plan};
use dstack_processes::{FORMING, Process, free_port, http, process};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::outages::{DYING, WARM_UP};

/// The rate of attempts while etcd starts.
const POLL_RATE: u32 = 100;

static KEYS: AtomicU64 = AtomicU64::new(0);

pub(super) fn version(program: &Path) -> anyhow::Result<String> {
    let text = process::run(Command::new(program).arg("--version")).context("--etcd")?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

pub(super) struct Etcd {
    program: PathBuf,
    /// The addresses for clients and for peers.
    addresses: Vec<(SocketAddr, SocketAddr)>,
    members: Vec<Process>,
    dir: tempfile::TempDir,
}

impl Etcd {
    pub(super) fn start(program: &Path, runtime: &Runtime) -> anyhow::Result<Self> {
        let address = || anyhow::Ok(SocketAddr::from(([127, 0, 0, 1], free_port()?)));
        let addresses = (0..3).map(|_| Ok((address()?, address()?))).collect::<anyhow::Result<_>>()?;
        let mut etcd = Self { program: program.to_owned(), addresses, members: Vec::new(), dir: tempfile::tempdir()? };
        etcd.restart(runtime)?;
        Ok(etcd)
    }

    fn spawn(&self, member: usize) -> anyhow::Result<Process> {
        let all: Vec<String> = self.addresses.iter().enumerate().map(|(name, (_, peer))| format!("{name}=https://{peer}")).collect();
        let (name, (client, peer)) = (member.to_string(), self.addresses[member]);
        let (client, peer) = (format!("http://{client}"), format!("https://{peer}"));
        let mut command = Command::new(&self.program);
        command
            .args(["--name", &name, "--initial-cluster", &all.join(","), "--peer-auto-tls", "--data-dir"])
            .arg(self.dir.path().join(&name));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        Ok(Process::spawn("etcd", &command, &self.dir.path().join(format!("{name}.log")))?)
    }

    /// Kills all members, and returns the time from their start to the first put.
    pub(super) fn restart(&mut self, runtime: &Runtime) -> anyhow::Result<Duration> {
        self.members.iter_mut().for_each(Process::kill);
        let began = Instant::now();
        self.members = (0..3).map(|member| self.spawn(member)).collect::<anyhow::Result<_>>()?;
        let took = runtime.block_on(first_put(self.addresses[0].0, POLL_RATE, began))? - began;
        self.addresses.iter().try_for_each(|(client, _)| runtime.block_on(first_put(*client, POLL_RATE, began)).map(drop))?;
        Ok(took)
    }

    /// The time from the leader's death to the first put that began after it.
    pub(super) fn failover(&mut self, runtime: &Runtime, rate: u32) -> anyhow::Result<Duration> {
        let leads = |(client, _): &(SocketAddr, _)| {
            http::get(*client, "/metrics").is_ok_and(|(_, text)| text.contains("\netcd_server_is_leader 1"))
        };
        let leader = self.addresses.iter().position(leads).context("etcd has no leader")?;
        let killed = Instant::now() + WARM_UP;
        let answered = runtime.spawn(first_put(self.addresses[(leader + 1) % 3].0, rate, killed + DYING));
        std::thread::sleep(WARM_UP);
        self.members[leader].kill();
        let took = runtime.block_on(answered)?? - killed;
        self.members[leader] = self.spawn(leader)?;
        runtime.block_on(first_put(self.addresses[leader].0, POLL_RATE, killed))?;
        Ok(took)
    }

    /// Puts a second, of `bytes` each. The writers are spread over the members, and share one connection to each.
    pub(super) async fn rate(&self, writers: usize, plan: Plan, bytes: usize) -> anyhow::Result<f64> {
        let mut clients = Vec::new();
        for (address, _) in &self.addresses {
            clients.push(Client::connect(*address).await?);
        }
        let put = move |mut client: Client| async move {
            let outcome = client.put(bytes).await.map_err(|_| "failed");
            (client, outcome)
        };
        let series = series::run(clients.into_iter().cycle().take(writers).collect(), plan, put).await;
        ensure!(series.failed() == 0, "{} puts have failed", series.failed());
        Ok(series.rate())
    }
}

/// Begins `rate` puts a second, and returns the end of the first successful one that began after `from`.
async fn first_put(address: SocketAddr, rate: u32, from: Instant) -> anyhow::Result<Instant> {
    let (mut client, mut puts, mut turns) = (None, JoinSet::new(), tokio::time::interval(Duration::from_secs(1) / rate));
    while from.elapsed() < FORMING {
        tokio::select! {
            Some(Ok(Some(ended))) = puts.join_next() => return Ok(ended),
            _ = turns.tick() => {}
        }
        if client.as_ref().is_none_or(|client: &Client| client.requests.is_closed()) {
            client = Client::connect(address).await.ok();
        }
        if let Some(mut client) = client.clone() {
            let counts = Instant::now() >= from;
            puts.spawn(async move { (client.put(64).await.is_ok() && counts).then(Instant::now) });
        }
    }
    anyhow::bail!("etcd at {address} took no put within {FORMING:?}")
}

#[derive(Clone)]
struct Client {
    address: SocketAddr,
    requests: SendRequest<Full<Bytes>>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

impl Client {
    async fn connect(address: SocketAddr) -> anyhow::Result<Self> {
        let stream = tokio::net::TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (requests, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self { address, requests })
    }

    /// Puts a new key, which has `bytes` together with its value.
    async fn put(&mut self, bytes: usize) -> anyhow::Result<()> {
        let key = KEYS.fetch_add(1, Ordering::Relaxed).to_be_bytes().to_vec();
        let message = prost::Message::encode_to_vec(&PutRequest { value: vec![7; bytes - key.len()], key });
        let frame = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat();
        let request =
            hyper::Request::post(format!("http://{}/etcdserverpb.KV/Put", self.address)).header("content-type", "application/grpc");
        self.requests.ready().await?;
        let response = self.requests.send_request(request.header("te", "trailers").body(frame.into())?).await?;
        let body = response.into_body().collect().await?;
        ensure!(body.trailers().and_then(|trailers| trailers.get("grpc-status")).is_some_and(|status| status == "0"), "put refused");
        Ok(())
    }
}
