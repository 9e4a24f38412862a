//! RA-TLS listener of a node.
//!
//! ALPN selects the TLS configuration and the router:
//!
//! - `dkms-node/1`: certificate and HELLO are mandatory. HTTP/2 follows, with [`NodePeer`] in each request's extensions.
//! - `h2`, `http/1.1` or none: the certificate is optional. HTTP follows, with [`ClientPeer`] in each request's extensions.
//!
//! Source: architecture.md §2 (HELLO).

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use dstack_attest::VerifiedIdentity;
use rustls::ServerConfig;
use rustls::server::ClientHello;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use crate::accept_loop::{self, Refused, Session};
use crate::admission::{Admission, Party, Slot, Stage};
use crate::certificate_source::CertificateSource;
use crate::error::RatlsError;
use crate::guarded_pool::GuardedPool;
use crate::handshake_verifier::{HandshakeVerifier, Verdict, with_verdict};
use crate::hello::{ExpectedPeer, Exporters, Greeter, HelloIdentity, PeerHello, Side};
use crate::http_server::{self, End, Stamp, Version};
use crate::limits::Limits;
use crate::peer_certificate::{Binding, PeerRole};
use crate::peer_verifier::PeerVerifier;
use crate::{ALPN_NODE, Now, metrics, tls};

/// The other node of a node connection; an extension of each of its requests.
#[derive(Debug, Clone)]
pub struct NodePeer {
    /// Seat and key that its HELLO proved.
    pub hello: PeerHello,
    pub identity: Arc<VerifiedIdentity>,
    pub address: SocketAddr,
}

/// A client; an extension of each of its requests.
#[derive(Debug, Clone)]
pub struct ClientPeer {
    /// `None` for an anonymous client.
    pub attested: Option<AttestedClient>,
    pub address: SocketAddr,
}

/// A client whose evidence was verified.
#[derive(Debug, Clone)]
pub struct AttestedClient {
    pub identity: Arc<VerifiedIdentity>,
    /// Content of the evidence extension, to be forwarded to share holders.
    pub evidence: Arc<[u8]>,
    /// The certificate's key in DER, which signs key requests.
    pub spki: Arc<[u8]>,
    /// `beacon_pos` of the session. `None` in dstack's binding, which cannot request keys in client mode.
    pub session: Option<u64>,
}

/// Arguments of [`Server::bind`].
pub struct Setup {
    /// Our certificate.
    pub source: Arc<CertificateSource>,
    pub node_verifier: Arc<dyn PeerVerifier>,
    pub client_verifier: Arc<dyn PeerVerifier>,
    pub now: Now,
    pub limits: Limits,
    /// Threads that parse and verify certificates.
    pub verifier_threads: usize,
    pub hello: HelloIdentity,
    pub node_router: Router,
    pub client_router: Router,
}

/// A bound listener. [`Server::run`] serves it.
pub struct Server {
    listener: TcpListener,
    shared: Arc<Shared>,
}

struct Shared {
    admission: Arc<Admission>,
    limits: Limits,
    greeter: Greeter,
    node_tls: Arc<ServerConfig>,
    client_tls: Arc<ServerConfig>,
    node_router: Router,
    client_router: Router,
}

/// Handle to a running server.
#[derive(Clone)]
pub struct ServerHandle {
    admission: Arc<Admission>,
}

impl ServerHandle {
    /// Sets the addresses for which slots are reserved during a flood.
    pub fn set_known_peers(&self, addresses: HashSet<IpAddr>) {
        self.admission.set_known(addresses);
    }

    /// Connections held now, in all stages. Never more than [`Limits::descriptors_max`].
    pub fn connections(&self) -> usize {
        self.admission.total()
    }
}

impl std::fmt::Debug for ServerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServerHandle")
    }
}

impl Server {
    /// Binds the address. Connections wait in the kernel until [`Server::run`].
    ///
    /// # Errors
    /// [`RatlsError::Bind`], [`RatlsError::Tls`], [`RatlsError::Threads`].
    pub async fn bind(address: SocketAddr, setup: Setup) -> Result<Self, RatlsError> {
        Self::from_listener(accept_loop::bind(address).await?, setup)
    }

    /// As [`Server::bind`], on a listener that exists.
    ///
    /// # Errors
    /// [`RatlsError::Tls`], [`RatlsError::Threads`].
    pub fn from_listener(listener: TcpListener, setup: Setup) -> Result<Self, RatlsError> {
        let Setup { source, node_verifier, client_verifier, now, limits, verifier_threads, hello, node_router, client_router } = setup;
        let provider = tls::provider();
        let pool = GuardedPool::start(verifier_threads)?;
        let algorithms = provider.signature_verification_algorithms;
        let node_verifier = HandshakeVerifier::new(PeerRole::Node, node_verifier, Arc::clone(&pool), algorithms);
        let client_verifier = HandshakeVerifier::new(PeerRole::Client, client_verifier, pool, algorithms);
        let greeter = Greeter { ours: hello, verifier: node_verifier.clone(), now: Arc::clone(&now), timeout: limits.hello_timeout };
        let node_tls = tls::server_config(&provider, &now, Arc::clone(&source), node_verifier, &[ALPN_NODE])?;
        let client_tls = tls::server_config(&provider, &now, source, client_verifier, &[b"h2", b"http/1.1"])?;
        let admission = Admission::new(limits.clone());
        Ok(Self { listener, shared: Arc::new(Shared { admission, limits, greeter, node_tls, client_tls, node_router, client_router }) })
    }

