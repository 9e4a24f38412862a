//! RA-TLS connection from a client to a node.
//!
//! The node's evidence is always verified; a client certificate is optional.
//! Never: selects a node or retries, which `dstack-client` does.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use dstack_attest::VerifiedIdentity;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::client::conn::http2;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;
use tokio_rustls::client::TlsStream;

use crate::certificate_source::CertificateSource;
use crate::dial::{Fault, Watched};
use crate::error::{PeerError, RatlsError};
use crate::guarded_pool::GuardedPool;
use crate::handshake_verifier::{HandshakeVerifier, Verdict};
use crate::http_client::Http1Connection;
use crate::peer_certificate::PeerRole;
use crate::peer_client::collect;
use crate::peer_verifier::PeerVerifier;
use crate::{Now, dial, tls};

/// TLS configuration shared by all connections of a client.
#[derive(Clone)]
pub struct ClientDialer {
    tls: Arc<ClientConfig>,
}

impl ClientDialer {
    /// `source` is the session's certificate, or `None` for an anonymous client. `peer_verifier` verifies every node in the role
    /// [`PeerRole::Server`]. HTTP/2 is preferred.
    ///
    /// # Errors
    /// [`RatlsError::Tls`], [`RatlsError::Threads`].
    pub fn new(source: Option<Arc<CertificateSource>>, peer_verifier: Arc<dyn PeerVerifier>, now: Now) -> Result<Self, RatlsError> {
        Self::with_alpn(source, peer_verifier, now, &[b"h2", b"http/1.1"])
    }

    /// As [`ClientDialer::new`], HTTP/1.1 only.
    pub fn http1(source: Option<Arc<CertificateSource>>, peer_verifier: Arc<dyn PeerVerifier>, now: Now) -> Result<Self, RatlsError> {
        Self::with_alpn(source, peer_verifier, now, &[b"http/1.1"])
    }

    fn with_alpn(
        source: Option<Arc<CertificateSource>>,
        peer_verifier: Arc<dyn PeerVerifier>,
        now: Now,
        alpn: &[&[u8]],
    ) -> Result<Self, RatlsError> {
        let provider = tls::provider();
        let verifier =
            HandshakeVerifier::new(PeerRole::Server, peer_verifier, GuardedPool::start(1)?, provider.signature_verification_algorithms);
        Ok(Self { tls: tls::client_config(&provider, &now, source, verifier, alpn)? })
    }

    /// Connects to a node and verifies its evidence.
    ///
    /// # Errors
    /// [`PeerError`]. The node's refusal of our certificate shows at the first request.
    pub async fn connect(&self, address: SocketAddr, timeout: Duration) -> Result<ClientConnection, PeerError> {
        let (stream, verdict) = dial::connect(address, &self.tls, timeout).await?;
        Self::start_http(stream, verdict, address).await
    }

    /// As [`ClientDialer::connect`], over an open stream such as a tunnel. `address` only appears in errors and as the host of requests.
    pub async fn connect_over<S>(&self, stream: S, address: SocketAddr, timeout: Duration) -> Result<ClientConnection, PeerError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (stream, verdict) = dial::connect_over(stream, address, &self.tls, timeout).await?;
        Self::start_http(stream, verdict, address).await
    }

    async fn start_http<S>(stream: TlsStream<S>, verdict: Verdict, address: SocketAddr) -> Result<ClientConnection, PeerError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        let (stream, fault) = Watched::new(stream, address);
        let refused = |error: hyper::Error| fault.classify(&error);
        let requests = if is_http2 {
            let (requests, connection) = http2::Builder::new(TokioExecutor::new())
                .timer(TokioTimer::new())
                .keep_alive_interval(Duration::from_secs(10))
                .keep_alive_timeout(Duration::from_secs(10))
                .handshake(TokioIo::new(stream))
                .await
                .map_err(refused)?;
            tokio::spawn(run(address, connection));
            Requests::Http2(requests)
        } else {
            let (requests, connection) = Http1Connection::open(stream).await.map_err(refused)?;
            tokio::spawn(run(address, connection));
            Requests::Http1(Arc::new(Mutex::new(requests)))
        };
        Ok(ClientConnection { fault, identity: verdict.identity, requests })
    }
}

