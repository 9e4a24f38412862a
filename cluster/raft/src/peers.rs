//! Raft transport over RA-TLS.
//!
//! An RPC is an HTTP/2 request `POST /raft/v1/<kind>`. The reply is status 200 with the response, or a refusal as code, newline and text.
//! [`dstack_ratls`] authenticates the peer, and [`crate::guard`] validates its messages.
//! Source: architecture.md §2 (HELLO, RPCs); ADR 0002, pitfall 7.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::Duration,
};

use axum::{
    Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Extension, Path, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::post,
};
use dstack_ledger::KmsMachine;
use dstack_protocol::{Seat, limits::FRAME_BYTES_MAX};
use dstack_ratls::{NodePeer, PeerError, peer_client::PeerClient};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::{
    guard::Refused,
    handle::RaftHandle,
    rpc,
    transport::{Call, Reply, RpcKind, Transport, TransportError},
};

pub const PATH: &str = "/raft/v1";
/// Longest refusal text that is kept.
const REFUSAL_CHARS_MAX: usize = 512;

/// The other seats, reached over RA-TLS. Seats without a client are unreachable.
#[derive(Debug, Default)]
pub struct Peers {
    clients: RwLock<BTreeMap<Seat, PeerClient>>,
    silent: Mutex<BTreeMap<Seat, Silence>>,
}

/// Logging state for a seat that does not respond.
#[derive(Debug)]
struct Silence {
    /// The reason without its numbers.
    class: String,
    logged: Instant,
}

/// Shortest interval between log lines about one seat.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

impl Peers {
    pub fn new() -> Self {
        Self::default()
    }

    /// Reaches `seat` through `client`, which must expect that seat in the peer's HELLO.
    pub fn set(&self, seat: Seat, client: PeerClient) {
        self.clients.write().unwrap_or_else(PoisonError::into_inner).insert(seat, client);
    }

    pub fn remove(&self, seat: Seat) {
        self.clients.write().unwrap_or_else(PoisonError::into_inner).remove(&seat);
    }

    fn client(&self, seat: Seat) -> Option<PeerClient> {
        self.clients.read().unwrap_or_else(PoisonError::into_inner).get(&seat).cloned()
    }

    /// Logs when a seat stops responding, when the reason changes and when it responds again, instead of at each heartbeat.
    fn note(&self, seat: Seat, outcome: &Result<Reply, TransportError>) {
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        let error = match outcome {
            Ok(_) | Err(TransportError::Refused { .. }) => {
                if silent.remove(&seat).is_some() {
                    info!(peer_id = seat.0, "peer answers again");
                }
                return;
            }
            Err(error) => error,
        };
        let reason = error.to_string();
        let class: String = reason.chars().filter(|c| !c.is_ascii_digit()).collect();
        if silent.get(&seat).is_none_or(|said| said.class != class && said.logged.elapsed() >= LOG_INTERVAL) {
            warn!(peer_id = seat.0, reason, "peer does not answer");
            silent.insert(seat, Silence { class, logged: Instant::now() });
        }
    }

