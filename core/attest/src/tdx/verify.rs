//! Order of the checks of a TDX quote, from its bytes to a verified TD.

use aws_lc_rs::{
    digest::{SHA256, digest},
    signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey},
};
use dstack_protocol::{
    TcbStatus,
    binding::{self, Statement},
};
use x509_parser::prelude::X509Certificate;

use super::{
    attributes,
    chain::{self, PCK_CHAIN, PCK_CRL, RevocationList, parse_all, pck_key},
    checked_collateral::{CheckedCollateral, VerifiedParts},
    checks,
    pck::PckPlatform,
    pck_cache::{CachedPckChain, PckChainCache},
    quote::{Quote, SignatureData, TdBody},
    signed_json::{Tee, VerifiedQeIdentity, VerifiedTcbInfo},
    tcb::TcbVerdict,
};
use crate::{
    AttestError, CollateralBundle, Root, TdxCollateral, Trace, TrustRoots, pem,
    validity::{self, CheckedOnce, ROOT_CRL, Validity},
};

/// A TD whose quote was verified. Only [`verify_quote`] makes one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedTd {
    body: TdBody,
    version: u16,
    statement_id: [u8; 32],
    pck: PckPlatform,
    tcb: TcbVerdict,
    earliest_expiry_ms: u64,
    collateral_issued_ms: u64,
    software_root: bool,
    padding_bytes: usize,
}

impl VerifiedTd {
    /// The TD report.
    #[must_use]
    pub const fn body(&self) -> &TdBody {
        &self.body
    }
    /// Version of the quote, 4 or 5.
    #[must_use]
    pub const fn quote_version(&self) -> u16 {
        self.version
    }
    /// Id of the statement that the quoting enclave signed: [`dstack_protocol::binding::statement_id`].
    #[must_use]
    pub const fn statement_id(&self) -> [u8; 32] {
        self.statement_id
    }
    /// The platform of the PCK certificate.
    #[must_use]
    pub const fn pck(&self) -> &PckPlatform {
        &self.pck
    }
    /// TCB status and advisories, to be evaluated by the caller's policy.
    #[must_use]
    pub const fn tcb(&self) -> &TcbVerdict {
        &self.tcb
    }
    /// Earliest expiry among the certificates, CRLs and collateral, in milliseconds since 1970.
    #[must_use]
    pub const fn earliest_expiry_ms(&self) -> u64 {
        self.earliest_expiry_ms
    }
    /// When the oldest of TCB info, QE identity and PCK CRL was issued, milliseconds since 1970.
    #[must_use]
    pub const fn collateral_issued_ms(&self) -> u64 {
        self.collateral_issued_ms
    }
    /// Whether the chain ends at a software root.
    #[must_use]
    pub const fn software_root(&self) -> bool {
        self.software_root
    }
    /// Zero bytes after the quote's end.
    #[must_use]
    pub const fn padding_bytes(&self) -> usize {
        self.padding_bytes
    }
}

/// Unverified contents of a quote's PCK certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimedCertificate {
    /// The platform.
    pub platform: PckPlatform,
    /// Common name of the issuer.
    pub issuer: String,
    /// Validity, milliseconds since 1970.
    pub validity_ms: (u64, u64),
}

/// The FMSPC a quote claims: selects its collateral. Unverified; collateral of another platform is refused later.
///
/// # Errors
/// Parse classes of the quote, its chain and the PCK certificate.
pub fn claimed_fmspc(quote: &[u8]) -> Result<[u8; 6], AttestError> {
    claimed_certificate(&Quote::parse(quote)?).map(|certificate| certificate.platform.fmspc)
}

/// Reads the PCK certificate of a quote without verifying it.
///
/// # Errors
/// Parse classes of the chain and the PCK certificate.
pub fn claimed_certificate(quote: &Quote<'_>) -> Result<ClaimedCertificate, AttestError> {
    let chain = pem::certificates(quote.parts.pck_chain_pem, PCK_CHAIN)?;
    let leaf = chain.first().ok_or(AttestError::ChainInvalid { chain: PCK_CHAIN, why: "holds no certificate" })?;
    let leaf = chain::certificate(leaf, PCK_CHAIN)?;
    let issuer = leaf.issuer().iter_common_name().next().and_then(|name| name.as_str().ok()).unwrap_or_default().to_owned();
    Ok(ClaimedCertificate { platform: PckPlatform::of(&leaf, PCK_CHAIN)?, issuer, validity_ms: validity::validity_ms(&leaf)? })
}

