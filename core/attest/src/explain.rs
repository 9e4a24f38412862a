//! Human-readable explanations of refusals.
//!
//! These texts may change; programs should match on [`Class`].

use x509_parser::time::ASN1Time;

use crate::{AttestError, Class, error::VLEK_REFUSED};

/// A refusal as expectation, finding and remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The value or condition required.
    pub expected: String,
    /// The value or condition found.
    pub got: String,
    /// The suggested remedy.
    pub fix: &'static str,
}

impl AttestError {
    /// Explains this error for display.
    #[must_use]
    pub fn explain(&self) -> Explanation {
        let (expected, got) = self.sides();
        Explanation { expected, got, fix: self.fix() }
    }

    /// The remedy. Errors of one class can be the fault of different parties: the guest, its host or the verifier.
    fn fix(&self) -> &'static str {
        match self {
            Self::UnknownMember { .. } => "update the verifier: the guest is of a later version",
            Self::Algorithm { .. } => "give evidence that uses the algorithms of docs/attestation.md",
            Self::IssuerUnknown { .. } => "add the issuer's certificate to the verifier's collateral, or name a test root as trusted",
            Self::CrlMissing { .. } => "add the issuer's revocation list to the verifier's collateral",
            Self::CollateralMissing { .. } => "add this platform to the verifier's collateral",
            Self::VekMissing { .. } | Self::VekMismatch { vlek: false, .. } => {
                "bring the certificate of this chip at this TCB, with the evidence or in the verifier's collateral"
            }
            Self::VekMismatch { vlek: true, .. } => "have the cloud provider supply its VLEK certificate for this TCB",
            Self::ChipId { .. } => "have the host's operator stop masking the chip's id and key",
            Self::FirmwareVersion { .. } => "have the host's operator correct the platform's firmware configuration",
            Self::AkMismatch => "read the certificate from the TPM again, together with the other parts",
            Self::QeDebug => "have the host's operator install Intel's production quoting enclave",
            Self::GuestPolicy { why: VLEK_REFUSED } => "accept VLEKs in the policy, or use a host that signs with its VCEK",
            Self::Document { .. } => "give the document that the guest was launched with, byte for byte",
            Self::CertExpired { .. } => "bring evidence or collateral with a current certificate, or compare the clocks",
            Self::DocumentExpired { .. } => "make fresh evidence, or compare the clocks",
            Self::CollateralExpired { .. } | Self::TcbEvaluation { .. } => "refresh the verifier's collateral",
            Self::NotYetValid { .. } => "compare the clocks; for an earlier time, use the collateral of that time",
            Self::TcbStatus { status } if status == "Revoked" => "update the platform's firmware: no policy accepts this status",
            Self::TcbAdvisory { .. } => "update the platform's firmware, or stop refusing the advisory in the policy",
            other => other.class().fix(),
        }
    }

    fn sides(&self) -> (String, String) {
        match self {
            Self::Truncated { part, need_bytes, have_bytes } => {
                (format!("{need_bytes} more bytes of {part}"), format!("{have_bytes} bytes"))
            }
            Self::Malformed { part, why } => (format!("a well formed {part}"), (*why).to_owned()),
            Self::Length { part, length_bytes, limit_bytes } => {
                (format!("at most {limit_bytes} bytes of {part}"), format!("{length_bytes} bytes"))
            }
            Self::Size { part, length_bytes, expected_bytes } => {
                (format!("exactly {expected_bytes} bytes of {part}"), format!("{length_bytes} bytes"))
            }
            Self::Count { part, count, count_max } => (format!("at most {count_max} entries of {part}"), format!("{count} entries")),
            Self::UnknownMember { part, name } => (format!("only known members of the {part}"), format!("{name:?}")),
            Self::VekMismatch { why, chip_id, reported_tcb, .. } => {
                (format!("the certificate of chip {chip_id} at reported tcb {reported_tcb}"), format!("one {why}"))
            }
            Self::ChipId { why } => ("a report that identifies its chip".to_owned(), (*why).to_owned()),
            Self::FirmwareVersion { why } => ("firmware versions that agree with each other".to_owned(), (*why).to_owned()),
            Self::Document { document, field } => (format!("the {document} that {field} binds"), "another one".to_owned()),
            Self::QeDebug => ("a production quoting enclave".to_owned(), "debug mode".to_owned()),
            Self::TrailingBytes { part, count_bytes } => (format!("no data after the end of {part}"), format!("{count_bytes} bytes")),
            Self::Field { field, why } => (format!("a permitted type, size and value of {field}"), (*why).to_owned()),
            Self::WrongTee { got } => ("a TD (type 0x81)".to_owned(), format!("TEE type {got:#x}")),
            Self::UnsupportedVersion { part, got } => (format!("a version of {part} that is read here"), got.to_string()),
            Self::BodySignature => ("a signature by the attested key over the evidence".to_owned(), "one that does not verify".to_owned()),
            Self::Algorithm { part, got } => (format!("an allowed signature algorithm of {part}"), got.clone()),
            Self::UntrustedRoot { chain } => (format!("a trusted root at the end of the {chain}"), "another one".to_owned()),
            Self::PathLength { chain, count } => {
                (format!("a {chain} no longer than the platform and its certificates allow"), format!("{count} certificates"))
            }
            Self::Revoked { chain, serial } => (format!("no revoked certificate in the {chain}"), format!("serial {serial}, revoked")),
            Self::CertExpired { part, expired_at_ms, now_ms }
            | Self::DocumentExpired { part, expired_at_ms, now_ms }
            | Self::CollateralExpired { part, expired_at_ms, now_ms } => {
                (format!("{part} in force at {}", time(*now_ms)), format!("it ended at {}", time(*expired_at_ms)))
            }
            Self::NotYetValid { part, valid_from_ms, now_ms } => {
                (format!("{part} in force at {}", time(*now_ms)), format!("it begins at {}", time(*valid_from_ms)))
            }
            Self::CollateralMissing { fmspc } => (format!("collateral of fmspc {fmspc}"), "none in the bundle".to_owned()),
            Self::Debug => ("a guest whose memory is closed to the host".to_owned(), "debug mode".to_owned()),
            Self::TcbStatus { status } => ("a tcb status that the policy allows".to_owned(), status.clone()),
            Self::TcbGraceOver { status, outdated_since_ms, grace_ms, ended_at_ms, advisories, .. } => (
                format!("a tcb that is out of date for {} days at most", grace_ms / 86_400_000),
                format!("{status} since {}, the grace ended at {}; advisories: {advisories}", time(*outdated_since_ms), time(*ended_at_ms)),
            ),
            Self::TcbAdvisory { id, status } => {
                ("a platform without advisories that the policy refuses".to_owned(), format!("{id}, {status}"))
            }
            Self::TcbEvaluation { got, least } => (format!("collateral of tcb evaluation {least} or later"), format!("evaluation {got}")),
            Self::Measurement { register } => (format!("an allowed value of {register}"), "another value".to_owned()),
            Self::ReplayMismatch { register } => {
                (format!("events that lead to the signed register {register}"), "events that lead elsewhere".to_owned())
            }
            Self::EventDigest { index } => (format!("event {index} with the digest of its content"), "another digest".to_owned()),
            Self::EventRegister { index, register } => (format!("event {index} of a register that exists"), register.to_string()),
            other => (other.class().meaning().to_owned(), other.to_string()),
        }
    }
}

