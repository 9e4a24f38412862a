//! Unverified contents of an NSM or NitroTPM document, for display only.

use super::cose::Sign1;
use super::document::{Document, DocumentKind};
use super::{DOCUMENT_BYTES_MAX, PART, PcrMap};
use crate::AttestError;
use dstack_protocol::UnixMillis;

/// The unverified fields of a document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claims {
    /// Name of the enclave.
    pub module_id: String,
    /// When the document was made.
    pub timestamp: UnixMillis,
    /// PCRs.
    pub pcrs: PcrMap,
    /// `user_data` of the request.
    pub user_data: Option<Vec<u8>>,
    /// `nonce` of the request.
    pub nonce: Option<Vec<u8>>,
    /// `public_key` of the request.
    pub public_key: Option<Vec<u8>>,
    /// Number of certificates in the CA bundle, which excludes the leaf.
    pub certificates: usize,
}

/// Decodes a document without verifying it.
///
/// # Errors
/// Classes `parse.*` and `sig.algorithm`, as [`super::verify`].
pub fn claims(document: &[u8]) -> Result<Claims, AttestError> {
    if document.len() > DOCUMENT_BYTES_MAX {
        return Err(AttestError::Length { part: PART, length_bytes: document.len(), limit_bytes: DOCUMENT_BYTES_MAX });
    }
    let message = Sign1::decode(document)?;
    let document = Document::decode(message.payload, kind_of(message.payload))?;
    Ok(Claims {
        module_id: document.module_id.to_owned(),
        timestamp: UnixMillis(document.timestamp_ms),
        pcrs: document.pcrs,
        user_data: document.user_data.map(<[u8]>::to_vec),
        nonce: document.nonce.map(<[u8]>::to_vec),
        public_key: document.public_key.map(<[u8]>::to_vec),
        certificates: document.cabundle.len(),
    })
}

/// Whether an unverified document is a NitroTPM's and not an enclave's, by the name of its PCR map.
#[must_use]
pub fn is_of_tpm(document: &[u8]) -> bool {
    Sign1::decode(document).is_ok_and(|message| kind_of(message.payload) == DocumentKind::NitroTpm)
}

fn kind_of(payload: &[u8]) -> DocumentKind {
    let lacks_pcrs =
        |kind: DocumentKind| Document::decode(payload, kind).err() == Some(AttestError::Field { field: kind.pcrs(), why: "missing" });
    if lacks_pcrs(DocumentKind::Nsm) && !lacks_pcrs(DocumentKind::NitroTpm) { DocumentKind::NitroTpm } else { DocumentKind::Nsm }
}
