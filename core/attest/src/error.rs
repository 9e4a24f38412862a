//! Verification errors, each of which belongs to one [`Class`].
//!
//! Source: the refusal class table of the vectors' README.

use dstack_protocol::collateral::MissingItem;

use crate::{Class, snp::Product};

/// Reason for refusing evidence.
///
/// The sender is at fault unless the variant points to the verifier's collateral, clock or roots. Times are milliseconds since 1970.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum AttestError {
    /// The input ends before a required field.
    #[error("{part} truncated: need {need_bytes} bytes, have {have_bytes}")]
    Truncated {
        /// Name of the part being parsed.
        part: &'static str,
        /// Bytes needed.
        need_bytes: usize,
        /// Bytes available.
        have_bytes: usize,
    },
    /// The encoding is invalid.
    #[error("{part} malformed: {why}")]
    Malformed {
        /// Name of the part being parsed.
        part: &'static str,
        /// Description of the defect.
        why: &'static str,
    },
    /// A length exceeds its buffer or a limit.
    #[error("{part}: length {length_bytes} does not fit, limit {limit_bytes}")]
    Length {
        /// Name of the oversized part.
        part: &'static str,
        /// The claimed length.
        length_bytes: usize,
        /// The largest permitted length.
        limit_bytes: usize,
    },
    /// A part of a fixed size has another one.
    #[error("{part}: {length_bytes} bytes, must be exactly {expected_bytes}")]
    Size {
        /// Name of the part.
        part: &'static str,
        /// The claimed length.
        length_bytes: usize,
        /// The only permitted length.
        expected_bytes: usize,
    },
    /// A list has more entries than its limit or its buffer allows.
    #[error("{part}: {count} entries, limit {count_max}")]
    Count {
        /// Name of the list.
        part: &'static str,
        /// The entries claimed, or read before the refusal.
        count: usize,
        /// The largest permitted number.
        count_max: usize,
    },
    /// A measured document has a member that this build does not know. The verifier must be updated.
    #[error("{part}: unknown member {name:?}")]
    UnknownMember {
        /// Name of the document.
        part: &'static str,
        /// The beginning of the member's name.
        name: String,
    },
    /// Bytes follow the end, and are not padding that the format allows.
    #[error("{part}: {count_bytes} bytes left over after the end")]
    TrailingBytes {
        /// Name of the part that they follow.
        part: &'static str,
        /// Number of trailing bytes.
        count_bytes: usize,
    },
    /// A field has an invalid type, size or value.
    #[error("field {field}: {why}")]
    Field {
        /// Name of the field.
        field: &'static str,
        /// Description of the defect.
        why: &'static str,
    },
    /// Evidence of another kind of TEE than asked for. Send evidence of a TD or an enclave.
    #[error("evidence of TEE type {got:#x}, not one that is served here")]
    WrongTee {
        /// The type found.
        got: u64,
    },
    /// A format version or kind is not supported.
    #[error("{part}: version or kind {got} is not supported")]
    UnsupportedVersion {
        /// Name of the versioned part.
        part: &'static str,
        /// The version found.
        got: u64,
    },
    /// Not a quote or document at all.
    #[error("not a quote: {why}")]
    NotAQuote {
        /// Description of the input.
        why: &'static str,
    },
    /// The signature over the evidence body does not verify.
    #[error("signature over the evidence body does not verify")]
    BodySignature,
    /// The signature over the quoting enclave's report does not verify.
    #[error("signature over the quoting enclave's report does not verify")]
    QeReportSignature,
    /// The quoting enclave's report binds another attestation key.
    #[error("the quoting enclave's report does not bind the attestation key")]
    QeReportBinding,
    /// A signature algorithm that is not allowed.
    #[error("{part}: signature algorithm {got} is not allowed")]
    Algorithm {
        /// Name of the part that uses it.
        part: &'static str,
        /// The identifier.
        got: String,
    },
    /// Reserved bytes beside a signature are set.
    #[error("reserved bytes of {part} are set")]
    ReservedBytes {
        /// Name of the reserved field.
        part: &'static str,
    },
    /// The path ends at no root we trust. Either the evidence is forged or our list of roots lacks one.
    #[error("{chain}: ends at no trusted root")]
    UntrustedRoot {
        /// Name of the certificate chain.
        chain: &'static str,
    },
    /// An issuer's certificate is neither presented nor pinned. If the vendor has a new intermediate, refresh the collateral.
    #[error("{chain}: no certificate of the issuer {issuer}{}", url_suffix(from))]
    IssuerUnknown {
        /// Name of the certificate chain.
        chain: &'static str,
        /// The issuer's name.
        issuer: String,
        /// URL of the issuer's certificate, from the authority information access extension.
        from: Option<String>,
    },
    /// A signature in a certificate path or on a revocation list does not verify.
    #[error("{chain}: a signature of the certificate path does not verify")]
    ChainSignature {
        /// Name of the certificate chain.
        chain: &'static str,
    },
    /// A certificate path or certificate is not well formed.
    #[error("{chain}: {why}")]
    ChainInvalid {
        /// Name of the certificate chain.
        chain: &'static str,
        /// Description of the defect.
        why: &'static str,
    },
    /// A certificate that issues others is not a CA.
    #[error("{chain}: an issuer is not a CA")]
    NotCa {
        /// Name of the certificate chain.
        chain: &'static str,
    },
    /// A path longer than allowed.
    #[error("{chain}: path of {count} certificates is too long")]
    PathLength {
        /// Name of the certificate chain.
        chain: &'static str,
        /// Certificates on the path.
        count: usize,
    },
    /// A revocation list is not that of the issuer. The verifier must refresh the collateral.
    #[error("{crl}: not the revocation list of the issuer it is used for")]
    CrlMismatch {
        /// Name of the CRL.
        crl: &'static str,
    },
    /// An issuer publishes a revocation list and the collateral has none. The verifier must refresh the collateral.
    #[error("{chain}: no revocation list of {issuer}{}", url_suffix(from))]
    CrlMissing {
        /// Name of the certificate chain.
        chain: &'static str,
        /// The issuer's name.
        issuer: String,
        /// URL of the CRL, from the distribution points extension.
        from: Option<String>,
    },
    /// A certificate was revoked by its issuer.
    #[error("{chain}: certificate with serial {serial} is revoked")]
    Revoked {
        /// Name of the certificate chain.
        chain: &'static str,
        /// Serial number, hex.
        serial: String,
    },
    /// A certificate has expired.
    #[error("{part}: certificate expired at {expired_at_ms}, now {now_ms}")]
    CertExpired {
        /// Name of the certificate or chain.
        part: &'static str,
        /// End of the validity period.
        expired_at_ms: u64,
        /// The verification time.
        now_ms: u64,
    },
    /// A certificate or collateral is not valid yet: a clock is wrong, or the evidence is from the future.
    #[error("{part}: valid from {valid_from_ms}, now {now_ms}")]
    NotYetValid {
        /// Name of the affected part.
        part: &'static str,
        /// Start of the validity period.
        valid_from_ms: u64,
        /// The verification time.
        now_ms: u64,
    },
    /// An attestation document is too old. The sender must produce a fresh one.
    #[error("{part}: expired at {expired_at_ms}, now {now_ms}")]
    DocumentExpired {
        /// Name of the affected part.
        part: &'static str,
        /// End of the validity period.
        expired_at_ms: u64,
        /// The verification time.
        now_ms: u64,
    },
    /// Collateral has expired. The verifier must refresh it.
    #[error("{part}: expired at {expired_at_ms}, now {now_ms}")]
    CollateralExpired {
        /// Name of the affected part.
        part: &'static str,
        /// End of the validity period.
        expired_at_ms: u64,
        /// The verification time.
        now_ms: u64,
    },
    /// TCB info or QE identity was altered. The verifier must refresh the collateral.
    #[error("signature over {part} does not verify")]
    CollateralSignature {
        /// Name of the affected part.
        part: &'static str,
    },
    /// Collateral of another platform or TEE. The verifier must refresh the collateral.
    #[error("{part} does not fit the quote: {why}")]
    CollateralMismatch {
        /// Name of the affected part.
        part: &'static str,
        /// Description of the mismatch.
        why: &'static str,
    },
    /// The bundle holds no collateral for this platform. The verifier must fetch it.
    #[error("no collateral for fmspc {fmspc}")]
    CollateralMissing {
        /// The platform's FMSPC, hex.
        fmspc: String,
    },
    /// Neither the evidence nor the bundle holds the certificate of the key that signed it. The verifier must fetch it.
    #[error("no certificate for chip {chip_id} at reported tcb {reported_tcb}")]
    VekMissing {
        /// The chip, hex.
        chip_id: String,
        /// The reported TCB, hex as in the report.
        reported_tcb: String,
    },
    /// AMD issued the certificate, but for another key than the report names. Typically the host kept it across a firmware update.
    #[error("the certificate is {why}; the report needs that of chip {chip_id} at reported tcb {reported_tcb}")]
    VekMismatch {
        /// [`Class::BindingChipId`] or [`Class::BindingTcb`].
        class: Class,
        /// Description of the mismatch.
        why: &'static str,
        /// The chip that the report names, hex.
        chip_id: String,
        /// The reported TCB, hex as in the report.
        reported_tcb: String,
        /// Whether the report names a VLEK, whose certificate only the cloud provider can obtain.
        vlek: bool,
    },
    /// No level of the collateral fits the platform.
    #[error("no tcb level of {part} fits the platform")]
    NoTcbLevel {
        /// Name of the affected part.
        part: &'static str,
    },
    /// The guest runs in debug mode: its memory is open to the host. Never accepted.
    #[error("the guest runs in debug mode")]
    Debug,
    /// The host's quoting enclave runs in debug mode, so its key is not secret. Never accepted.
    #[error("the quoting enclave runs in debug mode")]
    QeDebug,
    /// The TCB status is not allowed. The platform's operator must update it.
    #[error("tcb status {status} is not allowed")]
    TcbStatus {
        /// The status found.
        status: String,
    },
    /// TD attributes outside what is allowed.
    #[error("td attributes: {why}")]
    TdAttributes {
        /// The violated rule.
        why: &'static str,
    },
    /// The guest's launch policy or its platform's settings are outside what is allowed. The host's operator must change them.
    #[error("guest policy: {why}")]
    GuestPolicy {
        /// Description of the defect.
        why: &'static str,
    },
    /// A service TD is bound to the guest.
    #[error("a service td is bound to the guest")]
    ServiceTd,
    /// A measurement is not an allowed one.
    #[error("measurement {register} is not an allowed one")]
    Measurement {
        /// Name of the measurement.
        register: &'static str,
    },
    /// The report data does not match the request, or its copy in the evidence differs from the signed value.
    #[error("report data is not the expected one")]
    ReportData,
    /// The nonce does not match the request.
    #[error("nonce is not the expected one")]
    Nonce,
    /// The user data does not match the request.
    #[error("user data is not the expected one")]
    UserData,
    /// The host hides the chip's identity from the report.
    #[error("chip id: {why}")]
    ChipId {
        /// Description of the mismatch.
        why: &'static str,
    },
    /// The firmware versions in a report contradict each other.
    #[error("firmware versions: {why}")]
    FirmwareVersion {
        /// Description of the contradiction.
        why: &'static str,
    },
    /// The document beside the evidence is not the one that its launch was bound to.
    #[error("{document} is not the one that {field} binds")]
    Document {
        /// Name of the document.
        document: &'static str,
        /// The signed field.
        field: &'static str,
    },
    /// The TPM half is not bound to the quote.
    #[error("tpm quote is not bound to the td quote")]
    TpmQuote,
    /// The vendor issued the TPM's certificate, but for another key than the quote binds.
    #[error("the attestation key's certificate is of another key")]
    AkMismatch,
    /// The PCR selection is not the wanted one.
    #[error("pcr selection: {why}")]
    PcrSelection {
        /// Description of the defect.
        why: &'static str,
    },
    /// The claimed PCRs do not fit the signed digest.
    #[error("claimed pcrs do not fit the signed digest")]
    PcrDigest,
    /// The event log does not replay to the signed register.
    #[error("event log does not lead to register {register}")]
    ReplayMismatch {
        /// Index of the first register that differs.
        register: u32,
    },
    /// An event's digest is not that of its content.
    #[error("event {index}: digest is not that of its content")]
    EventDigest {
        /// Position in the log.
        index: usize,
    },
    /// An event names a register that does not exist.
    #[error("event {index}: no register {register}")]
    EventRegister {
        /// Position in the log.
        index: usize,
        /// The register named.
        register: u32,
    },
    /// The platform is out of date and its grace period has ended. Update the firmware and attest again, or extend the grace period.
    #[error(
        "tcb status {status} is out of date since {outdated_since_ms}, the grace of {grace_ms} ms ended at {ended_at_ms}; tcb date \
         {tcb_date_ms}, advisories: {advisories}"
    )]
    TcbGraceOver {
        /// Name of the TCB status.
        status: String,
        /// `tcbDate` of the level reached.
        tcb_date_ms: u64,
        /// `tcbDate` of the next better level.
        outdated_since_ms: u64,
        /// Length of the grace period.
        grace_ms: u64,
        /// End of the grace period.
        ended_at_ms: u64,
        /// Advisories that apply.
        advisories: String,
    },
    /// An advisory applies to the platform that the policy refuses. Update its firmware and attest again.
    #[error("advisory {id} applies to the platform (tcb status {status}), and the policy refuses it")]
    TcbAdvisory {
        /// The advisory.
        id: String,
        /// The platform's TCB status.
        status: String,
    },
    /// The collateral is of an earlier TCB recovery than the policy asks for. The verifier must refresh the collateral.
    #[error("collateral is of tcb evaluation {got}, the policy asks for {least} or later")]
    TcbEvaluation {
        /// TCB evaluation data number of the collateral.
        got: u32,
        /// Least number allowed.
        least: u32,
    },
    /// A cross-check of test vectors disagreed with the TDX verifier, which is a bug in one of them.
    #[error("second verifier refused: {detail}")]
    SecondVerifier {
        /// Human-readable cause.
        detail: String,
    },
}