/// The root among `roots` that the PCK chain of a quote names. The chain is not verified.
///
/// # Errors
/// Classes `parse.*` and `chain.*`.
pub fn claimed_root<'r>(quote: &Quote<'_>, roots: &'r TrustRoots) -> Result<&'r Root, AttestError> {
    let ders = pem::certificates(quote.parts.pck_chain_pem, PCK_CHAIN)?;
    chain::root_of(&parse_all(&ders, PCK_CHAIN)?, roots, PCK_CHAIN)
}

/// Verifies a TDX quote against collateral at a given time.
///
/// # Errors
/// One [`AttestError`] per reason; never a TCB status (except revoked), which is left to [`crate::TcbPolicy`].
pub fn verify_quote(bytes: &[u8], collateral: &TdxCollateral, now_ms: u64, roots: &TrustRoots) -> Result<VerifiedTd, AttestError> {
    verify_quote_traced(bytes, collateral, now_ms, roots, &Trace::new())
}

/// As [`verify_quote`], and records in `trace` every check that it enters.
///
/// # Errors
/// As [`verify_quote`].
pub fn verify_quote_traced(
    bytes: &[u8],
    collateral: &TdxCollateral,
    now_ms: u64,
    roots: &TrustRoots,
    trace: &Trace,
) -> Result<VerifiedTd, AttestError> {
    let (quote, ders) = open(bytes, trace)?;
    verify_with_chain(quote, &parse_all(&ders, PCK_CHAIN)?, CollateralInput::Unchecked(collateral), now_ms, roots, trace)
}

/// As [`verify_quote`], with collateral whose own signatures were checked before: the same verdict, for a third of the work.
///
/// # Errors
/// As [`verify_quote`].
pub fn verify_quote_checked(
    bytes: &[u8],
    collateral: &CheckedCollateral,
    now_ms: u64,
    roots: &TrustRoots,
) -> Result<VerifiedTd, AttestError> {
    let trace = Trace::new();
    let (quote, ders) = open(bytes, &trace)?;
    verify_with_chain(quote, &parse_all(&ders, PCK_CHAIN)?, CollateralInput::Checked(collateral), now_ms, roots, &trace)
}

/// As [`verify_quote`], with the collateral that `bundle` has for the platform named by the quote. Collateral is checked once, and so is
/// the chain of a platform whose quote was accepted before.
pub(crate) fn verify_bundled(
    bytes: &[u8],
    bundle: &CollateralBundle,
    now_ms: u64,
    roots: &TrustRoots,
    trace: &Trace,
) -> Result<VerifiedTd, AttestError> {
    trace.enter(&checks::QUOTE);
    let quote = Quote::parse(bytes)?;
    trace.enter(&checks::PCK_CHAIN_TEXT);
    let chains = bundle.pck_chains();
    if let Some(chain) = chains.find(quote.parts.pck_chain_pem)
        && let Some(root) = chain.root_among(roots)
        && let Ok(collateral) = bundle.checked_tdx(&chain.platform.fmspc, roots)
        && let Some(cached) = collateral.under(root)
        && chain.is_issued_by(cached.pck_ca())
    {
        trace.enter(&checks::COLLATERAL);
        return verify_with_cached_chain(quote, &chain, cached, now_ms, root, trace);
    }
    let ders = pem::certificates(quote.parts.pck_chain_pem, PCK_CHAIN)?;
    let pck_chain = parse_all(&ders, PCK_CHAIN)?;
    let leaf = pck_chain.first().ok_or(AttestError::ChainInvalid { chain: PCK_CHAIN, why: "holds no certificate" })?;
    trace.enter(&checks::COLLATERAL);
    let collateral = bundle.checked_tdx(&PckPlatform::of(leaf, PCK_CHAIN)?.fmspc, roots)?;
    verify_with_chain(quote, &pck_chain, CollateralInput::Bundled(collateral, chains), now_ms, roots, trace)
}

/// Parses a quote and decodes its PCK chain into DER.
fn open<'q>(bytes: &'q [u8], trace: &Trace) -> Result<(Quote<'q>, Vec<Vec<u8>>), AttestError> {
    trace.enter(&checks::QUOTE);
    let quote = Quote::parse(bytes)?;
    trace.enter(&checks::PCK_CHAIN_TEXT);
    let ders = pem::certificates(quote.parts.pck_chain_pem, PCK_CHAIN)?;
    Ok((quote, ders))
}

