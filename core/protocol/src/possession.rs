//! Proof of key possession in legacy mode.
//!
//! A guest signs with the key that its evidence is bound to. The node that it called proves knowledge of this signature to every share
//! holder, without revealing it. Never: creates or verifies the proof (`dstack-release` does).
//! Source: threshold.md §2.4; RFC 8446 §4.4.3; RFC 5246 §7.4.8; dstack/kms-api.md §7; ADR 0034.

use std::fmt;

use crate::codec::{DecodeError, Reader, Writer};
use crate::layout::Field;
use crate::limits::EVIDENCE_BYTES_MAX;

/// Longest message that a guest signed: all of a TLS 1.2 handshake, or a certificate request, each with the evidence inside.
pub const POSSESSION_BYTES_MAX: usize = EVIDENCE_BYTES_MAX + 64 * 1024;

/// Context in which a guest signed with the key that its evidence is bound to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Occasion {
    /// CertificateVerify of a TLS 1.3 client: 64 spaces, the client's context string, 0, the transcript's hash.
    Tls13 = 1,
    /// CertificateVerify of a TLS 1.2 client: all handshake messages before it.
    Tls12 = 2,
    /// The request of `SignCert`.
    CertificateRequest = 3,
}

impl Occasion {
    /// Every variant.
    pub const ALL: [Self; 3] = [Self::Tls13, Self::Tls12, Self::CertificateRequest];
}

/// A guest's signature, verified by the node that the guest called. It must not leave that node: any other node could use it to prove that
/// the guest called it.
#[derive(Clone, PartialEq, Eq)]
pub struct GuestSignature {
    /// Context of the signature.
    pub occasion: Occasion,
    /// TLS `SignatureScheme` code point.
    pub scheme: u16,
    /// The signed bytes.
    pub message: Vec<u8>,
    /// The signature, as TLS carries it.
    pub sig: Vec<u8>,
}

impl fmt::Debug for GuestSignature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GuestSignature({:?}, redacted)", self.occasion)
    }
}

/// The proof that one node knows a guest's signature, for one request:
/// `occasion(1) ‖ scheme(2) ‖ lp4(message) ‖ r(32) ‖ commitment(32) ‖ response(32)`; one byte 0 stands for none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Possession {
    /// Context of the guest's signature.
    pub occasion: Occasion,
    /// TLS `SignatureScheme` code point.
    pub scheme: u16,
    /// The signed bytes.
    pub message: Vec<u8>,
    /// `r` of the ECDSA signature.
    pub r: [u8; 32],
    /// Commitment of the proof of knowledge of `s`: the x-coordinate of a P-256 point.
    pub commitment: [u8; 32],
    /// Response of that proof: a scalar.
    pub response: [u8; 32],
}

impl Field for Option<Possession> {
    fn write_field(&self, w: &mut Writer) {
        match self {
            None => w.u8(0),
            Some(Possession { occasion, scheme, message, r, commitment, response }) => {
                w.u8(*occasion as u8).u16(*scheme).lp4(message).raw(r).raw(commitment).raw(response)
            }
        };
    }

    fn read_field(_: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let byte = r.u8("occasion")?;
        if byte == 0 {
            return Ok(None);
        }
        let occasion = Occasion::ALL.into_iter().find(|occasion| *occasion as u8 == byte);
        Ok(Some(Possession {
            occasion: occasion.ok_or(DecodeError::Field { field: "occasion", reason: "unknown" })?,
            scheme: r.u16("scheme")?,
            message: r.lp4("message", POSSESSION_BYTES_MAX)?.to_vec(),
            r: r.array("r")?,
            commitment: r.array("commitment")?,
            response: r.array("response")?,
        }))
    }
}
