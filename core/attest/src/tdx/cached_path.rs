//! Entry to the TDX verifier's path for cached PCK chains, for differential checks.
//!
//! Only tests and `check-manifest` call it (ADR 0022). It lives in this crate because it needs the verifier's private parts.

use std::collections::BTreeMap;

use super::{
    Quote, VerifiedTd,
    chain::{self, PCK_CHAIN, parse_all},
    pck_cache::CachedPckChain,
    verify_bundled,
};
use crate::{AttestError, CollateralBundle, TdxCollateral, Trace, TrustRoots, X509Pool, pem, validity::CheckedOnce};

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