/// Collateral with the caches available to the caller.
#[derive(Clone, Copy)]
enum CollateralInput<'c> {
    Unchecked(&'c TdxCollateral),
    Checked(&'c CheckedCollateral),
    /// Also carries the cache that receives the quote's chain if verification succeeds.
    Bundled(&'c CheckedCollateral, &'c PckChainCache),
}

fn verify_with_chain(
    quote: Quote<'_>,
    pck_chain: &[X509Certificate<'_>],
    given: CollateralInput<'_>,
    now_ms: u64,
    roots: &TrustRoots,
    trace: &Trace,
) -> Result<VerifiedTd, AttestError> {
    let mut validity = Validity::at(now_ms);
    trace.enter(&checks::PCK_ROOT);
    let root = chain::root_of(pck_chain, roots, PCK_CHAIN)?;
    let (collateral, cached) = match given {
        CollateralInput::Unchecked(collateral) => (collateral, None),
        CollateralInput::Checked(checked) | CollateralInput::Bundled(checked, _) => (checked.collateral(), checked.under(root)),
    };

    trace.enter(&checks::PCK_PATH);
    let anchor = chain::certificate(root.der(), chain::ROOT)?;
    let path = chain::verify_path(pck_chain, &anchor, cached.map(VerifiedParts::pck_ca), PCK_CHAIN, &mut validity)?;
    let [leaf, intermediate] = path else {
        return Err(AttestError::PathLength { chain: PCK_CHAIN, count: path.len() });
    };
    if leaf.is_ca() {
        return Err(AttestError::ChainInvalid { chain: PCK_CHAIN, why: "the leaf is a CA" });
    }

    // A cached part needs only its dates checked; any other part is verified here.
    let (mut fresh_root_crl, mut fresh_pck_crl, mut fresh_tcb_info, mut fresh_qe_identity) = (None, None, None, None);
    trace.enter(&checks::ROOT_CRL);
    let root_crl = part(cached.map(|cached| &cached.root_crl), &mut fresh_root_crl, &mut validity, |validity| {
        RevocationList::verify(&collateral.root_ca_crl, &anchor, ROOT_CRL, validity)
    })?;
    trace.enter(&checks::PCK_CRL);
    let same_ca = cached.filter(|cached| cached.pck_ca().is(intermediate));
    let pck_crl = part(same_ca.map(|cached| &cached.pck_crl), &mut fresh_pck_crl, &mut validity, |validity| {
        RevocationList::verify(&collateral.pck_crl, intermediate, PCK_CRL, validity)
    })?;
    trace.enter(&checks::REVOCATION);
    root_crl.check(&anchor, PCK_CHAIN)?;
    root_crl.check(intermediate, PCK_CHAIN)?;
    pck_crl.check(leaf, PCK_CHAIN)?;

    trace.enter(&checks::TCB_INFO);
    let tcb_info = part(cached.map(|cached| &cached.tcb_info), &mut fresh_tcb_info, &mut validity, |validity| {
        VerifiedTcbInfo::verify(collateral, &anchor, root_crl, validity)
    })?;
    trace.enter(&checks::QE_IDENTITY);
    let qe_identity = part(cached.map(|cached| &cached.qe_identity), &mut fresh_qe_identity, &mut validity, |validity| {
        VerifiedQeIdentity::verify(collateral, &anchor, root_crl, validity)
    })?;

    let cache = match (given, same_ca) {
        (CollateralInput::Bundled(_, chains), Some(_)) => Some((chains, quote.parts.pck_chain_pem)),
        _ => None,
    };
    let pck = Pck { key: pck_key(leaf), platform: PckPlatform::of(leaf, PCK_CHAIN) };
    let verified = verify_body(quote, pck, tcb_info, qe_identity, &validity, root, trace)?;
    if let Some((chains, text)) = cache {
        chains.insert(text, CachedPckChain::of(leaf, intermediate, &anchor, root)?);
    }
    Ok(verified)
}

/// As [`verify_with_chain`], for a cached chain and checked collateral. The same checks run in the same order.
fn verify_with_cached_chain(
    quote: Quote<'_>,
    chain: &CachedPckChain,
    cached: &VerifiedParts,
    now_ms: u64,
    root: &Root,
    trace: &Trace,
) -> Result<VerifiedTd, AttestError> {
    let mut validity = Validity::at(now_ms);
    trace.enter(&checks::PCK_ROOT);
    trace.enter(&checks::PCK_PATH);
    chain.at(&mut validity)?;
    trace.enter(&checks::ROOT_CRL);
    let root_crl = cached.root_crl.at(&mut validity)?;
    trace.enter(&checks::PCK_CRL);
    let pck_crl = cached.pck_crl.at(&mut validity)?;
    trace.enter(&checks::REVOCATION);
    let [anchor, intermediate, leaf] = &chain.serials;
    root_crl.check_serial(anchor, PCK_CHAIN)?;
    root_crl.check_serial(intermediate, PCK_CHAIN)?;
    pck_crl.check_serial(leaf, PCK_CHAIN)?;
    trace.enter(&checks::TCB_INFO);
    let tcb_info = cached.tcb_info.at(&mut validity)?;
    trace.enter(&checks::QE_IDENTITY);
    let qe_identity = cached.qe_identity.at(&mut validity)?;
    let pck = Pck { key: Ok(&chain.key), platform: Ok(chain.platform.clone()) };
    verify_body(quote, pck, tcb_info, qe_identity, &validity, root, trace)
}

/// Values from the PCK certificate. Errors are deferred to the check that needs the value.
struct Pck<'p> {
    key: Result<&'p [u8], AttestError>,
    platform: Result<PckPlatform, AttestError>,
}

/// Verifies the quote itself, once its chain and the collateral are verified.
fn verify_body(
    quote: Quote<'_>,
    pck: Pck<'_>,
    tcb_info: &VerifiedTcbInfo,
    qe_identity: &VerifiedQeIdentity,
    validity: &Validity,
    root: &Root,
    trace: &Trace,
) -> Result<VerifiedTd, AttestError> {
    let statement_id = verify_signatures(quote.signed, &quote.parts, pck.key, trace)?;

    trace.enter(&checks::PLATFORM);
    let pck = pck.platform?;
    tcb_info.check_platform(Tee::Tdx, &pck)?;
    trace.enter(&checks::QUOTING_ENCLAVE);
    qe_identity.check_enclave(Tee::Tdx, &quote.parts.qe_report)?;
    trace.enter(&checks::TCB_LEVEL);
    let tcb = TcbVerdict::select(tcb_info.parsed(), qe_identity.parsed(), &pck, &quote.body, &quote.parts.qe_report)?;
    trace.enter(&checks::TD_ATTRIBUTES);
    attributes::check(&quote.body)?;
    trace.enter(&checks::TDX_MODULE);
    attributes::check_module(&quote.body, tcb_info.parsed())?;
    trace.enter(&checks::REVOKED_TCB);
    if tcb.overall.status == TcbStatus::Revoked {
        return Err(AttestError::TcbStatus { status: TcbStatus::Revoked.name().to_owned() });
    }
    trace.enter(&checks::PADDING);
    quote.require_padding()?;

    Ok(VerifiedTd {
        version: quote.version,
        statement_id,
        pck,
        tcb,
        earliest_expiry_ms: validity.earliest_expiry_ms(),
        collateral_issued_ms: validity.renewed_issue_ms(),
        software_root: root.is_software(),
        padding_bytes: quote.trailing.len(),
        body: quote.body,
    })
}

/// Returns the cached part after checking its dates, or runs `check` if none is cached.
fn part<'p, T>(
    cached: Option<&'p CheckedOnce<T>>,
    fresh: &'p mut Option<T>,
    validity: &mut Validity,
    check: impl FnOnce(&mut Validity) -> Result<T, AttestError>,
) -> Result<&'p T, AttestError> {
    match cached {
        Some(cached) => cached.at(validity),
        None => Ok(fresh.insert(check(validity)?)),
    }
}