    async fn ask(&self, to: Seat, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Result<Reply, TransportError> {
        let started = Instant::now();
        let unreachable = |detail: String| TransportError::Unreachable { to: to.0, detail };
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let client = self.client(to).ok_or_else(|| unreachable("address unknown".to_owned()))?;
        // Connect separately, because a failure up to here guarantees that the peer has not seen the call.
        match tokio::time::timeout(timeout, client.peer()).await {
            Ok(Ok(_)) => {}
            Ok(Err(error @ PeerError::Unreachable { .. })) => return Err(TransportError::Closed { to: to.0, detail: error.to_string() }),
            Ok(Err(error)) => return Err(unreachable(error.to_string())),
            Err(_) => return Err(unreachable(format!("not connected within {timeout_ms} ms"))),
        }
        let left = timeout.saturating_sub(started.elapsed());
        let answered = client.post_attested(&format!("{PATH}/{kind}"), body.into(), left).await;
        let (status, answer, _, hello) = answered.map_err(|error| match error {
            PeerError::Timeout { .. } => TransportError::Timeout { to: to.0, timeout_ms },
            error if error.surely_not_done() => unreachable(error.to_string()),
            error => TransportError::Broken { to: to.0, detail: error.to_string() },
        })?;
        if status == StatusCode::OK.as_u16() {
            if answer.len() > kind.response_bytes_max() {
                return Err(TransportError::Broken { to: to.0, detail: format!("answer of {} bytes to {kind}", answer.len()) });
            }
            return Ok(Reply { node_key: hello.node_key, body: answer.to_vec() });
        }
        let text: String = String::from_utf8_lossy(&answer).chars().take(REFUSAL_CHARS_MAX).collect();
        let (code, detail) = text.split_once('\n').unwrap_or((text.as_str(), ""));
        let code = if code.is_empty() { format!("http.{status}") } else { code.to_owned() };
        Err(TransportError::Refused { to: to.0, code, detail: detail.to_owned() })
    }
}

#[cfg(feature = "insecure-rogue")]
impl Peers {
    /// Sends a forged RPC, even to a muted seat.
    ///
    /// # Errors
    /// As [`Transport::call`].
    pub async fn say(&self, to: Seat, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, TransportError> {
        self.ask(to, kind, body, timeout).await.map(|reply| reply.body)
    }
}

impl Transport for Peers {
    fn call(&self, to: Seat, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Call<'_> {
        Box::pin(async move {
            #[cfg(feature = "insecure-rogue")]
            if crate::rogue::is_muted(to) {
                return Err(TransportError::Unreachable { to: to.0, detail: "muted".to_owned() });
            }
            let outcome = self.ask(to, kind, body, timeout).await;
            self.note(to, &outcome);
            outcome
        })
    }
}

/// Check that a peer's node key is admitted for its seat. HELLO proves only that the peer holds the key and claims the seat.
///
/// A key that the log has not admitted may only send its Admit and receive the log (architecture.md §2). The check therefore fails for a
/// seat that belongs to another key, and for unknown keys. The exception is a node without state, which knows no keys and accepts the log
/// from its configured peers.
pub type IsAdmitted = Arc<dyn Fn(RpcKind, &NodePeer) -> bool + Send + Sync>;

/// Routes of the Raft RPCs, to be merged into the router of node connections.
pub fn router(handle: RaftHandle, is_admitted: IsAdmitted) -> Router {
    Router::new()
        .route(&format!("{PATH}/{{kind}}"), post(answer))
        .layer(DefaultBodyLimit::max(FRAME_BYTES_MAX))
        .with_state((Arc::new(Endpoint::new(handle)), is_admitted))
}

/// Rate and burst of the bytes that one seat may propose. Every node keeps them for ever, so a malicious member could fill all disks.
const PROPOSED_BYTES_EACH_S: u64 = 4 * 1024 * 1024;
const PROPOSED_BYTES_BURST: u64 = 64 * 1024 * 1024;
/// Minimum charge for one proposal.
const PROPOSAL_BYTES_MIN: usize = 4 * 1024;
/// Refusal code of a proposal above the rate. It had no effect and may be retried.
pub(crate) const RATE_LIMITED: &str = "raft.too-much";

/// Token bucket of each seat: remaining bytes and time of the last refill.
#[derive(Default)]
struct ProposalBudgets(Mutex<BTreeMap<Seat, (u64, Instant)>>);

impl ProposalBudgets {
    /// Charges `bytes` to `seat`. Returns false, and charges nothing, if its budget is too small.
    fn take(&self, seat: Seat, bytes: usize, now: Instant) -> bool {
        let mut seats = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (left, since) = seats.entry(seat).or_insert((PROPOSED_BYTES_BURST, now));
        let passed_us = u64::try_from(now.duration_since(*since).as_micros()).unwrap_or(u64::MAX);
        let gained = passed_us.saturating_mul(PROPOSED_BYTES_EACH_S) / 1_000_000;
        let have = left.saturating_add(gained).min(PROPOSED_BYTES_BURST);
        let rest = have.checked_sub(bytes as u64);
        (*left, *since) = (rest.unwrap_or(have), now);
        rest.is_some()
    }
}

/// The receiving end of the Raft RPCs, with the access rules that do not depend on the kind of connection.
pub struct Endpoint {
    handle: RaftHandle,
    proposed: ProposalBudgets,
}

/// A refusal as it is sent to the peer.
#[derive(Debug)]
pub struct Denied {
    status: StatusCode,
    pub code: &'static str,
    pub detail: String,
}

impl Endpoint {
    pub fn new(handle: RaftHandle) -> Self {
        Self { handle, proposed: ProposalBudgets::default() }
    }

