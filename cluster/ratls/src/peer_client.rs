//! Connection from one node to another.
//!
//! Owns: one multiplexed HTTP/2 connection that is reopened when necessary. The peer's name is resolved at each dial, because addresses
//! change while a node runs.
//! Never: repeats a request that the peer may have processed.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use dstack_attest::VerifiedIdentity;
use dstack_protocol::Seat;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::{Method, Request};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::certificate_source::CertificateSource;
use crate::dial::{Fault, Watched};
use crate::error::{HelloError, PeerError, RatlsError};
use crate::guarded_pool::GuardedPool;
use crate::handshake_verifier::HandshakeVerifier;
use crate::hello::{ExpectedPeer, Exporters, Greeter, HelloIdentity, PeerHello, Side};
use crate::http_client::{BodyError, read_body};
use crate::peer_certificate::PeerRole;
use crate::peer_verifier::{PeerVerifier, PeerVerifyError};
use crate::{ALPN_NODE, Now, dial, metrics, tls, trace_context};

/// Configuration shared by all connections to nodes.
#[derive(Clone)]
pub struct PeerDialer {
    tls: Arc<ClientConfig>,
    greeter: Greeter,
    limits: PeerLimits,
    lookup: Lookup,
    check: PeerCheck,
}

/// Check, repeated for each request, that a connected node is still acceptable.
pub type PeerCheck = Arc<dyn Fn(Option<Seat>, &VerifiedIdentity) -> Result<(), String> + Send + Sync>;

/// HTTP status, body and sender of an answer.
pub type Answer = (u16, Bytes, Arc<VerifiedIdentity>, PeerHello);

/// Finds the addresses of `host:port`.
pub type Lookup = Arc<dyn Fn(String) -> Pin<Box<dyn Future<Output = std::io::Result<Vec<SocketAddr>>> + Send>> + Send + Sync>;

/// The system's resolver.
pub fn system_lookup() -> Lookup {
    Arc::new(|name| Box::pin(async move { tokio::net::lookup_host(name).await.map(Iterator::collect) }))
}

/// Addresses of one name that are tried.
const ADDRESSES_MAX: usize = 8;
/// After this the next address is tried beside the one that has not answered yet (RFC 8305, section 5).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

/// Limits of connections to nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerLimits {
    /// From the first packet to the peer's HELLO.
    pub connect_timeout: Duration,
    /// First pause after a failure. It doubles up to `backoff_max`.
    pub backoff_min: Duration,
    pub backoff_max: Duration,
    /// A connection older than this is replaced, so that evidence is verified anew; its requests finish.
    pub age_max: Duration,
    pub answer_bytes_max: usize,
}

impl Default for PeerLimits {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(2),
            age_max: Duration::from_secs(3600),
            answer_bytes_max: dstack_protocol::limits::FRAME_BYTES_MAX,
        }
    }
}

impl PeerDialer {
    /// `peer_verifier` verifies every node in the role [`PeerRole::Node`].
    ///
    /// # Errors
    /// [`RatlsError::Tls`], [`RatlsError::Threads`].
    pub fn new(
        source: Arc<CertificateSource>,
        peer_verifier: Arc<dyn PeerVerifier>,
        now: Now,
        hello: HelloIdentity,
        limits: PeerLimits,
    ) -> Result<Self, RatlsError> {
        let provider = tls::provider();
        let verifier =
            HandshakeVerifier::new(PeerRole::Node, peer_verifier, GuardedPool::start(1)?, provider.signature_verification_algorithms);
        let greeter = Greeter { ours: hello, verifier: verifier.clone(), now: Arc::clone(&now), timeout: limits.connect_timeout };
        let tls = tls::client_config(&provider, &now, Some(source), verifier, &[ALPN_NODE])?;
        Ok(Self { tls, greeter, limits, lookup: system_lookup(), check: Arc::new(|_, _| Ok(())) })
    }

    /// Replaces the name resolver.
    #[must_use]
    pub fn with_lookup(self, lookup: Lookup) -> Self {
        Self { lookup, ..self }
    }