    pub fn local_address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    pub fn handle(&self) -> ServerHandle {
        ServerHandle { admission: Arc::clone(&self.shared.admission) }
    }

    /// Serves until `shutdown`, then lets running requests finish within [`Limits::drain_timeout`].
    pub async fn run(self, shutdown: CancellationToken) {
        let Self { listener, shared } = self;
        let drain_timeout = shared.limits.drain_timeout;
        let admission = Arc::clone(&shared.admission);
        accept_loop::run_admitted(listener, admission, drain_timeout, shutdown.clone(), |stream, address| {
            let (own, shutdown) = (Arc::clone(&shared), shutdown.clone());
            move |slot| async move { own.connection(stream, address, slot, shutdown).await }
        })
        .await;
    }
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("listener", &self.listener).finish_non_exhaustive()
    }
}

impl Shared {
    async fn connection(&self, stream: TcpStream, address: SocketAddr, mut slot: Slot, shutdown: CancellationToken) {
        // The handshake is boxed, because it is the largest state of a connection and floods are held in this stage.
        let handshake = Box::pin(self.handshake(stream, &mut slot));
        let Some(session) = accept_loop::greeted(&shutdown, address, handshake).await else { return };
        let Session { stream, shown: verdict, is_node } = session;
        let end = End { drain: shutdown, drain_timeout: self.limits.drain_timeout, now: slot.evicted() };
        match (is_node, verdict) {
            (true, Some(verdict)) => self.serve_node(stream, address, verdict, slot, end).await,
            // This cannot happen while the node verifier requires a certificate; refuse it regardless.
            (true, None) => metrics::refused("no_certificate"),
            (false, verdict) => self.serve_client(stream, address, verdict, slot, end).await,
        }
    }

    async fn handshake(&self, stream: TcpStream, slot: &mut Slot) -> Result<Session<Option<Verdict>>, Refused> {
        let choose = |hello: &ClientHello<'_>| {
            let is_node = hello.alpn().is_some_and(|mut names| names.any(|name| name == ALPN_NODE));
            (Arc::clone(if is_node { &self.node_tls } else { &self.client_tls }), is_node)
        };
        accept_loop::handshake(&self.limits, stream, slot, choose, with_verdict).await
    }

    async fn serve_node(&self, mut stream: TlsStream<TcpStream>, address: SocketAddr, verdict: Verdict, mut slot: Slot, end: End) {
        let hello = match Exporters::of(stream.get_ref().1) {
            Ok(exporters) => self.greeter.exchange(&mut stream, Side::Server, &exporters, &verdict.identity, ExpectedPeer::default()).await,
            Err(error) => Err(error),
        };
        let hello = match hello {
            Ok(hello) => hello,
            Err(error) => {
                metrics::refused(error.code());
                tracing::warn!(%address, code = error.code(), reason = %error, "node refused");
                return;
            }
        };
        if let Err(full) = slot.advance_authenticated(Stage::Node, Party::of(&verdict.identity)) {
            return metrics::refused(full.name());
        }
        let peer = NodePeer { hello, identity: verdict.identity, address };
        let stamp: Stamp = Arc::new(move |extensions| {
            extensions.insert(peer.clone());
        });
        http_server::serve(stream, Version::Two, self.node_router.clone(), stamp, self.limits.node_http.clone(), end).await;
    }

    async fn serve_client(&self, stream: TlsStream<TcpStream>, address: SocketAddr, verdict: Option<Verdict>, mut slot: Slot, end: End) {
        let place = match &verdict {
            Some(verdict) => slot.advance_authenticated(Stage::Attested, Party::of(&verdict.identity)),
            None => slot.advance(Stage::Anonymous),
        };
        if let Err(full) = place {
            return metrics::refused(full.name());
        }
        let version = accept_loop::version(&stream);
        let attested = verdict.map(|Verdict { identity, evidence, spki, binding }| AttestedClient {
            identity,
            evidence,
            spki,
            session: match binding {
                Binding::Dstack | Binding::Hello { .. } => None,
                Binding::Session { beacon_pos } => Some(beacon_pos),
            },
        });
        let peer = ClientPeer { attested, address };
        let stamp: Stamp = Arc::new(move |extensions| {
            extensions.insert(peer.clone());
        });
        http_server::serve(stream, version, self.client_router.clone(), stamp, self.limits.client_http.clone(), end).await;
    }
}