/// Reason of the one [`AttestError::GuestPolicy`] that is not about the launch of the guest.
pub(crate) const VLEK_REFUSED: &str = "signed by a VLEK, which the policy does not take";

fn url_suffix(from: &Option<String>) -> String {
    from.as_ref().map(|url| format!(", published at {url}")).unwrap_or_default()
}

impl AttestError {
    /// Collateral whose absence caused this error. It is derived from unverified evidence.
    #[must_use]
    pub fn missing_collateral(&self) -> Option<MissingItem> {
        match self {
            Self::CollateralMissing { fmspc } => Some(MissingItem::Tdx(bytes_of(fmspc)?)),
            Self::VekMissing { chip_id, reported_tcb } | Self::VekMismatch { chip_id, reported_tcb, vlek: false, .. } => {
                Some(MissingItem::Chip { id: bytes_of(chip_id)?, tcb: bytes_of(reported_tcb)? })
            }
            Self::IssuerUnknown { from: Some(url), .. } | Self::CrlMissing { from: Some(url), .. } if !url.contains("kdsintf.amd.com") => {
                Some(MissingItem::Link(url.clone()))
            }
            Self::IssuerUnknown { issuer, .. } | Self::CrlMissing { issuer, .. } => {
                let vlek = issuer.contains("SEV-VLEK-");
                let product = Product::ALL.into_iter().find(|product| {
                    [format!("ARK-{}", product.name()), format!("SEV-{}", product.name()), format!("SEV-VLEK-{}", product.name())]
                        .iter()
                        .any(|name| issuer.contains(name))
                });
                product.map(|product| MissingItem::Product { name: product.name().to_owned(), vlek })
            }
            _ => None,
        }
    }
}