    /// Restricts which machine may answer for a seat, which a HELLO only claims. `check` runs for each new connection and each request,
    /// because a node can be revoked at any time.
    #[must_use]
    pub fn with_peer_check(self, check: PeerCheck) -> Self {
        Self { check, ..self }
    }

    /// A client of one node. Connects when first used. `name`: `host:port`; all addresses of the host are tried.
    pub fn peer(&self, name: impl ToString, expected: ExpectedPeer) -> PeerClient {
        let name = name.to_string();
        let last_address = Arc::new(RwLock::new(name.parse().ok()));
        PeerClient {
            dialer: self.clone(),
            name: name.into(),
            last_address,
            expected,
            state: Arc::new(Mutex::new(State::Down { since: None })),
        }
    }
}

impl std::fmt::Debug for PeerDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerDialer").field("hello", &self.greeter.ours).finish_non_exhaustive()
    }
}

/// Client of one node. Clones share the connection.
#[derive(Clone)]
pub struct PeerClient {
    dialer: PeerDialer,
    name: Arc<str>,
    /// The address that responded last, or the name itself if that is an address.
    last_address: Arc<RwLock<Option<SocketAddr>>>,
    expected: ExpectedPeer,
    state: Arc<Mutex<State>>,
}

enum State {
    Up(Connection),
    Down { since: Option<Failure> },
}

struct Failure {
    at: Instant,
    pause: Duration,
    error: PeerError,
}

#[derive(Clone)]
struct Connection {
    requests: SendRequest<Full<Bytes>>,
    fault: Fault,
    address: SocketAddr,
    hello: PeerHello,
    identity: Arc<VerifiedIdentity>,
    since: Instant,
    /// Whether a successor was dialled.
    has_successor: bool,
}

impl PeerClient {
    /// Name and port by which the peer is found.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn last_address(&self) -> Option<SocketAddr> {
        *self.last_address.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn unresolved(&self, reason: impl ToString) -> PeerError {
        PeerError::Unresolved { name: self.name.to_string(), reason: reason.to_string() }
    }

    /// Sends `body` to `path` and waits for the whole answer, all within `timeout`.
    ///
    /// # Errors
    /// [`PeerError`]. After [`PeerError::Timeout`] and [`PeerError::Unreachable`] it is unknown whether the request took
    /// effect.
    pub async fn post(&self, path: &str, body: impl Into<Bytes>, timeout: Duration) -> Result<(u16, Bytes), PeerError> {
        self.post_attested(path, body.into(), timeout).await.map(|(status, body, ..)| (status, body))
    }

    /// As [`Self::post`], with the identity and the HELLO of the peer that gave this answer.
    pub async fn post_attested(&self, path: &str, body: Bytes, timeout: Duration) -> Result<Answer, PeerError> {
        let outcome = match tokio::time::timeout(timeout, self.send(path, body)).await {
            Ok(outcome) => outcome,
            Err(_elapsed) => Err(match self.last_address() {
                Some(address) => PeerError::Timeout { address, stage: "request", waited: timeout },
                None => self.unresolved(format!("not connected within {timeout:?}")),
            }),
        };
        metrics::peer_request(outcome.as_ref().err().map_or("ok", PeerError::code));
        outcome
    }

    /// Connects if necessary and returns the peer's HELLO and identity.
    pub async fn peer(&self) -> Result<(PeerHello, Arc<VerifiedIdentity>), PeerError> {
        let connection = self.connection().await?;
        Ok((connection.hello, connection.identity))
    }