impl Class {
    /// The class of that stable text.
    #[must_use]
    pub fn named(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|class| class.as_str() == text)
    }

    /// The condition whose violation this class reports.
    #[must_use]
    pub const fn meaning(self) -> &'static str {
        match self {
            Self::ParseTruncated => "the encoding is whole",
            Self::ParseMalformed => "the bytes are of the format",
            Self::ParseLength => "every length and count fits its buffer, its limit or its fixed size",
            Self::ParseTrailingBytes => "nothing follows the end, except padding where the format allows it",
            Self::ParseField => "every field has its stated type and size",
            Self::TypeWrongTee => "the evidence is of a kind of TEE that is served",
            Self::TypeUnsupportedVersion => "the version is one that is read here",
            Self::TypeNotAQuote => "the bytes are a quote or document at all",
            Self::SigBody => "the signature over the evidence verifies",
            Self::SigQeReport => "the signature over the quoting enclave's report verifies",
            Self::SigQeHash => "the quoting enclave's report binds the attestation key",
            Self::SigAlgorithm => "only allowed signature algorithms are used",
            Self::SigReserved => "reserved bytes beside signatures are zero",
            Self::ChainUntrustedRoot => "the certificate path ends at a trusted root",
            Self::ChainSignature => "every certificate and revocation list is signed by its issuer",
            Self::ChainInvalid => "the certificate path is well formed",
            Self::ChainNotCa => "every issuer is a CA",
            Self::ChainPathLength => "the path is no longer than its CAs allow",
            Self::ChainCrlMismatch => "each revocation list is of the issuer it is used for",
            Self::ChainRevoked => "no certificate on the path is revoked",
            Self::TimeCertExpired => "no certificate is past its last moment",
            Self::TimeNotYetValid => "nothing is from the future",
            Self::TimeCollateralExpired => "collateral and documents are fresh enough",
            Self::CollateralSignature => "collateral is signed by its publisher",
            Self::CollateralMismatch => "collateral is there and of this platform",
            Self::CollateralNoTcbLevel => "a TCB level of the collateral fits the platform",
            Self::PolicyDebug => "the guest is not in debug mode",
            Self::PolicyTcbStatus => "the TCB status is allowed",
            Self::PolicyTdAttributes => "the guest's attributes are allowed ones",
            Self::PolicyServiceTd => "no service TD is bound to the guest",
            Self::PolicyMeasurement => "measurements are allowed ones",
            Self::BindingReportData => "the report data is of this request",
            Self::BindingNonce => "the nonce is of this request",
            Self::BindingUserData => "the user data is of this request",
            Self::BindingChipId => "report and certificate are of one chip",
            Self::BindingTcb => "report and certificate are of one TCB",
            Self::BindingTpmQuote => "the TPM's quote is bound to the other half of the evidence",
            Self::PcrSelection => "exactly the wanted PCRs are quoted",
            Self::PcrDigestMismatch => "the PCR values given are those that were signed",
            Self::EventlogReplayMismatch => "the event log leads to the signed registers",
            Self::EventlogEventDigest => "every event has the digest of its content",
            Self::EventlogBadIndex => "every event is of a register that exists",
        }
    }

    /// The suggested remedy for a refusal of this class.
    #[must_use]
    pub const fn fix(self) -> &'static str {
        match self {
            Self::ParseTruncated | Self::ParseMalformed | Self::ParseLength | Self::ParseTrailingBytes | Self::ParseField => {
                "give the evidence whole and unchanged, as the platform made it"
            }
            Self::TypeWrongTee | Self::TypeUnsupportedVersion | Self::TypeNotAQuote => {
                "give evidence of a platform and version of docs/attestation.md"
            }
            Self::SigBody | Self::SigQeReport | Self::SigQeHash | Self::SigAlgorithm | Self::SigReserved => {
                "do not trust it: it was changed, or never was genuine"
            }
            Self::ChainUntrustedRoot => "vendors' roots are built in; of a test root give its certificate by name",
            Self::ChainSignature | Self::ChainInvalid | Self::ChainNotCa | Self::ChainPathLength => {
                "do not trust it; if the collateral is old, refresh it and try again"
            }
            Self::CollateralNoTcbLevel => "update the platform's firmware; if it is newer than the collateral, refresh that",
            Self::ChainCrlMismatch | Self::CollateralSignature | Self::CollateralMismatch => "refresh the platform's collateral",
            Self::ChainRevoked => "the vendor withdrew this platform's certificate: take the machine out of service",
            Self::TimeCertExpired | Self::TimeNotYetValid | Self::TimeCollateralExpired => {
                "make fresh evidence, refresh the collateral, or compare the clocks"
            }
            Self::PolicyDebug => "start the guest without debug mode",
            Self::PolicyTcbStatus => "update the platform's firmware, or accept the status in the policy if you mean it",
            Self::PolicyTdAttributes | Self::PolicyServiceTd => "start the guest with allowed attributes",
            Self::PolicyMeasurement => "run the measured code that the policy names, or have the policy changed",
            Self::BindingReportData | Self::BindingNonce | Self::BindingUserData => {
                "make all parts of the evidence for this request; it may be a replay"
            }
            Self::BindingChipId | Self::BindingTcb => "bring the certificate of this chip at this TCB",
            Self::BindingTpmQuote => "make both halves of the evidence together",
            Self::PcrSelection | Self::PcrDigestMismatch => "quote the PCRs that the reference lists and send their values",
            Self::EventlogReplayMismatch | Self::EventlogEventDigest | Self::EventlogBadIndex => {
                "send the whole log in the order it was measured"
            }
        }
    }
}

