//! Interface for verifying a peer's evidence, and its errors.
//!
//! Never: decides what a verified peer may do.

use std::sync::Arc;

use dstack_attest::VerifiedIdentity;

use crate::peer_certificate::{PeerCertificate, PeerRole};

/// Verifies a peer's evidence during the handshake.
///
/// It runs on a guarded thread, where a panic refuses only this handshake. It may block on computation, but never on the network.
pub trait PeerVerifier: Send + Sync {
    /// The identity that the evidence proves, bound to the certificate's key.
    fn verify_peer(&self, certificate: &PeerCertificate<'_>) -> Result<Arc<VerifiedIdentity>, PeerVerifyError>;

    /// Learns of each refused certificate, also of one that did not reach [`Self::verify_peer`]. It must not block.
    fn refused(&self, _error: &PeerVerifyError) {}
}

/// Why a peer's certificate is refused.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum PeerVerifyError {
    /// The certificate is larger than allowed. Peer's fault.
    #[error("certificate has {size_bytes} bytes, the limit is {limit_bytes}")]
    TooLarge { size_bytes: usize, limit_bytes: usize },
    /// The certificate is not of the form that carries evidence. Peer's fault.
    #[error("certificate refused: {reason}")]
    Certificate { reason: &'static str },
    /// The certificate is not valid now. Peer's fault, or a clock's.
    #[error("certificate is valid from {not_before} to {not_after}, now is {now} (unix ms)")]
    Validity { not_before: u64, not_after: u64, now: u64 },
    /// The certificate has no evidence. Peer's fault.
    #[error("certificate carries no evidence")]
    NoEvidence,
    /// The evidence was made for another key, cluster or beacon. Peer's fault.
    #[error("evidence is not bound to this certificate: report data differs")]
    Binding,
    /// A session certificate where none is allowed. Peer's fault.
    #[error("session certificate shown as {role:?}")]
    SessionNotAllowed { role: PeerRole },
    /// The session names a beacon that this node does not know: too old, or not yet applied here. Try another node.
    #[error("no beacon at position {beacon_pos}")]
    UnknownBeacon { beacon_pos: u64 },
    /// The evidence does not verify. `class` shows whether the peer is at fault or our collateral is stale.
    #[error("evidence refused ({class}): {detail}")]
    Evidence {
        /// Refusal class of the attestation crate.
        class: &'static str,
        detail: String,
    },
    /// Collateral in the bundle has expired. Ours to fix: pin fresh collateral. Expired evidence is an `Evidence` error instead.
    #[error("{part} expired at {expired_at_ms}, judged at {now_ms} (unix ms)")]
    CollateralExpired { part: &'static str, expired_at_ms: u64, now_ms: u64 },
    /// The bundle that the log names is unavailable, because this node is behind or its state is damaged.
    #[error("no collateral bundle {id} at hand")]
    CollateralMissing {
        /// Its id, hex.
        id: String,
    },
    /// The evidence verifies, but its collateral exceeds the maximum age. Ours to fix: pin fresh collateral.
    #[error("collateral issued at {issued_ms} is older than {age_ms_max} ms at {now_ms} (unix ms)")]
    CollateralTooOld {
        /// When its oldest renewed part was issued.
        issued_ms: u64,
        age_ms_max: u64,
        now_ms: u64,
    },
    /// The evidence verifies, but the acceptance rule refuses the identity. Peer's fault, unless our configuration is wrong.
    #[error("identity not accepted: {reason}")]
    NotAccepted {
        /// The expected and the actual value.
        reason: String,
    },
    /// Too many certificates wait for verification. Nobody's fault: retry later.
    #[error("verification queue is full")]
    Busy,
    /// The parser panicked on these bytes. Our bug; alarm.
    #[error("parser failed on this certificate")]
    ParserFailed,
}

impl PeerVerifyError {
    /// Stable short name.
    pub fn code(&self) -> &'static str {
        match self {
            Self::TooLarge { .. } => "judge.too_large",
            Self::Certificate { .. } => "judge.certificate",
            Self::Validity { .. } => "judge.validity",
            Self::NoEvidence => "judge.no_evidence",
            Self::Binding => "judge.binding",
            Self::SessionNotAllowed { .. } => "judge.session_not_allowed",
            Self::UnknownBeacon { .. } => "judge.unknown_beacon",
            Self::Evidence { .. } => "judge.evidence",
            Self::CollateralExpired { .. } => "judge.collateral_expired",
            Self::CollateralMissing { .. } => "judge.collateral_missing",
            Self::CollateralTooOld { .. } => "judge.collateral_too_old",
            Self::NotAccepted { .. } => "judge.not_accepted",
            Self::Busy => "judge.busy",
            Self::ParserFailed => "judge.parser_failed",
        }
    }
}
