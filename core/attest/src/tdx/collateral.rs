//! Collateral of one TDX platform, as published and not yet verified.

use serde::{Deserialize, Serialize};

use crate::AttestError;

/// Largest collateral of one platform; the PCK CRL grows with revocations.
pub const COLLATERAL_BYTES_MAX: usize = 1024 * 1024;

/// Collateral of one TDX platform: revocation lists and signatures as bytes, signed texts exactly as published.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TdxCollateral {
    /// PEM chain of the PCK CRL's issuer. When a quote is verified, the CRL must be signed by the CA in the quote's own chain.
    pub pck_crl_issuer_chain: String,
    /// The root's revocation list, DER.
    #[serde(with = "hex::serde")]
    pub root_ca_crl: Vec<u8>,
    /// The PCK CA's revocation list, DER.
    #[serde(with = "hex::serde")]
    pub pck_crl: Vec<u8>,
    /// PEM chain of the TCB info's signer.
    pub tcb_info_issuer_chain: String,
    /// TCB info, the exact signed text.
    pub tcb_info: String,
    /// `r ‖ s` over the TCB info.
    #[serde(with = "hex::serde")]
    pub tcb_info_signature: Vec<u8>,
    /// PEM chain of the QE identity's signer.
    pub qe_identity_issuer_chain: String,
    /// QE identity, the exact signed text.
    pub qe_identity: String,
    /// `r ‖ s` over the QE identity.
    #[serde(with = "hex::serde")]
    pub qe_identity_signature: Vec<u8>,
}

impl TdxCollateral {
    /// Reads one collateral object.
    ///
    /// # Errors
    /// [`AttestError::Length`] above the cap, [`AttestError::Malformed`] for anything but the nine members.
    pub fn parse(json: &[u8]) -> Result<Self, AttestError> {
        capped(json, "collateral", COLLATERAL_BYTES_MAX)?;
        serde_json::from_slice(json).map_err(|_| AttestError::Malformed { part: "collateral", why: "not an object of its nine members" })
    }
}

pub(crate) const fn capped(json: &[u8], part: &'static str, limit_bytes: usize) -> Result<(), AttestError> {
    match json.len() > limit_bytes {
        true => Err(AttestError::Length { part, length_bytes: json.len(), limit_bytes }),
        false => Ok(()),
    }
}
