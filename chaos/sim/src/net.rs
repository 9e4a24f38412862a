//! Simulated network between the nodes, in place of HTTP/2 over RA-TLS.
//!
//! Each request travels on its own, so requests overtake each other. A caller that gives up cancels the handler once that news arrives.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use dstack_actors::ports::{Later, Log, Peers, read};
use dstack_member::known_seats::KnownSeats;
use dstack_member::latency::{Latencies, measured};
use dstack_member::ports::{HostAnswer, Network};
use dstack_protocol::governance::Object;
use dstack_protocol::{Refusal, RefusalCode, Seat};
use dstack_raft::transport::Call;
use dstack_raft::{Reply, RpcKind, Transport, TransportError};
use dstack_rules::Event;
use futures::TryFutureExt as _;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::cell::SyncCell;
use crate::executor::{Process, is_mute, sleep};
use crate::injection::{self, Effect, Impairment, Port, survives};
use crate::random::{between, chance};
use crate::timeline;
use crate::wire::{self, AppendResponse, Failure, Request, Response, Route, Vote, VoteResponse};

type Handler = Arc<dyn Fn(Arc<Request>) -> Later<Response> + Send + Sync>;

/// By seat, and by whether the process is the second on it.
static LISTENERS: SyncCell<BTreeMap<(Seat, bool), (Link, Handler)>> = SyncCell::new(BTreeMap::new());

/// One process's end of the network.
#[derive(Clone)]
pub(crate) struct Link {
    process: Arc<Process>,
    node_key: [u8; 32],
    known: Arc<KnownSeats>,
    latency_ms_max: u64,
    latencies: Arc<Mutex<Latencies>>,
    last_vote: Arc<SyncCell<(u64, u16)>>,
    /// The applied state, once Raft runs.
    pub(crate) log: Arc<OnceLock<Weak<dyn Log>>>,
}

impl Link {
    pub(crate) fn new(process: Arc<Process>, node_key: [u8; 32], known: Arc<KnownSeats>, latency_ms_max: u64) -> Self {
        Self { process, node_key, known, latency_ms_max, latencies: Arc::default(), last_vote: Arc::default(), log: Arc::default() }
    }

    pub(crate) fn listen(&self, handler: Handler) {
        let _earlier = LISTENERS.borrow().insert((self.process.seat, self.process.is_second), (self.clone(), handler));
    }

    pub(crate) async fn send(&self, to: Seat, route: Route, body: Vec<u8>, timeout: Duration) -> Response {
        self.ask(to, route, body, timeout).await.map(|reply| reply.body)
    }

    async fn ask(&self, to: Seat, route: Route, body: Vec<u8>, timeout: Duration) -> Result<Reply, Failure> {
        let request = Request { from: self.process.seat, node_key: self.node_key, to, route, body };
        tokio::time::timeout(timeout, self.exchange(request)).await.unwrap_or(Err(Failure::Timeout))
    }

    /// Whether this node refuses to dial `seat`, because it is revoked and not being restored.
    fn has_cut_off(&self, seat: Seat) -> bool {
        let Some(log) = self.log.get().and_then(Weak::upgrade) else { return false };
        let object = Object::Seat(seat);
        read(&*log, |state| state.governance.revoked.contains(&object) && self.known.unrevokes.standing(state).contains(&object))
            == Ok(true)
    }

