//! Connections to the other nodes over RA-TLS: the ports [`Peers`] and [`Network`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use dstack_actors::ports::{Later, Peers};
use dstack_member::latency::{Latencies, measured};
use dstack_member::ports::{HostAnswer, Network};
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire};
use dstack_raft::peers::Peers as RaftPeers;
use dstack_ratls::PeerError;
use dstack_ratls::hello::ExpectedPeer;
use dstack_ratls::peer_client::{PeerClient, PeerDialer};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{Instrument as _, trace_span};

use crate::tasks::address_overrides::Addresses;

pub(crate) struct PeerNodes {
    own: Seat,
    dialer: PeerDialer,
    /// Raft has connections of its own: heartbeats never wait behind a batch of partials.
    pub(crate) raft: Arc<RaftPeers>,
    clients: RwLock<BTreeMap<Seat, (String, PeerClient)>>,
    latencies: Arc<Mutex<Latencies>>,
    runtime: Handle,
}

impl PeerNodes {
    pub(crate) fn new(own: Seat, dialer: PeerDialer, addresses: &Addresses, runtime: Handle) -> Arc<Self> {
        let peers = Self { own, dialer, raft: Arc::default(), clients: RwLock::default(), latencies: Arc::default(), runtime };
        peers.connect_to(addresses);
        Arc::new(peers)
    }

    /// Keeps the connections in step with the known seats.
    pub(crate) async fn follow(self: Arc<Self>, mut addresses: watch::Receiver<Addresses>) {
        loop {
            let now = addresses.borrow_and_update().clone();
            self.connect_to(&now);
            if addresses.changed().await.is_err() {
                return;
            }
        }
    }

    fn connect_to(&self, addresses: &Addresses) {
        let mut clients = self.clients.write().unwrap_or_else(PoisonError::into_inner);
        let is_gone = |seat: &Seat, (address, _): &mut (String, _)| addresses.get(seat) != Some(address);
        clients.extract_if(.., is_gone).for_each(|(seat, _)| self.raft.remove(seat));
        for (&seat, address) in addresses.iter().filter(|(seat, _)| **seat != self.own) {
            clients.entry(seat).or_insert_with(|| {
                let expected = ExpectedPeer { seat: Some(seat), node_key: None };
                self.raft.set(seat, self.dialer.peer(address, expected));
                (address.clone(), self.dialer.peer(address, expected))
            });
        }
    }

    fn client(&self, seat: Seat) -> Option<PeerClient> {
        self.clients.read().unwrap_or_else(PoisonError::into_inner).get(&seat).map(|(_, client)| client.clone())
    }

    /// Sends a request to `seat`. From `due` on, its duration counts towards the latency estimate.
    fn send(
        &self,
        seat: Seat,
        path: &'static str,
        body: Vec<u8>,
        timeout: Duration,
        due: Option<Later<()>>,
    ) -> Later<Result<Vec<u8>, Refusal>> {
        let Some(client) = self.client(seat) else {
            let refusal = Refusal::new(RefusalCode::NotReady, "a seat that the roster lists", seat.to_string());
            return Box::pin(std::future::ready(Err(refusal)));
        };
        let latencies = Arc::clone(&self.latencies);
        let sent = async move {
            let answer = client.post(path, body, timeout);
            match due {
                Some(due) => measured(&latencies, seat, due, answer, Result::is_ok).await,
                None => answer.await,
            }
        };
        let sent =
            self.runtime.spawn(sent.instrument(trace_span!("peer.call", otel.kind = "client", peer_id = i64::from(seat.0), rpc = path)));
        Box::pin(async move {
            let (status, bytes) = sent
                .await
                .map_err(|_| Refusal::new(RefusalCode::ShuttingDown, "a running node", "request dropped"))?
                .map_err(|error| of_peer(seat, &error))?;
            if status == 200 {
                return Ok(bytes.to_vec());
            }
            Err(Refusal::decode(&bytes).unwrap_or_else(|_| {
                Refusal::new(RefusalCode::NotReady, format!("an answer from seat {seat}"), format!("HTTP status {status}"))
            }))
        })
    }
}

impl Peers for PeerNodes {
    fn post(&self, seat: Seat, path: &'static str, body: Vec<u8>, timeout: Duration) -> Later<Result<Vec<u8>, Refusal>> {
        self.post_held(seat, path, body, timeout, Box::pin(async {}))
    }

    fn post_held(
        &self,
        seat: Seat,
        path: &'static str,
        body: Vec<u8>,
        timeout: Duration,
        due: Later<()>,
    ) -> Later<Result<Vec<u8>, Refusal>> {
        self.send(seat, path, body, timeout, Some(due))
    }

    fn latency(&self, seat: Seat) -> Option<Duration> {
        lock(&self.latencies).of(seat, Instant::now())
    }
}

impl Network for PeerNodes {
    fn probe(&self, seat: Seat, path: &'static str, timeout: Duration) -> Later<Result<Vec<u8>, Refusal>> {
        self.send(seat, path, Vec::new(), timeout, None)
    }

    fn ask_host(&self, seat: Seat, path: &'static str, timeout: Duration) -> Later<Option<HostAnswer>> {
        let client = self.client(seat);
        let sent = self.runtime.spawn(async move { client?.post_attested(path, Vec::new().into(), timeout).await.ok() });
        Box::pin(async move {
            let (status, body, identity, hello) = sent.await.ok()??;
            (status == 200).then(|| HostAnswer { host: identity.device_id(), node_key: hello.node_key, body: body.to_vec() })
        })
    }

    fn connect(&self, seat: Seat, timeout: Duration) -> Later<Result<(), String>> {
        let (client, runtime) = (self.client(seat), self.runtime.clone());
        Box::pin(async move {
            let client = client.ok_or("no other seat that the roster lists")?;
            let name = client.name().to_owned();
            match runtime.spawn(async move { tokio::time::timeout(timeout, client.peer()).await }).await {
                Ok(Ok(connected)) => connected.map(drop).map_err(|error| error.to_string()),
                Ok(Err(_elapsed)) => Err(format!("{name} does not answer within {timeout:?}")),
                Err(_) => Err("the node stops".to_owned()),
            }
        })
    }
}

fn of_peer(seat: Seat, error: &PeerError) -> Refusal {
    Refusal::new(RefusalCode::NotReady, format!("an answer from seat {seat}"), error.to_string()).retry_after(300)
}

fn lock(latencies: &Mutex<Latencies>) -> MutexGuard<'_, Latencies> {
    latencies.lock().unwrap_or_else(PoisonError::into_inner)
}
