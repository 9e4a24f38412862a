//! Encodings of dstack's versioned attestation (SCALE V0, msgpack V1), AppInfo and certificate requests.
//!
//! Decoded values are claims until a platform module verifies them.
//!
//! Source: dstack/attestation.md §2.

mod app_info;
mod csr;
mod event_json;
mod msgpack;
mod scale;
mod strip;
mod types;
mod v0;
mod v1;

pub use app_info::AppInfo;
pub use csr::{
    ALT_NAMES_MAX, CONFIRM, CSR_BYTES_MAX, CertificateConfig, CertificateRequest, CsrError, is_request_for, verify_csr_signature,
};
pub(crate) use types::CERTIFICATE_BYTES_MAX;
pub use types::{
    ATTESTATION_BYTES_MAX, Attestation, EVENTS_MAX, EventVersion, ITEMS_MAX, PcrValue, PlatformEvidence, RUNTIME_EVENT_TYPE, RuntimeEvent,
    TdxEvent, TdxEvidence, TpmEvent, TpmPlatform, TpmQuote, runtime_events_of,
};

use crate::AttestError;

/// Encoding of a versioned attestation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// SCALE V0.
    ScaleV0,
    /// msgpack V1.
    MsgpackV1,
}

impl Encoding {
    /// Detects the encoding from the first byte: `0x00` is V0, and a msgpack map is V1 (dstack/attestation.md §2).
    ///
    /// # Errors
    /// [`AttestError::Truncated`] when empty, [`AttestError::Malformed`] for any other first byte.
    pub fn of(bytes: &[u8]) -> Result<Self, AttestError> {
        match bytes.first() {
            None => Err(AttestError::Truncated { part: "attestation", need_bytes: 1, have_bytes: 0 }),
            Some(0x00) => Ok(Self::ScaleV0),
            Some(0x80..=0x8f | 0xde | 0xdf) => Ok(Self::MsgpackV1),
            Some(_) => Err(AttestError::Malformed { part: "attestation", why: "unknown wire format" }),
        }
    }
}

impl Attestation {
    /// Decodes either encoding.
    ///
    /// # Errors
    /// Classes `parse.*` and `type.unsupported_version`: the sender's fault.
    pub fn decode(bytes: &[u8]) -> Result<Self, AttestError> {
        if bytes.len() > ATTESTATION_BYTES_MAX {
            let (length_bytes, limit_bytes) = (bytes.len(), ATTESTATION_BYTES_MAX);
            return Err(AttestError::Length { part: "attestation", length_bytes, limit_bytes });
        }
        match Encoding::of(bytes)? {
            Encoding::ScaleV0 => v0::decode(bytes),
            Encoding::MsgpackV1 => v1::decode(bytes),
        }
    }

    /// Encodes as dstack does (dstack/attestation.md §2.3): V0 where it can carry all of it, else V1.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_v0().unwrap_or_else(|| self.encode_v1())
    }

    /// SCALE V0; `None` where it cannot carry all of this: V2 runtime events, a stack other than `dstack`.
    #[must_use]
    pub fn encode_v0(&self) -> Option<Vec<u8>> {
        let carries_all = self.report_data_payload.is_none() && self.runtime_events.iter().all(|event| event.version == EventVersion::V1);
        carries_all.then(|| v0::encode(self))
    }

    /// Encodes as msgpack V1.
    #[must_use]
    pub fn encode_v1(&self) -> Vec<u8> {
        v1::encode(self)
    }

    /// Drops what a certificate need not carry (dstack/attestation.md §2.5). What is left still verifies.
    #[must_use]
    pub fn stripped(self) -> Self {
        strip::strip(self)
    }

    /// The attestation a legacy certificate carries in `.1` and `.2` (dstack/attestation.md §1).
    ///
    /// # Errors
    /// As [`TdxEvent::parse_log`], and [`AttestError::Truncated`] when `quote` is too short to hold report data.
    pub fn from_legacy_pair(quote: &[u8], event_log_json: &[u8]) -> Result<Self, AttestError> {
        // Header 48 bytes; a v5 quote has 6 more before its body; report data is the body's last field in TD 1.0.
        let body_at = match quote.first() {
            Some(5) => 54_usize,
            _ => 48,
        };
        let at = body_at.saturating_add(520);
        let need_bytes = at.saturating_add(64);
        let truncated = AttestError::Truncated { part: "quote", need_bytes, have_bytes: quote.len() };
        let report_data = quote.get(at..need_bytes).and_then(|bytes| bytes.try_into().ok()).ok_or(truncated)?;
        let event_log = TdxEvent::parse_log(event_log_json)?;
        let runtime_events = runtime_events_of(&event_log);
        let platform = PlatformEvidence::Tdx(TdxEvidence { quote: quote.to_vec(), event_log });
        Ok(Self { platform, report_data, runtime_events, config: String::new(), report_data_payload: None })
    }
}

impl TdxEvent {
    /// Parses an event log in its JSON form: an array of objects with hex digests and payloads (extension `.2`).
    ///
    /// # Errors
    /// Class `parse.length` above [`ATTESTATION_BYTES_MAX`] or [`EVENTS_MAX`], [`AttestError::Malformed`] otherwise.
    pub fn parse_log(json: &[u8]) -> Result<Vec<Self>, AttestError> {
        event_json::parse(json)
    }

    /// Encodes a log as compact JSON, the inverse of [`Self::parse_log`].
    #[must_use]
    pub fn log_to_json(log: &[Self]) -> String {
        event_json::to_json(log)
    }
}

#[cfg(test)]
mod tests;
