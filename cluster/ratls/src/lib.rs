//! RA-TLS: TLS with attestation evidence in certificates, and HTTP over it.
//!
//! Never: decides what a verified peer may do, reads the clock, holds a share.
//! Source: threshold.md §2.2 (session certificates), architecture.md §2 (HELLO), ADR 0005.
//!
//! - [`certificate`], [`certificate_key`], [`certificate_source`]: our own certificates and their rotation.
//! - [`peer_certificate`], [`peer_verifier`], [`attest_verifier`]: parsing and verification of a peer's certificate.
//! - [`hello`]: the names of the processes on a node connection, and fresh evidence of both.
//! - [`server`], [`dstack_server`], [`plain`], [`limits`], [`proxy_protocol`]: listeners that withstand floods.
//! - [`peer_client`], [`client`], [`http_client`], [`probe`]: outgoing connections.
//! - [`prpc`], [`prpc_client`]: server and client side of dstack's RPC protocol.

#![forbid(unsafe_code)]

mod accept_loop;
mod admission;
mod any_issuer;
pub mod attest_verifier;
pub mod certificate;
pub mod certificate_key;
pub mod certificate_source;
pub mod client;
mod dial;
mod direct_issuer;
pub mod dstack_server;
pub mod error;
#[doc(hidden)]
pub mod fuzzing;
mod guarded_pool;
mod handshake_verifier;
pub mod hello;
pub mod http_client;
mod http_server;
pub mod limits;
pub mod metrics;
pub mod peer_certificate;
pub mod peer_client;
pub mod peer_verifier;
pub mod plain;
pub mod probe;
pub mod proxy_protocol;
pub mod prpc;
pub mod prpc_client;
pub mod server;
mod tls;
pub mod trace_context;
mod verdict_cache;

use std::sync::Arc;

use dstack_protocol::UnixMillis;

pub use any_issuer::PresentedEvidence;
pub use attest_verifier::AttestVerifier;
pub use certificate::CertifiedIdentity;
pub use certificate_source::CertificateSource;
pub use error::{PeerError, RatlsError};
pub use hello::{HelloIdentity, PeerHello};
pub use limits::Limits;
pub use peer_certificate::{Binding, PeerCertificate, PeerRole};
pub use peer_verifier::{PeerVerifier, PeerVerifyError};
pub use server::{ClientPeer, NodePeer, Server};

/// Source of wall-clock time, which the binary or a test supplies.
pub type Now = Arc<dyn Fn() -> UnixMillis + Send + Sync>;

/// Object identifier of the extension that carries evidence; its content is a DER OCTET STRING around the versioned
/// attestation (dstack/attestation.md §1).
pub const EVIDENCE_OID: &[u64] = &[1, 3, 6, 1, 4, 1, 62397, 1, 8];
/// Protocol of node connections: HELLO, then HTTP/2.
pub const ALPN_NODE: &[u8] = b"dkms-node/1";
/// Common name that selects the session binding (threshold.md §2.2).
pub const SESSION_COMMON_NAME: &str = "DKMS-V1-SESSION";
/// Largest certificate accepted or made, bytes. A TLS handshake message holds 64 KiB, so this also bounds evidence.
pub const CERTIFICATE_BYTES_MAX: usize = 56 * 1024;
