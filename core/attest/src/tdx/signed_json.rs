//! Intel's signed JSON collateral: TCB info and QE identity.
//!
//! Owns: the signature check, which precedes parsing; the dates; the match with the platform.
//! Never: selects a TCB level (see `tcb`).
//!
//! Source: Intel PCS API v4, "Get TDX TCB info" and "Get TD QE identity".

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
use x509_parser::prelude::X509Certificate;

use super::{
    chain::{self, RevocationList, parse_all},
    documents::{QeIdentity, TcbInfo},
    pck::PckPlatform,
    quote::QeReport,
    rfc3339::ms_of_rfc3339,
    tcb::highest_first,
};
use crate::{AttestError, TdxCollateral, pem, validity::Validity};

const TCB_INFO: &str = "tcb info";
const TCB_INFO_CHAIN: &str = "tcb info issuer chain";
const QE_IDENTITY: &str = "qe identity";
const QE_IDENTITY_CHAIN: &str = "qe identity issuer chain";

pub(super) const SGX_ATTRIBUTE_DEBUG: u8 = 0x02;

/// The TEE that a quote is from. Each has its own TCB info and its own quoting enclave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tee {
    Sgx,
    Tdx,
}

/// TCB info whose signature and dates were checked. Its levels are in the order in which they are tried.
#[derive(Debug, Clone)]
pub(crate) struct VerifiedTcbInfo(TcbInfo);

impl VerifiedTcbInfo {
    pub(crate) fn verify(
        collateral: &TdxCollateral,
        anchor: &X509Certificate<'_>,
        root_crl: &RevocationList,
        validity: &mut Validity,
    ) -> Result<Self, AttestError> {
        let chain = collateral.tcb_info_issuer_chain.as_bytes();
        let text = collateral.tcb_info.as_bytes();
        verify_document(text, &collateral.tcb_info_signature, chain, (TCB_INFO, TCB_INFO_CHAIN), anchor, root_crl, validity)?;
        let malformed = |_| AttestError::Malformed { part: TCB_INFO, why: "not a tcb info object" };
        let mut parsed: TcbInfo = serde_json::from_slice(text).map_err(malformed)?;
        highest_first(&mut parsed);
        validity.collateral(
            ms_of_rfc3339(&parsed.issue_date, "tcb info issue date")?,
            ms_of_rfc3339(&parsed.next_update, "tcb info next update")?,
            TCB_INFO,
        )?;
        Ok(Self(parsed))
    }

    pub(crate) const fn parsed(&self) -> &TcbInfo {
        &self.0
    }

    /// Requires TCB info for `tee` and for the platform of the PCK certificate.
    pub(crate) fn check_platform(&self, tee: Tee, pck: &PckPlatform) -> Result<(), AttestError> {
        self.check_fmspc(tee, &pck.fmspc)?;
        match hex::decode(&self.0.pce_id).ok().as_deref() == Some(&pck.pce_id[..]) {
            true => Ok(()),
            false => Err(AttestError::CollateralMismatch { part: TCB_INFO, why: "of another pce id" }),
        }
    }

    /// Requires TCB info for `tee` and for `fmspc`.
    pub(crate) fn check_fmspc(&self, tee: Tee, fmspc: &[u8; 6]) -> Result<(), AttestError> {
        let mismatch = |why| AttestError::CollateralMismatch { part: TCB_INFO, why };
        let (id, version_min, why) = match tee {
            Tee::Sgx => ("SGX", 2, "not of SGX, version 2 or later, tcb type 0"),
            Tee::Tdx => ("TDX", 3, "not of TDX, version 3, tcb type 0"),
        };
        if self.0.id != id || self.0.version < version_min || self.0.tcb_type != 0 {
            return Err(mismatch(why));
        }
        match hex::decode(&self.0.fmspc).ok().as_deref() == Some(&fmspc[..]) {
            true => Ok(()),
            false => Err(mismatch("of another fmspc")),
        }
    }
}

/// QE identity whose signature and dates were checked.
#[derive(Debug, Clone)]
pub(crate) struct VerifiedQeIdentity(QeIdentity);

impl VerifiedQeIdentity {
    pub(crate) fn verify(
        collateral: &TdxCollateral,
        anchor: &X509Certificate<'_>,
        root_crl: &RevocationList,
        validity: &mut Validity,
    ) -> Result<Self, AttestError> {
        let chain = collateral.qe_identity_issuer_chain.as_bytes();
        let text = collateral.qe_identity.as_bytes();
        verify_document(text, &collateral.qe_identity_signature, chain, (QE_IDENTITY, QE_IDENTITY_CHAIN), anchor, root_crl, validity)?;
        let malformed = |_| AttestError::Malformed { part: QE_IDENTITY, why: "not a qe identity object" };
        let parsed: QeIdentity = serde_json::from_slice(text).map_err(malformed)?;
        validity.collateral(
            ms_of_rfc3339(&parsed.issue_date, "qe identity issue date")?,
            ms_of_rfc3339(&parsed.next_update, "qe identity next update")?,
            QE_IDENTITY,
        )?;
        Ok(Self(parsed))
    }

    pub(crate) const fn parsed(&self) -> &QeIdentity {
        &self.0
    }