    /// Answers one RPC of the authenticated `peer`. A peer that is not admitted may only request this node's position and propose commands,
    /// which the machine validates.
    pub async fn answer(&self, peer: Seat, is_admitted: bool, kind: RpcKind, body: &[u8]) -> Result<Vec<u8>, Denied> {
        let denied = |status, code, detail| Err(Denied { status, code, detail });
        // A node that lost its key must be able to poll for the leader before it accepts a log.
        if !matches!(kind, RpcKind::Propose | RpcKind::Position) && !is_admitted {
            return denied(StatusCode::FORBIDDEN, "raft.not-admitted", "this node key is not admitted for its seat".to_owned());
        }
        if kind == RpcKind::Propose && !self.proposed.take(peer, weight(body), Instant::now()) {
            let why = format!("at most {PROPOSED_BYTES_EACH_S} bytes a second are taken from one seat");
            return denied(StatusCode::TOO_MANY_REQUESTS, RATE_LIMITED, why);
        }
        if kind == RpcKind::Propose
            && let Some(seat) = rpc::decode::<rpc::ProposeRequest<'_>>(body).ok().and_then(|request| KmsMachine::proposer(request.command))
            && seat != peer
        {
            let proposer = if seat.0 == 0 { "the leader".to_owned() } else { format!("the node of seat {seat}") };
            return denied(StatusCode::FORBIDDEN, "raft.not-yours", format!("{proposer} proposes this itself"));
        }
        #[cfg(feature = "insecure-rogue")]
        if kind == RpcKind::Propose && crate::rogue::withholds() {
            tokio::time::sleep(Duration::from_secs(30)).await;
        }
        self.handle.handle(kind, peer, body).await.or_else(|refused| denied(status(&refused), refused.code(), refused.to_string()))
    }
}

type Served = (Arc<Endpoint>, IsAdmitted);

async fn answer(
    State((endpoint, is_admitted)): State<Served>,
    Extension(peer): Extension<NodePeer>,
    Path(kind): Path<String>,
    body: Bytes,
) -> Response {
    #[cfg(feature = "insecure-rogue")]
    if crate::rogue::is_muted(peer.hello.seat) {
        return (StatusCode::SERVICE_UNAVAILABLE, "raft.stopped\nmuted").into_response();
    }
    let Some(kind) = RpcKind::from_name(&kind) else {
        return (StatusCode::NOT_FOUND, "raft.unknown\nno such rpc").into_response();
    };
    match endpoint.answer(peer.hello.seat, is_admitted(kind, &peer), kind, &body).await {
        Ok(bytes) => bytes.into_response(),
        Err(Denied { status, code, detail }) => (status, format!("{code}\n{detail}")).into_response(),
    }
}

/// Charge for a proposal. Even the shortest costs an entry, a sync and a message to every node.
fn weight(body: &[u8]) -> usize {
    let command = rpc::decode::<rpc::ProposeRequest<'_>>(body).map_or(body.len(), |request| KmsMachine::weight(request.command));
    command.max(PROPOSAL_BYTES_MIN)
}

fn status(refused: &Refused) -> StatusCode {
    match refused {
        Refused::NotThePeer { .. } => StatusCode::FORBIDDEN,
        Refused::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        Refused::Malformed(_) | Refused::TermTooFar { .. } | Refused::Impossible { .. } => StatusCode::BAD_REQUEST,
        Refused::Contradicted(_) | Refused::Voters { .. } | Refused::Snapshot { .. } => StatusCode::CONFLICT,
        Refused::TooManyElections { .. } => StatusCode::TOO_MANY_REQUESTS,
        Refused::CutOff { .. } | Refused::Censors { .. } => StatusCode::FORBIDDEN,
        Refused::Unelected { .. } | Refused::Abstaining { .. } | Refused::NotCounted | Refused::Stopped { .. } => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::{
        ClusterId, NodeIndex, UnixMillis, Wire as _,
        command::Command,
        log::{BeaconBody, Reading},
    };

    use super::*;

    #[test]
    fn m11_a_seat_that_proposes_much_is_bounded_and_takes_nothing_from_others() {
        let (proposed, start) = (ProposalBudgets::default(), Instant::now());
        let mebibyte = 1024 * 1024;
        let taken = |seat: u16, after_ms: u64| {
            let now = start + Duration::from_millis(after_ms);
            (0..1000).take_while(|_| proposed.take(Seat(seat), mebibyte, now)).count()
        };
        assert_eq!((taken(3, 0), taken(3, 0)), (64, 0));
        assert_eq!((taken(3, 1000), taken(3, 1500)), (4, 2));
        assert_eq!(taken(2, 1500), 64, "another seat has its own");
        assert_eq!(taken(3, 3_600_000), 64, "and no more after an hour");
        // Many small proposals in a short time neither lose nor gain budget by rounding.
        let small =
            (0..1000u64).filter(|step| proposed.take(Seat(3), 4194, start + Duration::from_micros(3_600_000_000 + step * 1000))).count();
        assert!((990..=1000).contains(&small), "{small}");
    }

    #[test]
    fn m11_a_follower_cannot_flood_the_log_with_beacons() {
        let (index, unix_ms) = (NodeIndex(3), UnixMillis(0));
        let reading = Reading { prev_beacon_pos: 0, prev_beacon: [0; 32], index, unix_ms, rand: [0; 32], sig: [0; 64] };
        let command = Command::Beacon(BeaconBody { cluster_id: ClusterId([1; 32]), readings: vec![reading] }).encode();
        let cost = weight(&rpc::encode(&rpc::ProposeRequest { patience_ms: 0, command: &command }).unwrap());
        let (budgets, start) = (ProposalBudgets::default(), Instant::now());
        let in_an_hour = (0..3600).filter(|second| budgets.take(Seat(3), cost, start + Duration::from_secs(*second))).count();
        assert_eq!(in_an_hour, 903, "a burst of four, then one in four seconds");
    }
}