fn bytes_of<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut out = [0; N];
    hex::decode_to_slice(text, &mut out).ok().map(|()| out)
}

impl AttestError {
    /// The refusal class of the vectors' table.
    #[must_use]
    pub const fn class(&self) -> Class {
        match self {
            Self::Truncated { .. } => Class::ParseTruncated,
            Self::Malformed { .. } => Class::ParseMalformed,
            Self::Length { .. } | Self::Size { .. } | Self::Count { .. } => Class::ParseLength,
            Self::TrailingBytes { .. } => Class::ParseTrailingBytes,
            Self::Field { .. } => Class::ParseField,
            Self::WrongTee { .. } => Class::TypeWrongTee,
            Self::UnsupportedVersion { .. } | Self::UnknownMember { .. } => Class::TypeUnsupportedVersion,
            Self::NotAQuote { .. } => Class::TypeNotAQuote,
            Self::BodySignature => Class::SigBody,
            Self::QeReportSignature => Class::SigQeReport,
            Self::QeReportBinding => Class::SigQeHash,
            Self::Algorithm { .. } => Class::SigAlgorithm,
            Self::ReservedBytes { .. } => Class::SigReserved,
            Self::UntrustedRoot { .. } | Self::IssuerUnknown { .. } => Class::ChainUntrustedRoot,
            Self::ChainSignature { .. } => Class::ChainSignature,
            Self::ChainInvalid { .. } | Self::SecondVerifier { .. } => Class::ChainInvalid,
            Self::NotCa { .. } => Class::ChainNotCa,
            Self::PathLength { .. } => Class::ChainPathLength,
            Self::CrlMismatch { .. } => Class::ChainCrlMismatch,
            Self::Revoked { .. } => Class::ChainRevoked,
            Self::CertExpired { .. } => Class::TimeCertExpired,
            Self::NotYetValid { .. } => Class::TimeNotYetValid,
            Self::DocumentExpired { .. } | Self::CollateralExpired { .. } => Class::TimeCollateralExpired,
            Self::CollateralSignature { .. } => Class::CollateralSignature,
            Self::CollateralMismatch { .. } | Self::CollateralMissing { .. } | Self::CrlMissing { .. } | Self::VekMissing { .. } => {
                Class::CollateralMismatch
            }
            Self::NoTcbLevel { .. } => Class::CollateralNoTcbLevel,
            Self::Debug | Self::QeDebug => Class::PolicyDebug,
            Self::TcbStatus { .. } | Self::TcbGraceOver { .. } | Self::TcbAdvisory { .. } | Self::TcbEvaluation { .. } => {
                Class::PolicyTcbStatus
            }
            Self::TdAttributes { .. } | Self::GuestPolicy { .. } => Class::PolicyTdAttributes,
            Self::ServiceTd => Class::PolicyServiceTd,
            Self::Measurement { .. } => Class::PolicyMeasurement,
            Self::ReportData => Class::BindingReportData,
            Self::Nonce => Class::BindingNonce,
            Self::UserData | Self::Document { .. } => Class::BindingUserData,
            Self::ChipId { .. } => Class::BindingChipId,
            Self::FirmwareVersion { .. } => Class::BindingTcb,
            Self::VekMismatch { class, .. } => *class,
            Self::TpmQuote | Self::AkMismatch => Class::BindingTpmQuote,
            Self::PcrSelection { .. } => Class::PcrSelection,
            Self::PcrDigest => Class::PcrDigestMismatch,
            Self::ReplayMismatch { .. } => Class::EventlogReplayMismatch,
            Self::EventDigest { .. } => Class::EventlogEventDigest,
            Self::EventRegister { .. } => Class::EventlogBadIndex,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_mismatch_has_its_class() {
        assert_eq!(AttestError::ReplayMismatch { register: 3 }.class().as_str(), "eventlog.replay_mismatch");
    }
}
