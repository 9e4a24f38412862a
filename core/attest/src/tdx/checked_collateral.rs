//! Cache of the time-independent checks of one platform's collateral.
//!
//! Chains and signatures are verified once. Dates are recorded and checked again for every quote.
//!
//! Source: `docs/adr/0011-collateral-checked-once.md`.

use std::sync::Arc;

use dstack_protocol::UnixMillis;
use x509_parser::prelude::X509Certificate;

use super::{
    chain::{self, PCK_CRL, PCK_CRL_CHAIN, RevocationList, VerifiedCertificate, parse_all},
    signed_json::{Tee, VerifiedQeIdentity, VerifiedTcbInfo},
};
use crate::{
    AttestError, Root, TdxCollateral, TrustRoots, pem,
    validity::{CheckedOnce, ROOT_CRL, Validity},
};

/// Collateral with the cached result of its signature checks. Verification gives the same result as without the cache, at any time and
/// under any roots.
#[derive(Debug, Clone)]
pub struct CheckedCollateral {
    collateral: Arc<TdxCollateral>,
    cached: Option<Arc<VerifiedParts>>,
}

/// The parts of the collateral, verified under one root.
#[derive(Debug)]
pub(super) struct VerifiedParts {
    root_der: Vec<u8>,
    pck_ca: VerifiedCertificate,
    pub(super) root_crl: CheckedOnce<RevocationList>,
    pub(super) pck_crl: CheckedOnce<RevocationList>,
    pub(super) tcb_info: CheckedOnce<VerifiedTcbInfo>,
    pub(super) qe_identity: CheckedOnce<VerifiedQeIdentity>,
}

impl CheckedCollateral {
    /// Runs all time-independent checks. Invalid collateral is kept too, and is then checked in full for every quote.
    #[must_use]
    pub fn new(collateral: Arc<TdxCollateral>, roots: &TrustRoots) -> Self {
        let cached = VerifiedParts::find(&collateral, roots).ok().map(Arc::new);
        Self { collateral, cached }
    }

    pub(super) fn collateral(&self) -> &TdxCollateral {
        &self.collateral
    }

    /// The cached parts, if they were verified under `root`.
    pub(super) fn under(&self, root: &Root) -> Option<&VerifiedParts> {
        self.cached.as_deref().filter(|cached| cached.root_der == root.der())
    }
}

impl VerifiedParts {
    fn find(collateral: &TdxCollateral, roots: &TrustRoots) -> Result<Self, AttestError> {
        let ders = pem::certificates(collateral.pck_crl_issuer_chain.as_bytes(), PCK_CRL_CHAIN)?;
        let issuers = parse_all(&ders, PCK_CRL_CHAIN)?;
        let root = chain::root_of(&issuers, roots, PCK_CRL_CHAIN)?;
        let anchor = chain::certificate(root.der(), chain::ROOT)?;
        // The CA's dates are checked for every quote, as part of the quote's own path.
        let pck_ca = CheckedOnce::of(|validity| Ok(pck_ca(&issuers, &anchor, validity)?.clone()))?;
        let pck_ca = pck_ca.value();
        let root_crl = CheckedOnce::of(|validity| RevocationList::verify(&collateral.root_ca_crl, &anchor, ROOT_CRL, validity))?;
        let pck_crl = CheckedOnce::of(|validity| RevocationList::verify(&collateral.pck_crl, pck_ca, PCK_CRL, validity))?;
        let tcb_info = CheckedOnce::of(|validity| VerifiedTcbInfo::verify(collateral, &anchor, root_crl.value(), validity))?;
        let qe_identity = CheckedOnce::of(|validity| VerifiedQeIdentity::verify(collateral, &anchor, root_crl.value(), validity))?;
        Ok(Self { root_der: root.der().to_vec(), pck_ca: VerifiedCertificate::of(pck_ca), root_crl, pck_crl, tcb_info, qe_identity })
    }

    /// The PCK CA, to be found in the path of a quote.
    pub(super) const fn pck_ca(&self) -> &VerifiedCertificate {
        &self.pck_ca
    }
}

fn pck_ca<'c, 'a>(
    issuers: &'c [X509Certificate<'a>],
    anchor: &X509Certificate<'_>,
    validity: &mut Validity,
) -> Result<&'c X509Certificate<'a>, AttestError> {
    match chain::verify_path(issuers, anchor, None, PCK_CRL_CHAIN, validity)? {
        [pck_ca] => Ok(pck_ca),
        path => Err(AttestError::PathLength { chain: PCK_CRL_CHAIN, count: path.len() }),
    }
}

/// Verifies collateral without a quote, as is done before pinning it, and returns its dates.
///
/// # Errors
/// Classes `chain.*`, `time.*` and `collateral.*`. The collateral must be fetched again.
pub fn check_collateral(
    fmspc: &[u8; 6],
    collateral: &TdxCollateral,
    now_ms: u64,
    roots: &TrustRoots,
) -> Result<CollateralDates, AttestError> {
    let mut validity = Validity::at(now_ms);
    let ders = pem::certificates(collateral.pck_crl_issuer_chain.as_bytes(), PCK_CRL_CHAIN)?;
    let issuers = parse_all(&ders, PCK_CRL_CHAIN)?;
    let root = chain::root_of(&issuers, roots, PCK_CRL_CHAIN)?;
    let anchor = chain::certificate(root.der(), chain::ROOT)?;
    let pck_ca = pck_ca(&issuers, &anchor, &mut validity)?;
    let root_crl = RevocationList::verify(&collateral.root_ca_crl, &anchor, ROOT_CRL, &mut validity)?;
    root_crl.check(&anchor, PCK_CRL_CHAIN)?;
    root_crl.check(pck_ca, PCK_CRL_CHAIN)?;
    RevocationList::verify(&collateral.pck_crl, pck_ca, PCK_CRL, &mut validity)?;
    VerifiedTcbInfo::verify(collateral, &anchor, &root_crl, &mut validity)?.check_fmspc(Tee::Tdx, fmspc)?;
    VerifiedQeIdentity::verify(collateral, &anchor, &root_crl, &mut validity)?.check_kind(Tee::Tdx)?;
    Ok(CollateralDates {
        oldest_issue: UnixMillis(validity.oldest_issue_ms()),
        renewed_issue: UnixMillis(validity.renewed_issue_ms()),
        earliest_expiry: UnixMillis(validity.earliest_expiry_ms()),
        software_root: root.is_software(),
    })
}

/// Age and expiry of verified collateral.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CollateralDates {
    /// When the oldest of its signed parts was issued.
    pub oldest_issue: UnixMillis,
    /// The same without the root's revocation list, which is renewed about once a year.
    pub renewed_issue: UnixMillis,
    /// Earliest expiry among its parts.
    pub earliest_expiry: UnixMillis,
    /// Whether it was signed under a software root.
    pub software_root: bool,
}