async fn run(address: SocketAddr, connection: impl Future<Output = hyper::Result<()>>) {
    if let Err(error) = connection.await {
        tracing::debug!(%address, reason = %error, "connection ended");
    }
}

impl std::fmt::Debug for ClientDialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientDialer")
    }
}

/// An open connection to a verified node. Clones share it.
#[derive(Clone)]
pub struct ClientConnection {
    fault: Fault,
    identity: Arc<VerifiedIdentity>,
    requests: Requests,
}

#[derive(Clone)]
enum Requests {
    /// One request at a time.
    Http1(Arc<Mutex<Http1Connection>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

/// An HTTP request with its limits.
#[derive(Debug, Clone)]
pub struct ClientRequest<'a> {
    pub method: Method,
    /// Path and query.
    pub path: &'a str,
    /// Media type of the body; empty for none.
    pub content_type: &'a str,
    pub body: Bytes,
    /// Further header fields, names in lower case.
    pub headers: &'a [(&'a str, &'a str)],
    pub answer_bytes_max: usize,
    /// Time limit up to the last byte of the response.
    pub timeout: Duration,
}

impl ClientConnection {
    pub fn address(&self) -> SocketAddr {
        self.fault.address()
    }

    /// The identity that the node's evidence proved.
    pub fn identity(&self) -> &Arc<VerifiedIdentity> {
        &self.identity
    }

    /// True when a new connection is needed.
    pub fn is_closed(&self) -> bool {
        match &self.requests {
            // Locked means in use.
            Requests::Http1(requests) => requests.try_lock().is_ok_and(|requests| requests.is_closed()),
            Requests::Http2(requests) => requests.is_closed(),
        }
    }

    /// Sends a request and waits for the whole answer: status and body.
    pub async fn request(&self, request: ClientRequest<'_>) -> Result<(u16, Bytes), PeerError> {
        let waited = request.timeout;
        match tokio::time::timeout(waited, self.send(request)).await {
            Ok(outcome) => outcome,
            Err(_elapsed) => Err(PeerError::Timeout { address: self.address(), stage: "request", waited }),
        }
    }

    async fn send(&self, request: ClientRequest<'_>) -> Result<(u16, Bytes), PeerError> {
        let limit_bytes = request.answer_bytes_max;
        let failed = |error: hyper::Error| self.fault.classify(&error);
        let response = match &self.requests {
            Requests::Http1(requests) => {
                let request = self.build(request, false)?;
                let mut requests = requests.lock().await;
                let response = requests.send(request).await.map_err(failed)?;
                // The body is read under the lock: HTTP/1.1 has one answer at a time.
                let status = response.status().as_u16();
                return Ok((status, collect(response.into_body(), &self.fault, limit_bytes).await?));
            }
            Requests::Http2(requests) => {
                let request = self.build(request, true)?;
                let mut requests = requests.clone();
                requests.ready().await.map_err(failed)?;
                requests.send_request(request).await.map_err(failed)?
            }
        };
        let status = response.status().as_u16();
        Ok((status, collect(response.into_body(), &self.fault, limit_bytes).await?))
    }

    fn build(&self, request: ClientRequest<'_>, is_http2: bool) -> Result<Request<Full<Bytes>>, PeerError> {
        let ClientRequest { method, path, content_type, body, headers, .. } = request;
        let mut builder = Request::builder().method(method);
        builder = if is_http2 {
            builder.uri(format!("https://{}{path}", self.address()))
        } else {
            builder.uri(path).header(HOST, self.address().to_string())
        };
        if !content_type.is_empty() {
            builder = builder.header(CONTENT_TYPE, content_type);
        }
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }
        builder.body(Full::new(body)).map_err(|error| PeerError::Protocol { address: self.address(), reason: error.to_string() })
    }
}

impl std::fmt::Debug for ClientConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientConnection").field("address", &self.address()).finish_non_exhaustive()
    }
}
