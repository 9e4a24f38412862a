//! Table of the parts of evidence that have a validity period.
//!
//! [`crate::validity`] implements the rule. This table feeds `docs/attestation.md` and names the test of each part.

use crate::Class;

/// A part with dates, on one platform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatedPart {
    /// Platform prefix, as in check ids.
    pub platform: &'static str,
    /// Name of the part.
    pub part: &'static str,
    /// Refusal class before the validity period.
    pub early: Class,
    /// Refusal class after the validity period.
    pub late: Class,
    /// The test that covers both ends of the period.
    pub test: &'static str,
}

/// Every platform's dated parts.
pub static DATED_PARTS: &[DatedPart] = &[
    DatedPart {
        platform: "tdx",
        part: "certificate",
        early: Class::TimeNotYetValid,
        late: Class::TimeCertExpired,
        test: "dates_of_tdx_evidence",
    },
    DatedPart {
        platform: "tdx",
        part: "revocation list",
        early: Class::TimeNotYetValid,
        late: Class::TimeCollateralExpired,
        test: "dates_of_tdx_evidence",
    },
    DatedPart {
        platform: "tdx",
        part: "TCB info, QE identity",
        early: Class::TimeNotYetValid,
        late: Class::TimeCollateralExpired,
        test: "dates_of_tdx_evidence",
    },
    DatedPart {
        platform: "gcp",
        part: "certificate of the attestation key",
        early: Class::TimeNotYetValid,
        late: Class::TimeCertExpired,
        test: "dates_of_google_evidence",
    },
    DatedPart {
        platform: "gcp",
        part: "revocation list of its issuer",
        early: Class::TimeNotYetValid,
        late: Class::TimeCollateralExpired,
        test: "dates_of_google_evidence",
    },
    DatedPart {
        platform: "gcp",
        part: "collateral of the TD",
        early: Class::TimeNotYetValid,
        late: Class::TimeCollateralExpired,
        test: "dates_of_google_evidence",
    },
    DatedPart {
        platform: "azure",
        part: "certificate of the attestation key",
        early: Class::TimeNotYetValid,
        late: Class::TimeCertExpired,
        test: "dates_of_azure_evidence",
    },
    DatedPart {
        platform: "azure",
        part: "revocation list of its issuer",
        early: Class::TimeNotYetValid,
        late: Class::TimeCollateralExpired,
        test: "dates_of_azure_evidence",
    },
    DatedPart {
        platform: "azure",
        part: "collateral of the TD",
        early: Class::TimeNotYetValid,
        late: Class::TimeCollateralExpired,
        test: "dates_of_azure_evidence",
    },
    DatedPart {
        platform: "nitro",
        part: "certificate",
        early: Class::TimeNotYetValid,
        late: Class::TimeCertExpired,
        test: "dates_of_enclave_documents",
    },
    DatedPart {
        platform: "nitro",
        part: "document",
        early: Class::TimeNotYetValid,
        late: Class::TimeCollateralExpired,
        test: "dates_of_enclave_documents",
    },
    DatedPart {
        platform: "nitro-tpm",
        part: "certificate",
        early: Class::TimeNotYetValid,
        late: Class::TimeCertExpired,
        test: "dates_of_tpm_documents",
    },
    DatedPart {
        platform: "nitro-tpm",
        part: "document",
        early: Class::TimeNotYetValid,
        late: Class::TimeCollateralExpired,
        test: "dates_of_tpm_documents",
    },
    DatedPart {
        platform: "snp",
        part: "certificate",
        early: Class::TimeNotYetValid,
        late: Class::TimeCertExpired,
        test: "dates_of_snp_evidence",
    },
    DatedPart {
        platform: "snp",
        part: "revocation list",
        early: Class::TimeNotYetValid,
        late: Class::TimeCollateralExpired,
        test: "dates_of_snp_evidence",
    },
];
