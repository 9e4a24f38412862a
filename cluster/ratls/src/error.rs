//! Errors of RA-TLS set-up and of requests to peers.
//!
//! [`RatlsError::code`] and [`PeerError::code`] are stable.

use std::net::SocketAddr;
use std::time::Duration;

use dstack_protocol::{ClusterId, Seat};

use crate::peer_verifier::PeerVerifyError;

/// Why a HELLO is refused. The peer's fault, or a wrong address in our configuration.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum HelloError {
    /// The connection ended before the HELLO arrived.
    #[error("no hello: {reason}")]
    Missing { reason: String },
    #[error("no hello within {waited:?}")]
    Timeout { waited: Duration },
    #[error("malformed hello: {reason}")]
    Malformed { reason: String },
    /// The HELLO names another cluster, or another lineage of this one (ADR 0044).
    #[error("hello of cluster or lineage {got}, expected {expected}")]
    Cluster { expected: ClusterId, got: ClusterId },
    /// The HELLO names an invalid or unexpected seat.
    #[error("hello of seat {got}, expected {expected}")]
    Seat { expected: String, got: Seat },
    /// The key is not the one that the log has for that seat.
    #[error("hello of seat {seat} with an unexpected node key")]
    NodeKey { seat: Seat },
    /// The signature does not verify for this connection.
    #[error("hello signature of seat {seat} does not verify on this connection")]
    Signature { seat: Seat },
    /// The evidence does not verify, or does not answer our challenge.
    #[error("seat {seat} has not answered the challenge: {error}")]
    Evidence { seat: Seat, error: PeerVerifyError },
    /// This node cannot answer the peer's challenge. Our fault.
    #[error("no evidence from this node's device: {reason}")]
    Device { reason: String },
    /// The TLS exporter is unavailable. Our fault.
    #[error("tls exporter not available")]
    Exporter,
}

impl HelloError {
    /// Stable short name.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Missing { .. } => "hello.missing",
            Self::Timeout { .. } => "hello.timeout",
            Self::Malformed { .. } => "hello.malformed",
            Self::Cluster { .. } => "hello.cluster",
            Self::Seat { .. } => "hello.seat",
            Self::NodeKey { .. } => "hello.node_key",
            Self::Signature { .. } => "hello.signature",
            Self::Evidence { .. } => "hello.evidence",
            Self::Device { .. } => "hello.device",
            Self::Exporter => "hello.exporter",
        }
    }
}

/// Failure to create a certificate or to open a listener. Our fault or the operator's.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum RatlsError {
    /// The cryptographic library refused to make or use a key.
    #[error("cannot {operation} the certificate key")]
    Key { operation: &'static str },
    /// The device gave no evidence.
    #[error("no evidence for the certificate: {reason}")]
    Evidence { reason: String },
    /// The evidence is so large that no peer would accept the certificate.
    #[error("certificate would have {size_bytes} bytes, the limit is {limit_bytes}; strip the event log")]
    CertificateTooLarge {
        size_bytes: usize,
        /// [`crate::CERTIFICATE_BYTES_MAX`].
        limit_bytes: usize,
    },
    /// The certificate could not be encoded.
    #[error("cannot build certificate: {reason}")]
    Certificate { reason: String },
    /// The TLS configuration was refused.
    #[error("cannot configure tls: {reason}")]
    Tls { reason: String },
    /// The socket cannot be bound.
    #[error("cannot listen on {address}: {reason}")]
    Bind { address: String, reason: String },
    /// Worker threads for verification could not be started.
    #[error("cannot start verification threads: {reason}")]
    Threads { reason: String },
}

impl RatlsError {
    /// Stable short name.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Key { .. } => "ratls.key",
            Self::Evidence { .. } => "ratls.evidence",
            Self::CertificateTooLarge { .. } => "ratls.certificate_too_large",
            Self::Certificate { .. } => "ratls.certificate",
            Self::Tls { .. } => "ratls.tls",
            Self::Bind { .. } => "ratls.bind",
            Self::Threads { .. } => "ratls.threads",
        }
    }
}

/// A connection or a request to a peer failed.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum PeerError {
    /// The peer's name does not resolve. The operator must fix DNS or the configuration; each dial resolves it again.
    #[error("{name} has no address: {reason}")]
    Unresolved { name: String, reason: String },
    /// The connection could not be opened, or it broke. Retry later, or at another node.
    #[error("{address} unreachable: {reason}")]
    Unreachable {
        address: SocketAddr,
        /// The operating system's or the connection's reason.
        reason: String,
    },
    /// It did not answer in time. Whether the request took effect is unknown.
    #[error("{address} did not finish {stage} within {waited:?}")]
    Timeout { address: SocketAddr, stage: &'static str, waited: Duration },
    /// The peer's evidence or certificate does not verify. Peer's fault; do not retry blindly.
    #[error("{address} is not trusted: {error}")]
    Untrusted { address: SocketAddr, error: PeerVerifyError },
    /// The peer's HELLO has the wrong cluster, seat or signature.
    #[error("{address} said a wrong hello: {error}")]
    Hello { address: SocketAddr, error: HelloError },
    /// The peer refused our certificate or HELLO, or it is overloaded. Its log has the reason.
    #[error("{address} refused the connection: {reason}")]
    RefusedByPeer {
        address: SocketAddr,
        /// TLS alert or the way it closed.
        reason: String,
    },
    /// The response exceeds the size limit.
    #[error("answer of {address} exceeds {limit_bytes} bytes")]
    TooLarge { address: SocketAddr, limit_bytes: usize },
    /// The peer violated TLS or HTTP, or our own request was malformed.
    #[error("protocol error with {address}: {reason}")]
    Protocol { address: SocketAddr, reason: String },
}

impl PeerError {
    /// Stable short name.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Unresolved { .. } => "peer.unresolved",
            Self::Unreachable { .. } => "peer.unreachable",
            Self::Timeout { .. } => "peer.timeout",
            Self::Untrusted { .. } => "peer.untrusted",
            Self::Hello { .. } => "peer.hello",
            Self::RefusedByPeer { .. } => "peer.refused",
            Self::TooLarge { .. } => "peer.too_large",
            Self::Protocol { .. } => "peer.protocol",
        }
    }

    /// Whether the request certainly had no effect.
    pub fn surely_not_done(&self) -> bool {
        matches!(self, Self::Untrusted { .. } | Self::Hello { .. } | Self::Unresolved { .. })
    }
}