    async fn send(&self, path: &str, body: Bytes) -> Result<Answer, PeerError> {
        let mut connection = self.connection().await?;
        let mut may_reopen = true;
        loop {
            let mut request = Request::builder().method(Method::POST).uri(format!("https://{}{path}", connection.address));
            if let Some(value) = trace_context::current() {
                request = request.header(trace_context::TRACEPARENT, value);
            }
            let request = request
                .body(Full::new(body.clone()))
                .map_err(|error| PeerError::Protocol { address: connection.address, reason: error.to_string() })?;
            let failed = match connection.requests.ready().await {
                Ok(()) => match connection.requests.try_send_request(request).await {
                    Ok(response) => {
                        let status = response.status().as_u16();
                        let body = collect(response.into_body(), &connection.fault, self.dialer.limits.answer_bytes_max).await?;
                        return Ok((status, body, connection.identity, connection.hello));
                    }
                    Err(mut failure) => {
                        let unsent = failure.take_message().is_some();
                        if !unsent && !was_not_processed(failure.error()) {
                            return Err(connection.fault.classify(failure.error()));
                        }
                        failure.into_error()
                    }
                },
                Err(error) => error,
            };
            // The connection ended before the peer accepted the request, as in a drain, so it is sent once more on a new connection. A peer
            // that refuses us closes every connection at once and is not tried again.
            if !may_reopen || connection.fault.is_refusal() {
                return Err(connection.fault.classify(&failed));
            }
            may_reopen = false;
            self.forget(&connection).await;
            connection = self.connection().await?;
        }
    }

    /// Drops a connection that ended, unless another caller has replaced it already.
    async fn forget(&self, ended: &Connection) {
        let mut state = self.state.lock().await;
        if matches!(&*state, State::Up(connection) if connection.since == ended.since) {
            *state = State::Down { since: None };
        }
    }

    /// The open connection, or a new one. Callers wait for the one that is being opened; while the peer is known to be
    /// down they get its error at once.
    async fn connection(&self) -> Result<Connection, PeerError> {
        let mut state = Arc::clone(&self.state).lock_owned().await;
        if let State::Up(connection) = &mut *state
            && !connection.requests.is_closed()
            && connection.since.elapsed() < self.dialer.limits.age_max
            && (self.dialer.check)(self.expected.seat, &connection.identity).is_ok()
        {
            // A new connection waits for the devices of both nodes, and heartbeats must not wait with it.
            let is_ending = connection.since.elapsed() > self.dialer.limits.age_max / 10 * 9;
            if is_ending && !std::mem::replace(&mut connection.has_successor, true) {
                tokio::spawn(self.clone().replace());
            }
            return Ok(connection.clone());
        }
        let mut pause = self.dialer.limits.backoff_min;
        if let State::Down { since: Some(failure) } = &*state {
            if failure.at.elapsed() < failure.pause {
                return Err(failure.error.clone());
            }
            pause = failure.pause.saturating_mul(2).min(self.dialer.limits.backoff_max);
        }
        // A separate task opens the connection. Otherwise callers with short timeouts would cancel every attempt.
        let opening = tokio::spawn(self.clone().reopen(state, pause));
        opening.await.unwrap_or_else(|error| Err(self.unresolved(error)))
    }

    /// Replaces a connection that is still in use. If that fails, the first request after its end tries again.
    async fn replace(self) {
        if let Ok(connection) = self.open().await {
            *self.state.lock().await = State::Up(connection);
        }
    }

    async fn reopen(self, mut state: OwnedMutexGuard<State>, pause: Duration) -> Result<Connection, PeerError> {
        match self.open().await {
            Ok(connection) => {
                *self.last_address.write().unwrap_or_else(PoisonError::into_inner) = Some(connection.address);
                *state = State::Up(connection.clone());
                Ok(connection)
            }
            Err(error) => {
                tracing::debug!(name = %self.name, code = error.code(), reason = %error, "cannot connect to node");
                *state = State::Down { since: Some(Failure { at: Instant::now(), pause, error: error.clone() }) };
                Err(error)
            }
        }
    }

    /// All addresses that the name has now, the one that answered last first.
    async fn addresses(&self) -> Result<Vec<SocketAddr>, PeerError> {
        if let Ok(address) = self.name.parse() {
            return Ok(vec![address]);
        }
        let last = self.last_address();
        let found = match tokio::time::timeout(self.dialer.limits.connect_timeout, (self.dialer.lookup)(self.name.to_string())).await {
            Ok(found) => found.map_err(|error| self.unresolved(error)),
            Err(_elapsed) => Err(self.unresolved("the resolver does not answer")),
        };
        let mut addresses = match (found, last) {
            (Ok(found), _) if !found.is_empty() => found,
            // A failed lookup is more likely than a node that moved.
            (_, Some(last)) => vec![last],
            (Ok(_), None) => return Err(self.unresolved("the name leads to nothing")),
            (Err(error), None) => return Err(error),
        };
        addresses.sort_by_key(|address| Some(*address) != last);
        addresses.truncate(ADDRESSES_MAX);
        Ok(addresses)
    }

