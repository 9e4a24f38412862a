//! Honest and faulty peers behind one node's [`Peers`] port.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dstack_actors::holder::Holder;
use dstack_actors::ports::{Later, Peers};
use dstack_protocol::release::{Ask, Go};
use dstack_protocol::rpc::{PATH_PEER_ASK, PATH_PEER_GO, PATH_PEER_PARTIAL, PATH_PEER_UNPROVEN};
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, Seat, Wire};

#[derive(Clone)]
pub enum PeerBehaviour {
    Honest(Arc<Holder>),
    Silent,
    Refuses(RefusalCode),
    /// Answers each request for a partial with these bytes.
    Replies(Vec<u8>),
    /// Accepts every request without a partial, and refuses each `go` as unknown after this delay.
    RefusesAfter(Duration),
    /// Answers every request by this function of its body.
    Answers(Handler),
}

pub type Handler = Arc<dyn Fn(&[u8]) -> Result<Vec<u8>, Refusal> + Send + Sync>;

/// Recipient, path and body length of a request.
pub type Sent = (Seat, &'static str, usize);

#[derive(Default)]
pub struct InProcess {
    by_seat: BTreeMap<Seat, PeerBehaviour>,
    latencies: BTreeMap<Seat, Duration>,
    sent: Mutex<Vec<Sent>>,
    /// The coordinator; node 1 by default.
    asker: Option<NodeIndex>,
}

impl InProcess {
    pub fn new(peers: impl IntoIterator<Item = (u16, PeerBehaviour)>) -> Arc<Self> {
        let by_seat = peers.into_iter().map(|(seat, behaviour)| (Seat(seat), behaviour)).collect();
        Arc::new(Self { by_seat, ..Self::default() })
    }

    /// Peers with known latencies, as `(seat, ms)`.
    pub fn measured(peers: impl IntoIterator<Item = (u16, PeerBehaviour)>, latencies: &[(u16, u64)]) -> Arc<Self> {
        let by_seat = peers.into_iter().map(|(seat, behaviour)| (Seat(seat), behaviour)).collect();
        let latencies = latencies.iter().map(|(seat, ms)| (Seat(*seat), Duration::from_millis(*ms))).collect();
        Arc::new(Self { by_seat, latencies, ..Self::default() })
    }

    /// The peers of coordinator `asker`.
    pub fn asked_by(asker: u16, peers: impl IntoIterator<Item = (u16, PeerBehaviour)>) -> Arc<Self> {
        let by_seat = peers.into_iter().map(|(seat, behaviour)| (Seat(seat), behaviour)).collect();
        Arc::new(Self { by_seat, asker: Some(NodeIndex(asker)), ..Self::default() })
    }

    pub fn sent(&self) -> Vec<Sent> {
        self.sent.lock().unwrap().clone()
    }

    /// The recipients of all requests to `path`.
    pub fn reached(&self, path: &str) -> Vec<Seat> {
        self.sent().into_iter().filter(|(_, to, _)| *to == path).map(|(seat, _, _)| seat).collect()
    }
}

async fn answer(from: NodeIndex, behaviour: PeerBehaviour, path: &'static str, body: Vec<u8>) -> Result<Vec<u8>, Refusal> {
    match (behaviour, path) {
        (PeerBehaviour::Honest(holder), PATH_PEER_ASK) => holder.ask(Ask::decode(&body)?, from).await.map(|()| Vec::new()),
        (PeerBehaviour::Honest(holder), PATH_PEER_GO) => holder.go(Go::decode(&body)?).await.map(|out| out.encode()),
        (PeerBehaviour::Honest(holder), PATH_PEER_PARTIAL | PATH_PEER_UNPROVEN) => {
            holder.partial(Ask::decode(&body)?, from, path == PATH_PEER_UNPROVEN).await
        }
        (PeerBehaviour::Answers(handler), _) => handler(&body),
        (PeerBehaviour::Silent, _) => std::future::pending().await,
        (PeerBehaviour::Refuses(code), _) => Err(Refusal::new(code, "nothing", "something")),
        (PeerBehaviour::RefusesAfter(_), PATH_PEER_PARTIAL | PATH_PEER_UNPROVEN) => Ok(Vec::new()),
        (PeerBehaviour::Replies(bytes), _) => Ok(bytes),
        (PeerBehaviour::RefusesAfter(pause), _) => {
            tokio::time::sleep(pause).await;
            Err(Refusal::new(RefusalCode::IntentUnknown, "an ask before its go", "none"))
        }
        (PeerBehaviour::Honest(_), other) => Err(Refusal::new(RefusalCode::UnknownMethod, "a path of holders", other)),
    }
}

impl Peers for InProcess {
    fn post(&self, seat: Seat, path: &'static str, body: Vec<u8>, timeout: Duration) -> Later<Result<Vec<u8>, Refusal>> {
        self.sent.lock().unwrap().push((seat, path, body.len()));
        let (behaviour, from) = (self.by_seat.get(&seat).cloned(), self.asker.unwrap_or(NodeIndex(1)));
        Box::pin(async move {
            let gone = || Refusal::new(RefusalCode::NotReady, format!("an answer from seat {seat}"), "none").retry_after(300);
            let Some(behaviour) = behaviour else { return Err(gone()) };
            tokio::time::timeout(timeout, answer(from, behaviour, path, body)).await.unwrap_or_else(|_| Err(gone()))
        })
    }

    fn latency(&self, seat: Seat) -> Option<Duration> {
        self.latencies.get(&seat).copied()
    }
}