    /// Requires the identity of the quoting enclave of `tee`.
    pub(crate) fn check_kind(&self, tee: Tee) -> Result<(), AttestError> {
        let (id, versions, why) = match tee {
            Tee::Sgx => ("QE", 2..=2, "not of the sgx quoting enclave, version 2"),
            Tee::Tdx => ("TD_QE", 2..=3, "not of the td quoting enclave, version 2 or 3"),
        };
        match self.0.id == id && versions.contains(&self.0.version) {
            true => Ok(()),
            false => Err(AttestError::CollateralMismatch { part: QE_IDENTITY, why }),
        }
    }

    /// Requires that the verified `report` matches this identity.
    pub(crate) fn check_enclave(&self, tee: Tee, report: &QeReport) -> Result<(), AttestError> {
        let mismatch = |why| AttestError::CollateralMismatch { part: QE_IDENTITY, why };
        let identity = &self.0;
        self.check_kind(tee)?;
        let [flags, ..] = report.attributes;
        if flags & SGX_ATTRIBUTE_DEBUG != 0 {
            return Err(AttestError::QeDebug);
        }
        if report.mr_signer != identity.mrsigner {
            return Err(mismatch("another signer"));
        }
        if report.isv_prod_id != identity.isvprodid {
            return Err(mismatch("another product id"));
        }
        if !masked_equal(&report.misc_select, &identity.miscselect, &identity.miscselect_mask) {
            return Err(mismatch("another miscselect"));
        }
        if !masked_equal(&report.attributes, &identity.attributes, &identity.attributes_mask) {
            return Err(mismatch("other attributes"));
        }
        Ok(())
    }
}

fn masked_equal(actual: &[u8], expected: &[u8], mask: &[u8]) -> bool {
    actual.iter().zip(expected).zip(mask).all(|((actual, expected), mask)| actual & mask == expected & mask)
}

/// Verifies a document, whose signer must be an end-entity certificate issued directly by the root.
fn verify_document(
    text: &[u8],
    signature: &[u8],
    chain_pem: &[u8],
    (part, chain): (&'static str, &'static str),
    anchor: &X509Certificate<'_>,
    root_crl: &RevocationList,
    validity: &mut Validity,
) -> Result<(), AttestError> {
    let ders = pem::certificates(chain_pem, chain)?;
    let certificates = parse_all(&ders, chain)?;
    let path = chain::verify_path(&certificates, anchor, None, chain, validity)?;
    let [signer] = path else {
        return Err(AttestError::PathLength { chain, count: path.len() });
    };
    if signer.is_ca() {
        return Err(AttestError::ChainInvalid { chain, why: "the signer is a CA" });
    }
    root_crl.check(signer, chain)?;
    let key = chain::p256_point(signer.public_key())
        .ok_or_else(|| AttestError::Algorithm { part: chain, got: signer.public_key().algorithm.algorithm.to_id_string() })?;
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key).verify(text, signature).map_err(|_| AttestError::CollateralSignature { part })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> VerifiedQeIdentity {
        let text = format!(
            r#"{{"id":"TD_QE","version":2,"issueDate":"","nextUpdate":"","tcbEvaluationDataNumber":17,"miscselect":"00000000",
            "miscselectMask":"FFFFFFFF","attributes":"11000000000000000000000000000000","attributesMask":"FBFFFFFFFFFFFFFF0000000000000000",
            "mrsigner":"{}","isvprodid":2,"tcbLevels":[]}}"#,
            "07".repeat(32)
        );
        VerifiedQeIdentity(serde_json::from_str(&text).unwrap())
    }

    fn report() -> QeReport {
        let mut attributes = [0; 16];
        attributes[0] = 0x11;
        QeReport { misc_select: [0; 4], attributes, mr_signer: [7; 32], isv_prod_id: 2, isv_svn: 4, report_data: [0; 64] }
    }

    #[test]
    fn an_enclave_that_is_not_the_one_described_is_refused() {
        let refused = |change: fn(&mut QeReport)| {
            let mut report = report();
            change(&mut report);
            identity().check_enclave(Tee::Tdx, &report)
        };
        assert_eq!(refused(|_| {}), Ok(()));
        // Bits outside the mask may differ.
        assert_eq!(refused(|report| report.attributes[15] = 1), Ok(()));
        assert_eq!(refused(|report| report.attributes[0] |= SGX_ATTRIBUTE_DEBUG), Err(AttestError::QeDebug));
        let mismatch = |why| Err(AttestError::CollateralMismatch { part: QE_IDENTITY, why });
        assert_eq!(refused(|report| report.mr_signer[0] ^= 1), mismatch("another signer"));
        assert_eq!(refused(|report| report.isv_prod_id = 1), mismatch("another product id"));
        assert_eq!(refused(|report| report.misc_select[0] = 1), mismatch("another miscselect"));
        assert_eq!(refused(|report| report.attributes[0] = 0x31), mismatch("other attributes"));
        let mut sgx = identity();
        sgx.0.id = "QE".to_owned();
        assert!(matches!(sgx.check_enclave(Tee::Tdx, &report()), Err(AttestError::CollateralMismatch { .. })));
    }
}
