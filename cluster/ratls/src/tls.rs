//! rustls configurations.
//!
//! They allow only TLS 1.3, except on the dstack listener, and name their provider explicitly. Resumption is off, so that every connection
//! verifies evidence.
//! Source: ADR 0005.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::UnixTime;
use rustls::server::NoServerSessionStorage;
use rustls::time_provider::TimeProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig};

use crate::Now;
use crate::any_issuer::AnyIssuer;
use crate::certificate_source::CertificateSource;
use crate::dstack_server::ServerChain;
use crate::error::RatlsError;
use crate::handshake_verifier::HandshakeVerifier;

/// AWS-LC with the hybrid post-quantum exchange first.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider.kx_groups = vec![aws_lc_rs::kx_group::X25519MLKEM768, aws_lc_rs::kx_group::X25519, aws_lc_rs::kx_group::SECP256R1];
    Arc::new(provider)
}

pub(crate) fn server_config(
    provider: &Arc<CryptoProvider>,
    now: &Now,
    source: Arc<CertificateSource>,
    verifier: HandshakeVerifier,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, RatlsError> {
    let mut config = ServerConfig::builder_with_details(Arc::clone(provider), Arc::new(InjectedTime(Arc::clone(now))))
        .with_protocol_versions(&[&TLS13])
        .map_err(refused)?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(source);
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(Arc::new(config))
}

/// Configuration for dstack's guests and tools. It allows TLS 1.2, which some of them need, and client certificates of any issuer.
pub(crate) fn dstack_server_config(
    provider: &Arc<CryptoProvider>,
    now: &Now,
    chain: Arc<ServerChain>,
    verifier: AnyIssuer,
) -> Result<Arc<ServerConfig>, RatlsError> {
    let mut config = ServerConfig::builder_with_details(Arc::clone(provider), Arc::new(InjectedTime(Arc::clone(now))))
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(refused)?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(chain);
    config.alpn_protocols = [&b"h2"[..], b"http/1.1"].map(<[u8]>::to_vec).to_vec();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(Arc::new(config))
}

/// `source`: `None` for an anonymous client.
pub(crate) fn client_config(
    provider: &Arc<CryptoProvider>,
    now: &Now,
    source: Option<Arc<CertificateSource>>,
    verifier: HandshakeVerifier,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, RatlsError> {
    let builder = ClientConfig::builder_with_details(Arc::clone(provider), Arc::new(InjectedTime(Arc::clone(now))))
        .with_protocol_versions(&[&TLS13])
        .map_err(refused)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match source {
        Some(source) => builder.with_client_cert_resolver(source),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    config.enable_sni = false;
    Ok(Arc::new(config))
}

fn refused(error: rustls::Error) -> RatlsError {
    RatlsError::Tls { reason: error.to_string() }
}

pub(crate) struct InjectedTime(pub(crate) Now);

impl TimeProvider for InjectedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis((self.0)().0)))
    }
}

impl std::fmt::Debug for InjectedTime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("GivenTime")
    }
}