    async fn exchange(&self, mut request: Request) -> Result<Reply, Failure> {
        if !survives(&self.process, Port::Send) || !alter_request(&mut request) {
            return std::future::pending().await;
        }
        let (from, to) = (request.from, request.to);
        // A handshake succeeds only if each side knows the seat of the other.
        let connects = |peer: &Self| peer.process.is_alive() && self.known.get().grant(to).and(peer.known.get().grant(from)).is_some();
        let has_route = if self.process.is_second { !is_mute(from) } else { !is_routed(from, to) };
        let listener = LISTENERS
            .borrow()
            .get(&(to, is_routed(to, from)))
            .cloned()
            .filter(|(peer, _)| has_route && connects(peer) && !self.has_cut_off(to));
        let Some((peer, handler)) = listener.filter(|_| impaired(from, to, |how| matches!(how, Impairment::Refuse)).is_none()) else {
            sleep(1 + self.latency_ms_max).await;
            return Err(Failure::Unreachable);
        };
        let ((reply, answer), node_key) = (oneshot::channel(), peer.node_key);
        peer.process.runtime.clone().spawn(async move { peer.serve(handler, Arc::new(request), reply).await });
        let response = match answer.await.unwrap_or(Err(Failure::Broken)) {
            Err(Failure::Timeout) => Err(Failure::Timeout),
            response => self.travel(to, from).await.and(response),
        };
        if matches!(response, Err(Failure::Timeout)) { std::future::pending().await } else { response.map(|body| Reply { node_key, body }) }
    }

    async fn serve(&self, handler: Handler, request: Arc<Request>, mut reply: oneshot::Sender<Response>) {
        if let Err(failure) = self.travel(request.from, request.to).await {
            return drop(reply.send(Err(failure)));
        }
        if !survives(&self.process, Port::Receive) {
            return;
        }
        let cancelled = async {
            reply.closed().await;
            sleep(between(0, 20)).await;
            self.travel(request.from, request.to).await
        };
        let mut response = tokio::select! {
            biased;
            response = handler(Arc::clone(&request)) => response,
            Ok(()) = cancelled => return,
        };
        if survives(&self.process, Port::Respond) {
            self.observe(&request, &response);
            alter_response(&request, &mut response);
            timeline::note_message((request.from.0, request.to.0, request.route, &request.body, response.as_ref().ok()));
            let _caller_may_be_gone = reply.send(response);
        }
    }

    /// Carries one message. A lost one is a [`Failure::Timeout`].
    async fn travel(&self, from: Seat, to: Seat) -> Result<(), Failure> {
        sleep(between(0, self.latency_ms_max)).await;
        if let Some(Impairment::Delay(ms)) = impaired(from, to, |how| matches!(how, Impairment::Delay(_))) {
            sleep(between(0, ms)).await;
        }
        if let Some(Impairment::Distance(ms)) = impaired(from, to, |how| matches!(how, Impairment::Distance(_))) {
            sleep(ms).await;
        }
        while impaired(from, to, |how| matches!(how, Impairment::Hold)).is_some() {
            sleep(between(20, 400)).await;
        }
        match impaired(from, to, |how| matches!(how, Impairment::Lose(percent) | Impairment::Reset(percent) if chance(percent))) {
            Some(Impairment::Lose(_)) => Err(Failure::Timeout),
            Some(_) => Err(Failure::Broken),
            None => Ok(()),
        }
    }

    /// Records the vote that a response promises.
    fn observe(&self, request: &Request, response: &Response) {
        let promises = match (request.route, response) {
            (Route::Raft(RpcKind::Vote), Ok(bytes)) => wire::decode::<VoteResponse>(bytes).granted,
            (Route::Raft(RpcKind::Append), Ok(bytes)) => wire::decode::<AppendResponse>(bytes) == AppendResponse::Success,
            _ => false,
        };
        let Some(Vote { term, seat, .. }) = promises.then(|| wire::decode(&request.body)) else { return };
        if std::mem::replace(&mut *self.last_vote.borrow(), (term, seat)) != (term, seat) {
            self.process.record(Event::Voted { node: request.to, term, leader: Seat(seat) });
            survives(&self.process, Port::Granted);
        }
    }

    /// As in a real node, the request is sent at once and outlives its caller.
    fn post_now(
        &self,
        seat: Seat,
        route: Route,
        body: Vec<u8>,
        timeout: Duration,
        due: Option<Later<()>>,
    ) -> Later<Result<Vec<u8>, Refusal>> {
        let this = self.clone();
        let sent = self.process.runtime.spawn(async move {
            let response = this.send(seat, route, body, timeout);
            let is_answered = |response: &Response| matches!(response, Ok(_) | Err(Failure::Refused(_)));
            match due {
                Some(due) => measured(&this.latencies, seat, due, response, is_answered).await,
                None => response.await,
            }
        });
        Box::pin(async move {
            sent.await.unwrap_or(Err(Failure::Broken)).map_err(|failure| match failure {
                Failure::Refused(refusal) => refusal,
                other => Refusal::new(RefusalCode::NotReady, format!("an answer from seat {seat}"), format!("{other:?}")).retry_after(300),
            })
        })
    }
}

