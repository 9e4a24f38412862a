//! Differential checks of the TDX verifier, against `dcap-qvl` and against its own cached path.
//!
//! Only tests and `check-manifest` call them (ADR 0011, 0022). They live in this crate because they need the verifier's private parts.

use std::collections::BTreeMap;

use dcap_qvl::verify::QuoteVerifier;

use super::{
    LevelVerdict, Quote, VerifiedTd,
    chain::{self, PCK_CHAIN, parse_all},
    pck_cache::CachedPckChain,
    qvl::{collateral_of, status_of},
    tcb::protocol_status,
    verify_bundled,
};
use crate::{AttestError, CollateralBundle, TdxCollateral, Trace, TrustRoots, X509Pool, pem, validity::CheckedOnce};

/// Requires that `dcap-qvl` also accepts the quote, and agrees on TCB, advisories, platform and TD with `first`, the result of
/// [`super::verify_quote`].
///
/// # Errors
/// [`AttestError::SecondVerifier`].
pub fn cross_check(
    bytes: &[u8],
    collateral: &TdxCollateral,
    now_ms: u64,
    roots: &TrustRoots,
    first: &VerifiedTd,
) -> Result<(), AttestError> {
    let quote = Quote::parse(bytes)?;
    let ders = pem::certificates(quote.parts.pck_chain_pem, PCK_CHAIN)?;
    let root = chain::root_of(&parse_all(&ders, PCK_CHAIN)?, roots, PCK_CHAIN)?;
    let report = QuoteVerifier::new(root.der().to_vec())
        .verify(quote.unpadded, &collateral_of(collateral), now_ms / 1000)
        .map_err(|error| AttestError::SecondVerifier { detail: format!("{error:#}") })?;
    let differs = |what: &str| AttestError::SecondVerifier { detail: format!("reports another {what}") };
    let tcb = first.tcb();
    if status_of(&report.status).map(protocol_status) != Some(tcb.overall.status) || report.advisory_ids != tcb.overall.advisory_ids {
        return Err(differs("tcb status"));
    }
    let level = |level: &dcap_qvl::TcbStatusWithAdvisory| LevelVerdict {
        status: protocol_status(level.status),
        advisory_ids: level.advisory_ids.clone(),
    };
    if level(&report.platform_status) != tcb.platform || level(&report.qe_status) != tcb.qe {
        return Err(differs("platform or qe status"));
    }
    if report.ppid != first.pck().ppid {
        return Err(differs("ppid"));
    }
    let td = report.report.as_td10().ok_or_else(|| differs("kind of report"))?;
    let body = first.body();
    let same = td.mr_td == body.mr_td
        && [td.rt_mr0, td.rt_mr1, td.rt_mr2, td.rt_mr3] == body.rtmr
        && td.report_data == body.report_data
        && td.td_attributes == body.td_attributes;
    match same {
        true => Ok(()),
        false => Err(differs("td report")),
    }
}

/// Verifies a quote as if its PCK chain were cached. The result must equal that of [`super::verify_quote`].
///
/// Returns `None` if the chain could never be cached, because it is invalid or does not consist of a leaf and a CA.
#[must_use]
pub fn verify_quote_cached(
    bytes: &[u8],
    collateral: &TdxCollateral,
    now_ms: u64,
    roots: &TrustRoots,
) -> Option<Result<VerifiedTd, AttestError>> {
    let quote = Quote::parse(bytes).ok()?;
    let ders = pem::certificates(quote.parts.pck_chain_pem, PCK_CHAIN).ok()?;
    let certificates = parse_all(&ders, PCK_CHAIN).ok()?;
    let root = chain::root_of(&certificates, roots, PCK_CHAIN).ok()?;
    let anchor = chain::certificate(root.der(), chain::ROOT).ok()?;
    let path = CheckedOnce::of(|validity| chain::verify_path(&certificates, &anchor, None, PCK_CHAIN, validity)).ok()?;
    let [leaf, intermediate] = path.value() else { return None };
    let cached = CachedPckChain::of(leaf, intermediate, &anchor, root).ok().filter(|_| !leaf.is_ca())?;
    let tdx = BTreeMap::from([(cached.platform.fmspc, collateral.clone())]);
    let bundle = CollateralBundle::compose(&tdx, &X509Pool::default()).ok()?;
    bundle.pck_chains().insert(quote.parts.pck_chain_pem, cached);
    Some(verify_bundled(bytes, &bundle, now_ms, roots, &Trace::new()))
}
