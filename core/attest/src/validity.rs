//! Validity-period checks, shared by all platforms.
//!
//! An ASN.1 or RFC 3339 date names a whole second, which is included at both ends, without allowance for clock skew. The age of a document
//! is counted in milliseconds. A verification result expires with the earliest of its dates.
//!
//! Source: RFC 5280 sections 4.1.2.5 and 5.1.2.4; `docs/attestation.md`, "Time".

use x509_parser::prelude::{ASN1Time, X509Certificate};

use crate::AttestError;

/// Name of Intel's root CRL in refusals. It is renewed only yearly, so its date does not count for the age of collateral.
pub(crate) const ROOT_CRL: &str = "root crl";

/// A validity period encountered during a check.
#[derive(Debug, Clone, Copy)]
enum Period {
    Certificate { part: &'static str, from_ms: u64, last_ms: u64 },
    Collateral { part: &'static str, issued_ms: u64, next_update_ms: u64 },
    Document { part: &'static str, made_at_ms: u64, age_ms_max: u64, ahead_ms_max: u64 },
}

/// The verification time and the earliest dates seen so far, in milliseconds since 1970.
#[derive(Debug, Clone)]
pub(crate) struct Validity {
    now_ms: u64,
    earliest_expiry_ms: u64,
    oldest_issue_ms: u64,
    renewed_issue_ms: u64,
    /// If set, periods are recorded here instead of being checked.
    recorded: Option<Vec<Period>>,
}

/// The time-independent result of a check, with the validity periods to check at each use.
#[derive(Debug, Clone)]
pub(crate) struct CheckedOnce<T> {
    value: T,
    dates: Vec<Period>,
}

impl<T> CheckedOnce<T> {
    /// Runs `check`, recording its validity periods instead of checking them.
    pub(crate) fn of(check: impl FnOnce(&mut Validity) -> Result<T, AttestError>) -> Result<Self, AttestError> {
        let mut validity = Validity { recorded: Some(Vec::new()), ..Validity::at(0) };
        let value = check(&mut validity)?;
        Ok(Self { value, dates: validity.recorded.unwrap_or_default() })
    }

    /// Checks the recorded periods against `validity`, in their original order, and returns the value.
    pub(crate) fn at(&self, validity: &mut Validity) -> Result<&T, AttestError> {
        self.dates.iter().try_for_each(|period| validity.check_period(*period))?;
        Ok(&self.value)
    }

    /// Returns the value without checking its periods.
    pub(crate) const fn value(&self) -> &T {
        &self.value
    }
}

impl Validity {
    /// A validity at `now_ms` that nothing has narrowed yet.
    pub(crate) const fn at(now_ms: u64) -> Self {
        Self { now_ms, earliest_expiry_ms: u64::MAX, oldest_issue_ms: u64::MAX, renewed_issue_ms: u64::MAX, recorded: None }
    }

    /// Earliest expiry among the parts checked so far.
    pub(crate) const fn earliest_expiry_ms(&self) -> u64 {
        self.earliest_expiry_ms
    }

    /// When the oldest revocation list, TCB info or QE identity was issued.
    pub(crate) const fn oldest_issue_ms(&self) -> u64 {
        self.oldest_issue_ms
    }

    /// As [`Self::oldest_issue_ms`], without the root's revocation list, which is renewed about once a year.
    pub(crate) const fn renewed_issue_ms(&self) -> u64 {
        self.renewed_issue_ms
    }

    /// Checks a certificate's validity period.
    pub(crate) fn certificate(&mut self, certificate: &X509Certificate<'_>, part: &'static str) -> Result<(), AttestError> {
        let (from_ms, last_ms) = validity_ms(certificate)?;
        self.check_period(Period::Certificate { part, from_ms, last_ms })
    }

    /// Checks the dates of a CRL, TCB info or QE identity.
    pub(crate) fn collateral(&mut self, issued_ms: u64, next_update_ms: u64, part: &'static str) -> Result<(), AttestError> {
        self.check_period(Period::Collateral { part, issued_ms, next_update_ms })
    }

    /// Checks the age of a document. Its timestamp comes from another clock and may be up to `ahead_ms_max` in the future.
    pub(crate) fn document(&mut self, made_at_ms: u64, age_ms_max: u64, ahead_ms_max: u64, part: &'static str) -> Result<(), AttestError> {
        self.check_period(Period::Document { part, made_at_ms, age_ms_max, ahead_ms_max })
    }

    fn check_period(&mut self, period: Period) -> Result<(), AttestError> {
        if let Some(recorded) = &mut self.recorded {
            recorded.push(period);
            return Ok(());
        }
        let now_ms = self.now_ms;
        match period {
            Period::Certificate { part, from_ms, last_ms } => {
                self.require_started(from_ms, part)?;
                if self.has_ended(last_ms) {
                    return Err(AttestError::CertExpired { part, expired_at_ms: last_ms, now_ms });
                }
            }
            Period::Collateral { part, issued_ms, next_update_ms } => {
                self.require_started(issued_ms, part)?;
                self.oldest_issue_ms = self.oldest_issue_ms.min(issued_ms);
                if part != ROOT_CRL {
                    self.renewed_issue_ms = self.renewed_issue_ms.min(issued_ms);
                }
                if self.has_ended(next_update_ms) {
                    return Err(AttestError::CollateralExpired { part, expired_at_ms: next_update_ms, now_ms });
                }
            }
            Period::Document { part, made_at_ms, age_ms_max, ahead_ms_max } => {
                self.require_started(made_at_ms.saturating_sub(ahead_ms_max), part)?;
                let expired_at_ms = made_at_ms.saturating_add(age_ms_max);
                self.earliest_expiry_ms = self.earliest_expiry_ms.min(expired_at_ms);
                if now_ms > expired_at_ms {
                    return Err(AttestError::DocumentExpired { part, expired_at_ms, now_ms });
                }
            }
        }
        Ok(())
    }

    const fn require_started(&self, valid_from_ms: u64, part: &'static str) -> Result<(), AttestError> {
        match self.now_ms < valid_from_ms {
            true => Err(AttestError::NotYetValid { part, valid_from_ms, now_ms: self.now_ms }),
            false => Ok(()),
        }
    }

    /// Dates name whole seconds; the second they name is the last one that counts.
    fn has_ended(&mut self, last_ms: u64) -> bool {
        self.earliest_expiry_ms = self.earliest_expiry_ms.min(last_ms);
        self.now_ms / 1000 > last_ms / 1000
    }
}

/// Milliseconds since 1970 of an ASN.1 time.
pub(crate) fn ms_of(time: ASN1Time) -> Result<u64, AttestError> {
    let seconds = u64::try_from(time.timestamp()).map_err(|_| AttestError::Field { field: "asn.1 time", why: "before 1970" })?;
    seconds.checked_mul(1000).ok_or(AttestError::Field { field: "asn.1 time", why: "too far ahead" })
}

/// The validity of a certificate in milliseconds.
pub(crate) fn validity_ms(certificate: &X509Certificate<'_>) -> Result<(u64, u64), AttestError> {
    let validity = certificate.validity();
    Ok((ms_of(validity.not_before)?, ms_of(validity.not_after)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_second_still_counts() {
        let mut validity = Validity::at(2_999);
        assert_eq!(validity.collateral(0, 2_000, "test"), Ok(()));
        assert_eq!(
            Validity::at(3_000).collateral(0, 2_000, "test"),
            Err(AttestError::CollateralExpired { part: "test", expired_at_ms: 2_000, now_ms: 3_000 })
        );
        assert_eq!(validity.earliest_expiry_ms(), 2_000);
        assert_eq!(
            Validity::at(999).collateral(1_000, 2_000, "test"),
            Err(AttestError::NotYetValid { part: "test", valid_from_ms: 1_000, now_ms: 999 })
        );
    }

    #[test]
    fn a_recorded_check_is_judged_as_a_fresh_one() {
        let check = |validity: &mut Validity| {
            validity.collateral(1_000, 9_000, "first")?;
            validity.collateral(3_000, 5_000, "second")?;
            validity.document(3_500, 1_000, 100, "third").map(|()| 7)
        };
        let recorded = CheckedOnce::of(check).unwrap();
        for now_ms in [0, 999, 1_000, 2_999, 3_000, 3_399, 3_400, 4_500, 4_501, 5_999, 6_000, 9_999, 10_000] {
            let (mut fresh, mut replayed) = (Validity::at(now_ms), Validity::at(now_ms));
            assert_eq!(recorded.at(&mut replayed).copied(), check(&mut fresh), "{now_ms}");
            let dates = |validity: &Validity| (validity.earliest_expiry_ms(), validity.oldest_issue_ms(), validity.renewed_issue_ms());
            assert_eq!(dates(&replayed), dates(&fresh), "{now_ms}");
        }
        let malformed = AttestError::Malformed { part: "test", why: "never dated" };
        assert_eq!(CheckedOnce::of(|_| Err::<(), _>(malformed.clone())).unwrap_err(), malformed);
    }

    #[test]
    fn a_document_lives_to_the_millisecond() {
        let made_at = 10_000_000;
        let at = |now_ms| Validity::at(now_ms).document(made_at, 3_600_000, 300_000, "test");
        assert_eq!((at(made_at + 3_600_000), at(made_at - 300_000)), (Ok(()), Ok(())));
        let (expired_at_ms, now_ms) = (made_at + 3_600_000, made_at + 3_600_001);
        assert_eq!(at(now_ms), Err(AttestError::DocumentExpired { part: "test", expired_at_ms, now_ms }));
        let (valid_from_ms, now_ms) = (made_at - 300_000, made_at - 300_001);
        assert_eq!(at(now_ms), Err(AttestError::NotYetValid { part: "test", valid_from_ms, now_ms }));
        assert!(Validity::at(0).document(u64::MAX, 3_600_000, 300_000, "test").is_err());
    }
}