/// Formats a time as `2025-07-01T00:00:00Z`, or as a number if it is out of range.
fn time(ms: u64) -> String {
    let seconds = i64::try_from(ms / 1000).ok().and_then(|seconds| ASN1Time::from_timestamp(seconds).ok());
    let Some(at) = seconds.map(|seconds| seconds.to_datetime()) else { return format!("{ms} ms") };
    let (month, day) = (u8::from(at.month()), at.day());
    format!("{:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}Z", at.year(), at.hour(), at.minute(), at.second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_class_has_a_name_and_an_explanation() {
        for class in Class::ALL {
            assert_eq!(Class::named(class.as_str()), Some(class));
            assert!(!class.meaning().is_empty() && !class.fix().is_empty());
        }
        assert_eq!(Class::named("sig"), None);
    }

    #[test]
    fn an_explanation_has_expected_and_actual_values() {
        let error = AttestError::CertExpired { part: "leaf", expired_at_ms: 1_751_328_000_000, now_ms: 1_751_328_060_000 };
        let Explanation { expected, got, .. } = error.explain();
        assert_eq!((expected.as_str(), got.as_str()), ("leaf in force at 2025-07-01T00:01:00Z", "it ended at 2025-07-01T00:00:00Z"));
        let other = AttestError::TpmQuote.explain();
        assert!(!other.expected.is_empty() && other.got.contains("not bound"));
    }
}
