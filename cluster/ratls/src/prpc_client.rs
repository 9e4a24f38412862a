//! Client side of dstack's RPC protocol over TLS.
//!
//! Owns: server authentication (chain under a given root, host name, usage `kms:rpc`), and JSON requests as dstack's clients send them.
//! Never: selects a server, or retries.
//! Source: dstack/kms-api.md §1 (Rust clients), §2, §8 ("Guest requirements on the server").

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use dstack_attest::certificate_of_pem;
use dstack_attest::x509ext::CertificateClaims;
use dstack_certificates::names::USAGE_APP_CA;
use dstack_certificates::read::Certificate;
use dstack_prpc::{Codec, Rpc};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::HOST;
use hyper::{Method, Request};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

use crate::certificate::CertifiedIdentity;
use crate::direct_issuer::DirectIssuer;
use crate::http_client::{Http1Connection, read_body};
use crate::peer_certificate::{Binding, ParsedPeer, PeerCertificate, PeerRole};
use crate::peer_verifier::{PeerVerifier, PeerVerifyError};
use crate::probe::RecordingVerifier;
use crate::tls::{InjectedTime, provider};
use crate::{Now, RatlsError};

const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Longest part of a server's answer that an error repeats, characters.
const ECHO_CHARS_MAX: usize = 300;
/// Usage of a KMS server's certificate.
const USAGE: &str = "kms:rpc";