impl Transport for Link {
    fn call(&self, seat: Seat, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Call<'_> {
        let to = seat.0;
        Box::pin(self.ask(seat, Route::Raft(kind), body, timeout).map_err(move |failure| match failure {
            Failure::Unreachable => TransportError::Closed { to, detail: "connection refused".to_owned() },
            Failure::Broken => TransportError::Broken { to, detail: "connection reset".to_owned() },
            Failure::Timeout => TransportError::Timeout { to, timeout_ms: timeout.as_millis() as u64 },
            Failure::Denied { code, detail } => TransportError::Refused { to, code: code.to_owned(), detail },
            Failure::Refused(refusal) => TransportError::Refused { to, code: refusal.code.text().to_owned(), detail: refusal.got },
        }))
    }
}

impl Peers for Link {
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
        self.post_now(seat, Route::Peer(path), body, timeout, Some(due))
    }

    fn latency(&self, seat: Seat) -> Option<Duration> {
        self.latencies.lock().unwrap().of(seat, Instant::now())
    }
}

impl Network for Link {
    fn ask_host(&self, seat: Seat, path: &'static str, timeout: Duration) -> Later<Option<HostAnswer>> {
        let this = self.clone();
        let sent = self.process.runtime.spawn(async move { this.ask(seat, Route::Peer(path), Vec::new(), timeout).await });
        Box::pin(async move {
            let Reply { node_key, body } = sent.await.ok()?.ok()?;
            Some(HostAnswer { host: [seat.0 as u8; 32], node_key, body })
        })
    }

    fn probe(&self, seat: Seat, path: &'static str, timeout: Duration) -> Later<Result<Vec<u8>, Refusal>> {
        self.post_now(seat, Route::Peer(path), Vec::new(), timeout, None)
    }

    fn connect(&self, seat: Seat, timeout: Duration) -> Later<Result<(), String>> {
        let connected = self.post_now(seat, Route::Connect, Vec::new(), timeout, None);
        Box::pin(async move { connected.await.map(drop).map_err(|refusal| refusal.got) })
    }
}

/// Whether `peer` is connected with the second process of `seat`.
fn is_routed(seat: Seat, peer: Seat) -> bool {
    injection::find(seat, |effect| matches!(effect, Effect::Routed { peers } if peers.contains(&peer)).then_some(())).is_some()
}

/// The first impairment of packets from `from` to `to` that `select` matches.
fn impaired(from: Seat, to: Seat, select: impl Fn(Impairment) -> bool) -> Option<Impairment> {
    let between = |node, peer, is_back: bool| {
        injection::find(node, |effect| match effect {
            Effect::Link { peers, both_ways, how } if peers.contains(&peer) && (*both_ways || !is_back) && select(*how) => Some(*how),
            _ => None,
        })
    };
    between(from, to, false).or_else(|| between(to, from, true))
}

fn alter_request(request: &mut Request) -> bool {
    injection::active().iter().all(|fault| match &fault.effect {
        Effect::Requests(alter) if fault.nodes.contains(&request.from) || fault.nodes.contains(&request.to) => {
            let before = request.body.clone();
            let delivers = alter(request);
            if !delivers || request.body != before {
                fault.hit();
            }
            delivers
        }
        _ => true,
    })
}

fn alter_response(request: &Request, response: &mut Response) {
    for fault in injection::active().iter().filter(|fault| fault.nodes.contains(&request.to)) {
        if let Effect::Responses(alter) = &fault.effect {
            let before = response.clone().ok();
            alter(request, response);
            if response.as_ref().ok() != before.as_ref() {
                fault.hit();
            }
        }
    }
}
