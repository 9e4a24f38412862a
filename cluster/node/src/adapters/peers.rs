//! Connections to the other nodes over RA-TLS: the ports [`Peers`] and [`Network`].

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dstack_actors::ports::{Later, Peers};
use dstack_member::latency::Latencies;
use dstack_member::ports::{HostAnswer, Network};
use dstack_protocol::limits::FRAME_BYTES_MAX;
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire};
use dstack_ratls::PeerError;
use dstack_ratls::peer_client::PeerClient;
use tokio::runtime::Handle;
use tracing::{Instrument as _, trace_span};

pub(crate) struct PeerNodes {
    clients: BTreeMap<Seat, PeerClient>,
    latencies: Arc<Mutex<Latencies>>,
    runtime: Handle,
}

impl PeerNodes {
    pub(crate) fn new(clients: BTreeMap<Seat, PeerClient>, runtime: Handle) -> Self {
        Self { clients, latencies: Arc::default(), runtime }
    }

    /// Sends a request to `seat`. With `measured`, its duration counts towards the latency estimate.
    fn send(&self, seat: Seat, path: &'static str, body: Vec<u8>, timeout: Duration, measured: bool) -> Later<Result<Vec<u8>, Refusal>> {
        let Some(client) = self.clients.get(&seat).cloned() else {
            let refusal = Refusal::new(RefusalCode::NotReady, "a seat of the genesis document", seat.to_string());
            return Box::pin(std::future::ready(Err(refusal)));
        };
        let latencies = Arc::clone(&self.latencies);
        let sent = async move {
            if !measured {
                return client.post(path, body, timeout).await;
            }
            let request = lock(&latencies).sent(seat, Instant::now());
            let answer = client.post(path, body, timeout).await;
            lock(&latencies).ended(request, Instant::now(), answer.is_ok());
            answer
        };
        let sent =
            self.runtime.spawn(sent.instrument(trace_span!("peer.call", otel.kind = "client", peer_id = i64::from(seat.0), rpc = path)));
        Box::pin(async move {
            let (status, bytes) = sent
                .await
                .map_err(|_| Refusal::new(RefusalCode::ShuttingDown, "a running node", "request dropped"))?
                .map_err(|error| of_peer(seat, &error))?;
            if status == 200 {
                debug_assert!(bytes.len() <= FRAME_BYTES_MAX);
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
        self.send(seat, path, body, timeout, true)
    }

    fn latency(&self, seat: Seat) -> Option<Duration> {
        lock(&self.latencies).of(seat, Instant::now())
    }
}

impl Network for PeerNodes {
    fn probe(&self, seat: Seat, path: &'static str, timeout: Duration) -> Later<Result<Vec<u8>, Refusal>> {
        self.send(seat, path, Vec::new(), timeout, false)
    }

    fn ask_host(&self, seat: Seat, path: &'static str, timeout: Duration) -> Later<Option<HostAnswer>> {
        let client = self.clients.get(&seat).cloned();
        let sent = self.runtime.spawn(async move { client?.post_attested(path, Vec::new().into(), timeout).await.ok() });
        Box::pin(async move {
            let (status, body, identity) = sent.await.ok()??;
            (status == 200).then(|| HostAnswer { host: identity.device_id(), body: body.to_vec() })
        })
    }

    fn connect(&self, seat: Seat, timeout: Duration) -> Later<Result<(), String>> {
        let (client, runtime) = (self.clients.get(&seat).cloned(), self.runtime.clone());
        Box::pin(async move {
            let client = client.ok_or("no other seat of the genesis document")?;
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