/// Verifies that the PCK signs the QE report, which binds the attestation key, which signs header and body. Returns the statement id.
pub(super) fn verify_signatures(
    signed: &[u8],
    parts: &SignatureData<'_>,
    pck_key: Result<&[u8], AttestError>,
    trace: &Trace,
) -> Result<[u8; 32], AttestError> {
    trace.enter(&checks::QE_REPORT_SIGNATURE);
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, pck_key?)
        .verify(parts.qe_report_bytes, &parts.qe_report_signature)
        .map_err(|_| AttestError::QeReportSignature)?;

    trace.enter(&checks::ATTESTATION_KEY);
    let bound = digest(&SHA256, &[&parts.attestation_key, parts.qe_authentication].concat());
    let (hash, filler) = parts.qe_report.report_data.split_at(32);
    if hash != bound.as_ref() || filler != [0; 32] {
        return Err(AttestError::QeReportBinding);
    }

    trace.enter(&checks::BODY_SIGNATURE);
    let attestation_key = [&[0x04], &parts.attestation_key[..]].concat();
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &attestation_key)
        .verify(signed, &parts.signature)
        .map_err(|_| AttestError::BodySignature)?;
    let (r, _) = parts.signature.split_first_chunk::<32>().ok_or(AttestError::BodySignature)?;
    Ok(binding::statement_id(Statement::TdxQuote(signed, r)))
}
