//! TLS listener for dstack's KMS protocol.
//!
//! Client certificates are optional and may have any issuer. If one is presented, it must parse, be valid now and carry evidence that
//! decodes, or the handshake fails. The routes authorize each request afterwards.
//! Source: dstack/kms-api.md §2 ("later").

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};

use axum::Router;
use dstack_attest::VerifiedIdentity;
use dstack_protocol::binding;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::accept_loop::{self, Refused, Session};
use crate::admission::{Admission, Party, Slot, Stage};
use crate::any_issuer::{AnyIssuer, PresentedEvidence, with_presented_evidence};
use crate::certificate_key::CertificateKey;
use crate::error::RatlsError;
use crate::guarded_pool::GuardedPool;
use crate::http_server::{self, End, Stamp};
use crate::limits::Limits;
use crate::proxy_protocol::Balancers;
use crate::{Now, metrics, tls};

/// A client of dstack's protocol; an extension of each of its requests.
#[derive(Debug, Clone)]
pub struct DstackPeer {
    /// Evidence from the client's certificate; `None` for an anonymous client.
    pub shown: Option<PresentedEvidence>,
    /// The identity, if the evidence verified when the connection began and is bound to the certificate's key.
    pub identity: Option<Arc<VerifiedIdentity>>,
    /// The client's address, as reported by the load balancer if there is one.
    pub address: SocketAddr,
}

/// Verifies evidence in dstack's encoding; `None` if it is invalid or the verifier is busy.
pub type Verify = Arc<dyn Fn(Arc<[u8]>) -> Pin<Box<dyn Future<Output = Option<Arc<VerifiedIdentity>>> + Send>> + Send + Sync>;

/// The server's certificate chain. Handshakes fail until one is installed.
#[derive(Debug, Default)]
pub struct ServerChain {
    installed: RwLock<Option<Arc<CertifiedKey>>>,
    /// Hosts whose clients get another chain.
    exception: Option<(Vec<String>, Arc<Self>)>,
}

impl ServerChain {
    /// A chain for all clients except those that call one of `hosts`, which get `other`. A client that calls an IP address sends no server
    /// name (RFC 6066 §3), so any address among `hosts` selects all such clients.
    #[must_use]
    pub fn except_for(hosts: Vec<String>, other: Arc<Self>) -> Self {
        Self { installed: RwLock::default(), exception: Some((hosts, other)) }
    }

    /// Replaces the chain for new handshakes. `chain` is DER with the leaf first; `key` belongs to the leaf.
    pub fn install(&self, chain: Vec<Vec<u8>>, key: &CertificateKey) {
        let chain = chain.into_iter().map(CertificateDer::from).collect();
        let certified = Arc::new(CertifiedKey::new(chain, key.for_tls()));
        *self.installed.write().unwrap_or_else(PoisonError::into_inner) = Some(certified);
    }
}

impl ResolvesServerCert for ServerChain {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_called = |host: &String| hello.server_name().map_or_else(|| host.parse::<IpAddr>().is_ok(), |name| name == host);
        match &self.exception {
            Some((hosts, other)) if hosts.iter().any(is_called) => other.resolve(hello),
            _ => self.installed.read().unwrap_or_else(PoisonError::into_inner).clone(),
        }
    }
}

/// Arguments of [`DstackServer::bind`].
pub struct DstackSetup {
    pub chain: Arc<ServerChain>,
    pub verify: Verify,
    pub now: Now,
    /// Limits; those of nodes do not apply.
    pub limits: Limits,
    /// Threads that parse certificates.
    pub parser_threads: usize,
    pub router: Router,
}

/// A bound listener. [`DstackServer::run`] serves it.
pub struct DstackServer {
    listener: TcpListener,
    shared: Arc<Shared>,
}

struct Shared {
    admission: Arc<Admission>,
    limits: Limits,
    tls: Arc<ServerConfig>,
    verify: Verify,
    router: Router,
}

impl std::fmt::Debug for DstackServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DstackServer").field("listener", &self.listener).finish_non_exhaustive()
    }
}

impl DstackServer {
    /// Binds the address. Connections wait in the kernel until [`DstackServer::run`].
    ///
    /// # Errors
    /// [`RatlsError::Bind`], [`RatlsError::Tls`], [`RatlsError::Threads`].
    pub async fn bind(address: SocketAddr, setup: DstackSetup) -> Result<Self, RatlsError> {
        let listener = accept_loop::bind(address).await?;
        let DstackSetup { chain, verify, now, limits, parser_threads, router } = setup;
        let provider = tls::provider();
        let verifier = AnyIssuer::new(GuardedPool::start(parser_threads)?, provider.signature_verification_algorithms);
        let tls = tls::dstack_server_config(&provider, &now, chain, verifier)?;
        let admission = Admission::new(limits.clone());
        Ok(Self { listener, shared: Arc::new(Shared { admission, limits, tls, verify, router }) })
    }

    /// Requires a PROXY protocol header from `balancers`, and accepts one from no other address.
    #[must_use]
    pub fn behind(self, balancers: Balancers) -> Self {
        self.shared.admission.set_balancers(balancers);
        self
    }

    pub fn local_address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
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

impl Shared {
    async fn connection(&self, mut stream: TcpStream, mut address: SocketAddr, mut slot: Slot, shutdown: CancellationToken) {
        if self.admission.is_balancer(address.ip()) {
            let told = accept_loop::proxied_client_address(&self.limits, &mut stream, address, &mut slot);
            let Some(client) = accept_loop::greeted(&shutdown, address, told).await else { return };
            address = client;
        }
        // The handshake is boxed, because it is the largest state of a connection and floods are held in this stage.
        let handshake = Box::pin(self.handshake(stream, &mut slot));
        let Some(Session { stream, shown, .. }) = accept_loop::greeted(&shutdown, address, handshake).await else { return };
        let identity = match &shown {
            None => None,
            Some(shown) => {
                let verdict = (self.verify)(Arc::clone(&shown.evidence)).await;
                // dstack/attestation.md §3: report_data == SHA-512("ratls-cert:" ‖ SPKI).
                verdict.filter(|identity| *identity.report_data() == binding::ratls_certificate(&shown.spki))
            }
        };
        // Only verified evidence protects a connection from eviction by a flood.
        let place = match &identity {
            Some(identity) => slot.advance_authenticated(Stage::Attested, Party::of(identity)),
            None => slot.advance(Stage::Anonymous),
        };
        if let Err(full) = place {
            return metrics::refused(full.name());
        }
        let version = accept_loop::version(&stream);
        let end = End { drain: shutdown, drain_timeout: self.limits.drain_timeout, now: slot.evicted() };
        let peer = DstackPeer { shown, identity, address };
        let stamp: Stamp = Arc::new(move |extensions| {
            extensions.insert(peer.clone());
        });
        http_server::serve(stream, version, self.router.clone(), stamp, self.limits.client_http.clone(), end).await;
    }

    async fn handshake(&self, stream: TcpStream, slot: &mut Slot) -> Result<Session<Option<PresentedEvidence>>, Refused> {
        accept_loop::handshake(&self.limits, stream, slot, |_| (Arc::clone(&self.tls), false), with_presented_evidence).await
    }
}