/// Authentication of the server.
#[derive(Debug, Clone, Copy)]
pub enum ServerTrust<'a> {
    /// None. Used only to fetch the root that the server claims.
    AnyServer,
    /// Its certificate is signed by this root (PEM) itself, names the host, and has the usage `kms:rpc`.
    Root(&'a str),
    /// As [`Self::Root`], under any host name: every node of the KMS will do, and a guest's host chooses the address anyway
    /// (dstack/0.6.7.md §3).
    Kms(&'a str),
    /// Its chain ends at this root and names the host, and its certificate is of one of these apps: a gateway.
    App {
        /// PEM.
        root: &'a str,
        /// Text that contains the app's id in hex, as a KMS names gateways; `any` is every app.
        app_ids: &'a str,
    },
}

/// Requirement on the server's certificate besides its name.
#[derive(Debug, Clone)]
enum Check {
    Nothing,
    Usage,
    App {
        /// Text that contains the app's id.
        app_ids: String,
        /// DER of the root.
        root: Vec<u8>,
    },
}

/// Failure of an RPC.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RpcCallError {
    /// Our root certificate or the host name is invalid.
    #[error("cannot ask {host}: {reason}")]
    Setup { host: String, reason: String },
    /// TCP, TLS or HTTP failed. Retry later, or at another server.
    #[error("{host} unreachable: {reason}")]
    Connection { host: String, reason: String },
    /// It did not answer in time.
    #[error("{host} did not answer {method} within {waited:?}")]
    Timeout { host: String, method: &'static str, waited: Duration },
    /// The server's certificate is not that of a KMS.
    #[error("{host}: Invalid server cert usage: expected {USAGE}, got {got:?}")]
    Usage { host: String, got: Option<String> },
    /// The server's certificate does not belong to an allowed gateway app, or was signed by a CA other than that app's.
    #[error("{host}: Invalid dstack-gateway app id: expected one in {expected:?}, signed by the app's CA, got {got:?}")]
    App {
        host: String,
        expected: String,
        /// The id found, hex.
        got: Option<String>,
    },
    /// The evidence that was demanded of the server is missing or unacceptable.
    #[error("{host}: the server's attestation is refused: {reason}")]
    Evidence { host: String, reason: String },
    /// The server returned an error status. `answer` is the start of its body.
    #[error("{host} refuses {method} with status {status}: {answer}")]
    Refused { host: String, method: &'static str, status: u16, answer: String },
    /// The response is malformed.
    #[error("answer of {host} to {method}: {reason}")]
    Answer { host: String, method: &'static str, reason: String },
}

/// Destination of an RPC.
#[derive(Debug, Clone, Copy)]
pub struct RpcTarget<'a> {
    /// Name or address in the server's certificate.
    pub host: &'a str,
    /// For the `Host` field.
    pub port: u16,
    /// Ends in `/prpc`.
    pub path: &'a str,
    pub method: &'static str,
    /// Time limit of the whole call.
    pub timeout: Duration,
}

/// A client with or without a certificate.
#[derive(Clone)]
pub struct RpcClient {
    tls: Arc<ClientConfig>,
    check: Check,
    evidence: Option<(Arc<dyn PeerVerifier>, Now)>,
}

impl RpcClient {
    /// `identity`: see [`CertifiedIdentity::for_dstack_client`].
    ///
    /// # Errors
    /// [`RatlsError::Tls`].
    pub fn new(trust: ServerTrust<'_>, identity: Option<&CertifiedIdentity>, now: &Now) -> Result<Self, RatlsError> {
        Self::build(trust, identity.map(CertifiedIdentity::certified_key), now)
    }

    /// A client with a certificate that a KMS signed. `chain` is PEM with the leaf first; `key` is PKCS#8 DER.
    ///
    /// # Errors
    /// [`RatlsError::Tls`], also if the chain or key is malformed.
    pub fn with_chain(trust: ServerTrust<'_>, chain: &[String], key: &[u8], now: &Now) -> Result<Self, RatlsError> {
        let refused = |reason: String| RatlsError::Tls { reason };
        let chain = chain.iter().map(|pem| certificate_of_pem(pem).map(CertificateDer::from));
        let chain = chain.collect::<Result<Vec<_>, _>>().map_err(|error| refused(format!("client certificate: {error}")))?;
        let key = PrivateKeyDer::Pkcs8(key.into());
        let certified = CertifiedKey::from_der(chain, key.clone_key(), &provider()).map_err(|error| refused(error.to_string()))?;
        Self::build(trust, Some(Arc::new(certified)), now)
    }

    fn build(trust: ServerTrust<'_>, identity: Option<Arc<CertifiedKey>>, now: &Now) -> Result<Self, RatlsError> {
        let refused = |reason: String| RatlsError::Tls { reason };
        let provider = provider();
        let verifier: Arc<dyn ServerCertVerifier> = match trust {
            ServerTrust::AnyServer => RecordingVerifier::new(provider.signature_verification_algorithms),
            ServerTrust::Root(pem) | ServerTrust::Kms(pem) | ServerTrust::App { root: pem, .. } => {
                let mut roots = RootCertStore::empty();
                let der = certificate_of_pem(pem).map_err(|error| refused(format!("root certificate: {error}")))?;
                roots.add(der.into()).map_err(|error| refused(format!("root certificate: {error}")))?;
                let webpki = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                    .build()
                    .map_err(|error| refused(error.to_string()))?;
                let checks_name = !matches!(trust, ServerTrust::Kms(_));
                if matches!(trust, ServerTrust::App { .. }) { webpki } else { Arc::new(DirectIssuer { webpki, checks_name }) }
            }
        };
        let builder = ClientConfig::builder_with_details(provider, Arc::new(InjectedTime(Arc::clone(now))))
            .with_protocol_versions(&[&TLS13, &TLS12])
            .map_err(|error| refused(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut tls = match identity {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        tls.resumption = Resumption::disabled();
        let check = match trust {
            ServerTrust::AnyServer => Check::Nothing,
            ServerTrust::Root(_) | ServerTrust::Kms(_) => Check::Usage,
            ServerTrust::App { app_ids, root } => {
                let root = certificate_of_pem(root).map_err(|error| refused(format!("root certificate: {error}")))?;
                Check::App { app_ids: app_ids.to_ascii_lowercase(), root }
            }
        };
        Ok(Self { tls: Arc::new(tls), check, evidence: None })
    }

    /// Sends requests only to servers whose certificate carries evidence that `verifier` accepts.
    #[must_use]
    pub fn requiring_evidence(self, verifier: Arc<dyn PeerVerifier>, now: &Now) -> Self {
        Self { evidence: Some((verifier, Arc::clone(now))), ..self }
    }

    /// Connects over TCP and makes one call.
    pub async fn call<Q: Rpc, A: Rpc>(&self, address: SocketAddr, target: RpcTarget<'_>, request: &Q) -> Result<A, RpcCallError> {
        within(target, async { self.open(tcp(address, target).await?, target).await?.ask(target, request).await }).await
    }

    /// Makes one call over an open stream, such as a tunnel.
    pub async fn call_over<S, Q, A>(&self, stream: S, target: RpcTarget<'_>, request: &Q) -> Result<A, RpcCallError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
        Q: Rpc,
        A: Rpc,
    {
        within(target, async { self.open(stream, target).await?.ask(target, request).await }).await
    }

    /// Fetches the public document at the target's path over an open stream.
    pub async fn get_over<S>(&self, stream: S, target: RpcTarget<'_>, bytes_max: usize) -> Result<Vec<u8>, RpcCallError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        within(target, async { self.open(stream, target).await?.send(target, Method::GET, target.path, Vec::new(), bytes_max).await }).await
    }

    /// Connects over TCP for a sequence of calls.
    pub async fn connect(&self, address: SocketAddr, target: RpcTarget<'_>) -> Result<RpcConnection, RpcCallError> {
        within(target, async { self.open(tcp(address, target).await?, target).await }).await
    }

    async fn open<S>(&self, stream: S, target: RpcTarget<'_>) -> Result<RpcConnection, RpcCallError>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let host = target.host;
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| RpcCallError::Setup { host: host.to_owned(), reason: error.to_string() })?;
        let stream = TlsConnector::from(Arc::clone(&self.tls)).connect(name, stream).await.map_err(|error| unreachable(target, &error))?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        self.require(chain, target)?;
        self.require_evidence(chain).map_err(|error| RpcCallError::Evidence { host: host.to_owned(), reason: error.to_string() })?;
        let (requests, connection) = Http1Connection::open(stream).await.map_err(|error| unreachable(target, &error))?;
        Ok(RpcConnection { requests, driver: tokio::spawn(async { drop(connection.await) }) })
    }
}

/// A connection whose server was checked. Closed when dropped.
pub struct RpcConnection {
    requests: Http1Connection,
    driver: JoinHandle<()>,
}

impl RpcConnection {
    /// Makes one call and leaves the connection open.
    pub async fn call<Q: Rpc, A: Rpc>(&mut self, target: RpcTarget<'_>, request: &Q) -> Result<A, RpcCallError> {
        within(target, self.ask(target, request)).await
    }

    async fn ask<Q: Rpc, A: Rpc>(&mut self, target: RpcTarget<'_>, request: &Q) -> Result<A, RpcCallError> {
        let RpcTarget { host, path, method, .. } = target;
        let body =
            self.send(target, Method::POST, &format!("{path}/{method}?json"), Codec::Json.encode(request).body, ANSWER_BYTES_MAX).await?;
        Codec::Json.decode("", &body).map_err(|error| RpcCallError::Answer { host: host.to_owned(), method, reason: error.to_string() })
    }

    async fn send(
        &mut self,
        target: RpcTarget<'_>,
        verb: Method,
        uri: &str,
        body: Vec<u8>,
        bytes_max: usize,
    ) -> Result<Vec<u8>, RpcCallError> {
        let RpcTarget { host, port, method, .. } = target;
        let setup = |reason: String| RpcCallError::Setup { host: host.to_owned(), reason };
        let body = Full::new(Bytes::from(body));
        let authority = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let request = Request::builder().method(verb).uri(uri).header(HOST, authority).body(body);
        let request = request.map_err(|error| setup(error.to_string()))?;
        let response = self.requests.send(request).await.map_err(|error| unreachable(target, &error))?;
        let status = response.status().as_u16();
        let answer = |reason: String| RpcCallError::Answer { host: host.to_owned(), method, reason };
        let body = read_body(response.into_body(), bytes_max).await.map_err(|error| answer(error.to_string()))?;
        if status != 200 {
            let answer = String::from_utf8_lossy(&body).chars().filter(|shown| !shown.is_control()).take(ECHO_CHARS_MAX).collect();
            return Err(RpcCallError::Refused { host: host.to_owned(), method, status, answer });
        }
        Ok(body.into())
    }
}

impl RpcClient {
    fn require_evidence(&self, chain: &[CertificateDer<'_>]) -> Result<(), PeerVerifyError> {
        let Some((verifier, now)) = &self.evidence else { return Ok(()) };
        let leaf = ParsedPeer::parse_of_any_issuer(chain.first().ok_or(PeerVerifyError::NoEvidence)?)?;
        let certificate = PeerCertificate {
            role: PeerRole::Server,
            evidence: leaf.evidence.as_deref().ok_or(PeerVerifyError::NoEvidence)?,
            spki: &leaf.spki,
            binding: Binding::Dstack,
            not_after: leaf.not_after,
            now: now(),
        };
        verifier.verify_peer(&certificate).map(drop)
    }

    /// Checks usage or app id. The host name is not enough, because any app's certificate under the same root might carry it.
    fn require(&self, chain: &[CertificateDer<'_>], target: RpcTarget<'_>) -> Result<(), RpcCallError> {
        let claims = || chain.first().map(|leaf| CertificateClaims::read(leaf)).transpose().map_err(|error| unreachable(target, &error));
        let host = || target.host.to_owned();
        match &self.check {
            Check::Nothing => Ok(()),
            Check::Usage => match claims()?.and_then(|claims| claims.usage) {
                Some(usage) if usage == USAGE => Ok(()),
                got => Err(RpcCallError::Usage { host: host(), got }),
            },
            // dstack/util-and-deploy.md §9: the text must contain the id. `any` disables this check, but not that of the chain.
            Check::App { app_ids, root } => match claims()?.and_then(|claims| claims.app_id).map(hex::encode) {
                _ if app_ids == "any" => Ok(()),
                Some(id) if app_ids.contains(&id) && names_app(chain, root) => Ok(()),
                got => Err(RpcCallError::App { host: host(), expected: app_ids.chars().take(ECHO_CHARS_MAX).collect(), got }),
            },
        }
    }
}

/// Whether the leaf's app id is authentic: the root signed the leaf, or a CA that the root issued for this app did. Other CAs under the
/// root can write any id.
fn names_app(chain: &[CertificateDer<'_>], root: &[u8]) -> bool {
    let Some((leaf, others)) = chain.split_first() else { return false };
    let (Ok(leaf), Ok(root)) = (Certificate::read(leaf), Certificate::read(root)) else { return false };
    let is_of_app = |ca: &Certificate| ca.usage() == Some(USAGE_APP_CA) && ca.app_id().is_some() && ca.app_id() == leaf.app_id();
    let mut cas = others.iter().filter_map(|der| Certificate::read(der).ok()).filter(is_of_app);
    leaf.signed_by(root.key()).is_ok() || cas.any(|ca| leaf.signed_by(ca.key()).is_ok() && ca.signed_by(root.key()).is_ok())
}

impl Drop for RpcConnection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl std::fmt::Debug for RpcConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RpcConnection")
    }
}

async fn tcp(address: SocketAddr, target: RpcTarget<'_>) -> Result<TcpStream, RpcCallError> {
    let stream = TcpStream::connect(address).await.map_err(|error| unreachable(target, &error))?;
    stream.set_nodelay(true).map_err(|error| unreachable(target, &error))?;
    Ok(stream)
}

async fn within<T>(target: RpcTarget<'_>, work: impl Future<Output = Result<T, RpcCallError>>) -> Result<T, RpcCallError> {
    let RpcTarget { method, timeout: waited, .. } = target;
    let late = |_| RpcCallError::Timeout { host: target.host.to_owned(), method, waited };
    tokio::time::timeout(waited, work).await.map_err(late)?
}

impl std::fmt::Debug for RpcClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RpcClient")
    }
}

fn unreachable(target: RpcTarget<'_>, error: &dyn std::error::Error) -> RpcCallError {
    RpcCallError::Connection { host: target.host.to_owned(), reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use dstack_certificates::names;
    use rcgen::{CertificateParams, CustomExtension, Issuer, KeyPair};

    use super::*;
    use crate::certificate::octet_string;

    struct Signer {
        issuer: Issuer<'static, KeyPair>,
        der: CertificateDer<'static>,
    }

    const APP: &[u8] = &[7; 20];

    /// A certificate with these extensions of dstack's, which can sign others.
    fn made(by: Option<&Signer>, extensions: &[(u64, &[u8])]) -> Signer {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        let extension = |(last, value): &(u64, &[u8])| CustomExtension::from_oid_content(&names::oid(*last), octet_string(value));
        params.custom_extensions = extensions.iter().map(extension).collect();
        let certificate = match by {
            Some(by) => params.signed_by(&key, &by.issuer),
            None => params.self_signed(&key),
        };
        Signer { der: certificate.unwrap().der().clone(), issuer: Issuer::new(params, key) }
    }

    #[test]
    fn s8_an_app_id_counts_under_the_root_and_under_that_apps_ca() {
        let root = made(None, &[]);
        let app_ca = |by: &Signer, app: &[u8], usage: &[u8]| made(Some(by), &[(names::APP_ID, app), (names::USAGE, usage)]);
        let right = app_ca(&root, APP, b"app:ca");
        let node = made(Some(&root), &[]);
        let by_node = app_ca(&node, APP, b"app:ca");
        let counts = |by: &Signer, others: &[&Signer]| {
            let leaf = made(Some(by), &[(names::APP_ID, APP)]);
            let chain: Vec<_> = [&leaf].into_iter().chain(others.iter().copied()).map(|one| one.der.clone()).collect();
            names_app(&chain, &root.der)
        };
        assert!(counts(&root, &[]) && counts(&right, &[&right]) && counts(&right, &[&node, &right]));
        assert!(!counts(&node, &[&node]), "a node writes what it likes");
        assert!(!counts(&node, &[&node, &right]), "the app's CA stands beside, and signed nothing");
        assert!(!counts(&by_node, &[&by_node, &node]), "a CA for the app that a node made");
        for (app, usage) in [(&[8; 20][..], &b"app:ca"[..]), (APP, b"app:custom"), (APP, b"kms:rpc"), (b"", b"app:ca")] {
            let other = app_ca(&root, app, usage);
            assert!(!counts(&other, &[&other]), "{app:?} {usage:?}");
        }
        assert!(!counts(&right, &[]) && !names_app(&[], &root.der));
    }
}
