//! A TLS client that accepts any server and presents any certificate, for tests of hostile clients.

use std::io::{Error, ErrorKind, Result, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme, StreamOwned, SupportedProtocolVersion};

/// A server that is silent for this long hangs, because its own timeouts are 5 and 10 seconds.
pub const PATIENCE: Duration = Duration::from_secs(60);

pub type Stream = StreamOwned<ClientConnection, TcpStream>;

/// The certificate chain and key that a client presents.
#[derive(Debug, Clone)]
pub struct ClientIdentity {
    /// Leaf first.
    pub chain: Vec<CertificateDer<'static>>,
    /// The signing key, which need not match the leaf.
    pub key: Arc<dyn SigningKey>,
}

impl ClientIdentity {
    /// Fails if the crypto provider does not support the key.
    pub fn new(chain: Vec<CertificateDer<'static>>, key: &PrivateKeyDer<'_>) -> Result<Self> {
        Ok(Self { chain, key: aws_lc_rs::sign::any_supported_type(key).map_err(Error::other)? })
    }
}

/// A TCP connection with read and write timeouts.
pub fn socket(address: SocketAddr) -> Result<TcpStream> {
    with_timeouts(TcpStream::connect(address)?)
}

fn with_timeouts(socket: TcpStream) -> Result<TcpStream> {
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.set_write_timeout(Some(PATIENCE))?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// A client configuration. `alpn` is in order of preference.
pub fn config(
    provider: CryptoProvider,
    versions: &[&'static SupportedProtocolVersion],
    identity: Option<ClientIdentity>,
    alpn: &[&[u8]],
) -> Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(versions).map_err(Error::other)?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAny));
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            builder.with_client_cert_resolver(Arc::new(FixedCertificate(Arc::new(CertifiedKey::new(identity.chain, identity.key)))))
        }
    };
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// A client before its handshake. It omits the hybrid group to keep the ClientHello short, because tests alter every byte of it.
pub fn client(
    versions: &[&'static SupportedProtocolVersion],
    identity: Option<ClientIdentity>,
    alpn: &[&[u8]],
) -> Result<ClientConnection> {
    let mut provider = aws_lc_rs::default_provider();
    provider.kx_groups = vec![aws_lc_rs::kx_group::X25519, aws_lc_rs::kx_group::SECP256R1];
    let name = ServerName::try_from("kms.test").map_err(Error::other)?;
    ClientConnection::new(Arc::new(config(provider, versions, identity, alpn)?), name).map_err(Error::other)
}

/// Connects and completes the client's side of the handshake. In TLS 1.3 the server may still reject the certificate afterwards.
pub fn connect(
    address: SocketAddr,
    versions: &[&'static SupportedProtocolVersion],
    identity: Option<ClientIdentity>,
    alpn: &[&[u8]],
) -> Result<Stream> {
    let mut stream = StreamOwned::new(client(versions, identity, alpn)?, socket(address)?);
    while stream.conn.is_handshaking() {
        if stream.conn.complete_io(&mut stream.sock)? == (0, 0) {
            return Err(Error::from(ErrorKind::UnexpectedEof));
        }
    }
    Ok(stream)
}

/// Opens as many connections as a node has permits for anonymous requests, from `sources` loopback addresses. Each announces a POST body of
/// `bytes` and never sends it. Must be called outside an async runtime.
pub fn stalled_posts(address: SocketAddr, path: &str, sources: u8, bytes: usize) -> Result<Vec<Stream>> {
    // The standard library cannot bind a socket before it connects.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let stall = |source| {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::new(127, 0, 1, source), 0).into())?;
        let socket = runtime.block_on(socket.connect(address))?.into_std()?;
        socket.set_nonblocking(false)?;
        let mut stream = StreamOwned::new(client(&[&rustls::version::TLS13], None, &[b"http/1.1"])?, with_timeouts(socket)?);
        stream.write_all(format!("POST {path} HTTP/1.1\r\nHost: kms.test\r\nContent-Length: {bytes}\r\n\r\n").as_bytes())?;
        stream.flush()?;
        Ok(stream)
    };
    (1..=sources).cycle().take(96).map(stall).collect()
}

/// Whether the error is the timeout after [`PATIENCE`].
#[must_use]
pub fn is_timeout(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// Presents its certificate whatever the server requested.
#[derive(Debug)]
struct FixedCertificate(Arc<CertifiedKey>);

impl ResolvesClientCert for FixedCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Accepts every certificate and every signature.
#[derive(Debug)]
struct AcceptAny;

impl ServerCertVerifier for AcceptAny {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256, SignatureScheme::ED25519]
    }
}
