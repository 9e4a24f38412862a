//! The parts of a refusal that anybody may read.
//!
//! Policies are public, and so are measurements. Key paths, an authority's reasons and text that a caller chose are not shown.

use dstack_protocol::{Refusal, RefusalCode, printable};
use dstack_ratls::PeerVerifyError;
use dstack_release::coordination::RELAYED;

/// Codes whose `expected` and `got` hold only values of a policy, measurements, TCB levels and times.
const SHOWN: [RefusalCode; 24] = [
    RefusalCode::AppUnknown,
    RefusalCode::AppRevoked,
    RefusalCode::AppIdMismatch,
    RefusalCode::BeaconStale,
    RefusalCode::BootOnly,
    RefusalCode::ClassNotAllowed,
    RefusalCode::ClockSkew,
    RefusalCode::CollateralExpired,
    RefusalCode::CollateralTooOld,
    RefusalCode::ComposeNotAllowed,
    RefusalCode::GpuPolicyNotAllowed,
    RefusalCode::LegacyNotAllowed,
    RefusalCode::MeasurementRevoked,
    RefusalCode::OsImageNotAllowed,
    RefusalCode::OsImageUnknown,
    RefusalCode::OsImageUnlisted,
    RefusalCode::PlatformNotAllowed,
    RefusalCode::PlatformRevoked,
    RefusalCode::RateLimited,
    RefusalCode::SessionExpired,
    RefusalCode::TcbAdvisoryRefused,
    RefusalCode::TcbEvaluationLow,
    RefusalCode::TcbGraceOver,
    RefusalCode::TcbNotAllowed,
];
const WITHHELD: &str = "not shown, because anybody may read this report";
/// Longest class of an evidence error, bytes.
const CLASS_BYTES_MAX: usize = 40;

/// The refusal without what is not public.
pub(super) fn public(refusal: &Refusal) -> Refusal {
    let Refusal { code, expected, got, .. } = refusal;
    // This node allowed the request. A lying holder could make its own code look like the guest's, and have operators allow it.
    if let Some((holder, _)) = expected.strip_prefix(RELAYED).and_then(|rest| rest.split_once(':')) {
        return Refusal::new(*code, "partials for what this node allowed", format!("none from holder {}", printable::line(holder)));
    }
    if SHOWN.contains(code) {
        return Refusal::new(*code, printable::line(expected), printable::line(got));
    }
    // The class comes first and is from a closed list. The detail behind it may quote the evidence.
    let is_class = |word: &&str| word.len() <= CLASS_BYTES_MAX && word.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_'));
    let class = got.split_once(':').map(|(class, _)| class).filter(|_| *code == RefusalCode::EvidenceInvalid).filter(is_class);
    Refusal::new(*code, code.rule(), class.unwrap_or(WITHHELD))
}

/// The refusal for an error of the certificate itself; `None` for an error of its evidence.
pub(super) fn of_handshake(error: &PeerVerifyError) -> Option<Refusal> {
    let code = match error {
        PeerVerifyError::Evidence { .. }
        | PeerVerifyError::CollateralExpired { .. }
        | PeerVerifyError::CollateralMissing { .. }
        | PeerVerifyError::CollateralTooOld { .. } => return None,
        PeerVerifyError::UnknownBeacon { .. } => RefusalCode::UnknownBeacon,
        PeerVerifyError::Binding => RefusalCode::SessionMismatch,
        PeerVerifyError::Busy => RefusalCode::Overloaded,
        PeerVerifyError::ParserFailed => RefusalCode::InternalParser,
        _ => RefusalCode::EvidenceInvalid,
    };
    Some(Refusal::new(code, "a certificate with evidence", format!("{}: {error}", error.code())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurements_are_shown_and_chosen_text_is_not() {
        let got = |code, got: &str| public(&Refusal::new(code, "x", got)).got;
        assert_eq!(got(RefusalCode::ComposeNotAllowed, "00ff\u{1b}"), "00ff\\u001b");
        assert_eq!(got(RefusalCode::PathNotAllowed, "wallet:cold"), WITHHELD);
        assert_eq!(got(RefusalCode::AuthorityDenied, "customer 7 has not paid"), WITHHELD);
        assert_eq!(got(RefusalCode::EvidenceInvalid, "chain.untrusted_root: CN=visit my site"), "chain.untrusted_root");
        assert_eq!(got(RefusalCode::EvidenceInvalid, "Visit my site: now"), WITHHELD);
        let relayed = Refusal::new(RefusalCode::ComposeNotAllowed, format!("{RELAYED}3: one of 00ff"), "baad");
        assert_eq!(public(&relayed).got, "none from holder 3");
        let early = of_handshake(&PeerVerifyError::Validity { not_before: 2, not_after: 3, now: 1 }).unwrap();
        assert_eq!(public(&early).got, "judge.validity");
    }
}