    /// A connection to the first address where the expected node answers.
    async fn open(&self) -> Result<Connection, PeerError> {
        let mut waiting = self.addresses().await?.into_iter();
        let mut dials = JoinSet::new();
        let mut failed: Option<PeerError> = None;
        loop {
            if let Some(address) = waiting.next() {
                let client = self.clone();
                dials.spawn(async move { client.open_at(address).await });
            }
            let pause = if waiting.len() > 0 { NEXT_ADDRESS_AFTER } else { Duration::MAX };
            match tokio::time::timeout(pause, dials.join_next()).await {
                Ok(Some(Ok(Ok(connection)))) => return Ok(connection),
                // An error from a node is more informative than another address being unreachable.
                Ok(Some(Ok(Err(error)))) if failed.as_ref().is_none_or(|failed| matches!(failed, PeerError::Unreachable { .. })) => {
                    failed = Some(error);
                }
                Ok(Some(_)) | Err(_) => {}
                Ok(None) => return Err(failed.unwrap_or_else(|| self.unresolved("no address was tried"))),
            }
        }
    }

    async fn open_at(&self, address: SocketAddr) -> Result<Connection, PeerError> {
        let limits = &self.dialer.limits;
        let (mut stream, verdict) = dial::connect(address, &self.dialer.tls, limits.connect_timeout).await?;
        if stream.get_ref().1.alpn_protocol() != Some(ALPN_NODE) {
            return Err(PeerError::Protocol { address, reason: "does not speak the node protocol".to_owned() });
        }
        let hello = match Exporters::of(stream.get_ref().1) {
            Ok(exporters) => self.dialer.greeter.exchange(&mut stream, Side::Client, &exporters, &verdict.identity, self.expected).await,
            Err(error) => Err(error),
        };
        let hello = hello.map_err(|error| match error {
            // In TLS 1.3 the server verifies our certificate after our handshake has finished, so its alert arrives in place of the HELLO.
            HelloError::Missing { reason } => PeerError::RefusedByPeer { address, reason },
            error => PeerError::Hello { address, error },
        })?;
        (self.dialer.check)(self.expected.seat, &verdict.identity)
            .map_err(|reason| PeerError::Untrusted { address, error: PeerVerifyError::NotAccepted { reason } })?;
        let (stream, fault) = Watched::new(stream, address);
        let (requests, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(1024 * 1024)
            .initial_connection_window_size(4 * 1024 * 1024)
            .keep_alive_interval(Duration::from_secs(5))
            .keep_alive_timeout(Duration::from_secs(5))
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| fault.classify(&error))?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%address, reason = %error, "connection to node ended");
            }
        });
        Ok(Connection { requests, fault, address, hello, identity: verdict.identity, since: Instant::now(), has_successor: false })
    }
}

impl std::fmt::Debug for PeerClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerClient").field("name", &self.name).field("expected", &self.expected).finish_non_exhaustive()
    }
}

/// Whether the peer's GOAWAY shows that it did not process the request (RFC 9113 §6.8).
fn was_not_processed(error: &hyper::Error) -> bool {
    let error = std::error::Error::source(error).and_then(|source| source.downcast_ref::<h2::Error>());
    error.is_some_and(|error| error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR))
}

/// The whole body of an answer, or an error beyond the limit.
pub(crate) async fn collect(body: hyper::body::Incoming, fault: &Fault, limit_bytes: usize) -> Result<Bytes, PeerError> {
    read_body(body, limit_bytes).await.map_err(|error| match error {
        BodyError::TooLarge => PeerError::TooLarge { address: fault.address(), limit_bytes },
        BodyError::Http(error) => fault.classify(&error),
    })
}
