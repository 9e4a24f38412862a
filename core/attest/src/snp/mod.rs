//! Verifier for AMD SEV-SNP reports.
//!
//! Source: AMD SEV-SNP firmware ABI (56860), KDS specification (57230); dstack/attestation.md §5.5 to §9; ADR 0008.
//!
//! [`verify`] verifies a report under AMD's rules; `guest` adds dstack's: privilege level 0, report data, the document that HOST_DATA
//! binds,
//! the launch measurement. A report alone names neither an app nor an image.

mod cert_table;
mod checks;
mod endorsement;
mod guest;
mod launch;
mod mr_config;
pub mod policy;
mod product;
mod report;
mod vek;

use dstack_protocol::{TcbStatus, UnixMillis};

pub use endorsement::Endorsement;
pub use mr_config::{DOCUMENT_BYTES_MAX, host_data};
pub use policy::SigningKey;
pub use product::{ChipTcb, Product, Tcb};
pub use report::{Cpuid, Firmware, REPORT_BYTES, Report, SignedReport};
pub use vek::claimed_chip;

pub(crate) use guest::{Guest, verify_guest};

use self::{
    endorsement::{CHAIN, Presented},
    vek::{Vek, common_name},
};
use crate::{
    AttestError, Check, Class, TcbFacts, Trace, Vendor, VerifyContext,
    x509::{self, KeyKind, Path, Revocation, Rules, SignatureAlgorithm, Untrusted},
};

/// Every check, in the order in which they are made.
pub static CHECKS: &[&Check] = &[
    &checks::LAYOUT,
    &checks::VERSION,
    &checks::LENGTH,
    &checks::ALGORITHM,
    &checks::SIGNATURE_RESERVED,
    &checks::SIGNING_KEY,
    &checks::ENDORSEMENT,
    &checks::CHAIN,
    &checks::PRODUCT,
    &checks::CHIP,
    &checks::SIGNATURE,
    &checks::REPORTED_TCB,
    &checks::RESERVED,
    &checks::DEBUG,
    &checks::MIGRATION,
    &checks::PLATFORM,
    &checks::VMPL,
    &checks::REPORT_DATA,
    &checks::HOST_DATA,
    &checks::LAUNCH,
    &checks::TCB_STATUS,
];

/// A report with a valid signature and an acceptable guest policy. Only [`verify`] constructs one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedReport {
    report: Report,
    product: Product,
    key: SigningKey,
    reported_tcb: Tcb,
    statement_id: [u8; 32],
    earliest_expiry: UnixMillis,
    root_spki_sha256: [u8; 32],
    software_root: bool,
}

impl VerifiedReport {
    /// The fields of the report.
    #[must_use]
    pub const fn report(&self) -> &Report {
        &self.report
    }

    /// The processor's product line.
    #[must_use]
    pub const fn product(&self) -> Product {
        self.product
    }

    /// The kind of key that signed the report.
    #[must_use]
    pub const fn signing_key(&self) -> SigningKey {
        self.key
    }

    /// The TCB version from which the signing key is derived.
    #[must_use]
    pub const fn reported_tcb(&self) -> Tcb {
        self.reported_tcb
    }

    /// `UpToDate` if the current, reported, committed and launch TCB are equal, otherwise `OutOfDate` (dstack/kms-api.md §9.2).
    ///
    /// This shows an update in progress. It cannot show that newer firmware exists, because AMD publishes no such list.
    #[must_use]
    pub fn tcb_status(&self) -> TcbStatus {
        let Report { current_tcb, reported_tcb, committed_tcb, launch_tcb, .. } = &self.report;
        match [reported_tcb, committed_tcb, launch_tcb].into_iter().all(|tcb| tcb == current_tcb) {
            true => TcbStatus::UpToDate,
            false => TcbStatus::OutOfDate,
        }
    }

    /// The processor and its TCB versions. `None` for a report of version 2, which names no processor.
    #[must_use]
    pub fn chip_tcb(&self) -> Option<ChipTcb> {
        let Cpuid { family, model, stepping } = self.report.cpuid?;
        let read = |raw| Tcb::of(raw, self.product);
        let versions = [self.reported_tcb, read(self.report.committed_tcb)?, read(self.report.launch_tcb)?];
        Some(ChipTcb { cpuid: product::signature(family.into(), model.into(), stepping.into()), versions })
    }

    /// Id of the signed statement: [`dstack_protocol::binding::statement_id`].
    #[must_use]
    pub const fn statement_id(&self) -> [u8; 32] {
        self.statement_id
    }

    /// The first moment at which a certificate or revocation list of its path ends.
    #[must_use]
    pub const fn earliest_expiry(&self) -> UnixMillis {
        self.earliest_expiry
    }

    /// SHA-256 of the root's SubjectPublicKeyInfo.
    #[must_use]
    pub const fn root_spki_sha256(&self) -> &[u8; 32] {
        &self.root_spki_sha256
    }

    /// Whether the path ended at a software root, in which case the TEE is emulated.
    #[must_use]
    pub const fn software_root(&self) -> bool {
        self.software_root
    }
}

/// Verifies a report and its certificates. The caller must check report data, measurement, privilege level and
/// [`VerifiedReport::tcb_status`].
///
/// # Errors
/// The sender is at fault, except that [`AttestError::VekMissing`], [`AttestError::CrlMissing`] and `time.*` may indicate stale collateral.
pub fn verify(
    report: &[u8],
    endorsement: &Endorsement<'_>,
    context: &VerifyContext<'_>,
    trace: &Trace,
) -> Result<VerifiedReport, AttestError> {
    let signed = SignedReport::parse_traced(report, trace)?;
    let key = signing_key(&signed.report, context, trace)?;
    trace.enter(&checks::ENDORSEMENT);
    verify_signed(signed, key, endorsement, context, trace)
}

/// Verifies a report that comes without certificates, and its TCB. The collateral must hold the report's VCEK, or its VLEK and no other
/// VEK. The caller must check report data, measurement and privilege level.
///
/// # Errors
/// As [`verify`], and [`AttestError::TcbStatus`].
pub fn verify_bare(report: &[u8], context: &VerifyContext<'_>, trace: &Trace) -> Result<VerifiedReport, AttestError> {
    let signed = SignedReport::parse_traced(report, trace)?;
    let key = signing_key(&signed.report, context, trace)?;
    trace.enter(&checks::ENDORSEMENT);
    let pool = context.collateral.x509();
    let presented = Presented::find(endorsement::only_vek(pool).cloned().as_slice(), &signed.report, key, pool, context.roots)?;
    let verified = verify_signed(signed, key, &presented.as_endorsement(), context, trace)?;
    trace.enter(&checks::TCB_STATUS);
    context.tcb.evaluate(&TcbFacts { status: verified.tcb_status(), ..TcbFacts::none() }, context.now)?;
    Ok(verified)
}

/// Returns the kind of signing key that an unverified report claims, if it is accepted.
fn signing_key(report: &Report, context: &VerifyContext<'_>, trace: &Trace) -> Result<SigningKey, AttestError> {
    trace.enter(&checks::SIGNING_KEY);
    // dstack/attestation.md §5.5: a report with a masked chip key proves nothing.
    if report.key_info & policy::MASK_CHIP_KEY != 0 {
        return Err(AttestError::ChipId { why: "the host masks the chip's key" });
    }
    match SigningKey::of(report) {
        None => Err(AttestError::Field { field: "signing key", why: "neither a VCEK nor a VLEK" }),
        Some(SigningKey::Vlek) if !context.tcb.accepts_vlek() => Err(AttestError::GuestPolicy { why: crate::error::VLEK_REFUSED }),
        Some(SigningKey::Vcek) if report.chip_id == [0; 64] => Err(AttestError::ChipId { why: "the host masks the chip's id" }),
        Some(key) => Ok(key),
    }
}

fn verify_signed(
    signed: SignedReport<'_>,
    key: SigningKey,
    endorsement: &Endorsement<'_>,
    context: &VerifyContext<'_>,
    trace: &Trace,
) -> Result<VerifiedReport, AttestError> {
    trace.enter(&checks::CHAIN);
    let path = walk(endorsement, context).map_err(|error| match error {
        // AMD's issuers have RSA keys, so they made no signature with another algorithm.
        AttestError::Algorithm { .. } => AttestError::ChainSignature { chain: CHAIN },
        other => other,
    })?;
    trace.enter(&checks::PRODUCT);
    let (product, vek) = product_of(&path)?;
    // This precedes the signature: under the certificate of another key, a genuine report would look forged.
    trace.enter(&checks::CHIP);
    require_certificate_of(&signed.report, key, &vek, product)?;
    trace.enter(&checks::SIGNATURE);
    let statement_id = signed.verify(path.key()?.bytes())?;

    let report = signed.report;
    trace.enter(&checks::REPORTED_TCB);
    let reported_tcb = check_versions(&report, product)?;
    policy::check(&report, trace)?;
    Ok(VerifiedReport {
        report,
        product,
        key,
        reported_tcb,
        statement_id,
        earliest_expiry: path.earliest_expiry(),
        root_spki_sha256: *path.root().spki_sha256(),
        software_root: path.root().is_software(),
    })
}

/// Validates the VEK's path. The root's CRL is enforced if present, and required unless the policy waives it (ADR 0008).
fn walk<'e, 'r: 'e>(endorsement: &Endorsement<'e>, context: &VerifyContext<'r>) -> Result<Path<'e, 'r>, AttestError> {
    let revocation = match context.tcb.accepts_missing_crl() {
        true => Revocation::WhereGiven,
        false => Revocation::WhereNamed,
    };
    let rules = Rules {
        chain: CHAIN,
        vendor: Vendor::Amd,
        keys: &[KeyKind::Rsa, KeyKind::P384],
        signatures: &[SignatureAlgorithm::RsaPssSha384],
        purpose: None,
        alternative_names: false,
        revocation,
        intermediates_max: 1,
    };
    let pool = context.collateral.x509();
    let Some(issuer) = endorsement.issuer else {
        let untrusted = Untrusted { presented: &[], pinned: &pool.certificates, crls: &pool.crls };
        return x509::build(endorsement.vek, &untrusted, context.roots, context.now, &rules);
    };
    // A presented issuer must be the one on the path; only the root is looked up.
    let root_name = x509::parse(issuer, CHAIN)?.issuer().as_raw().to_vec();
    let mut refusal = AttestError::UntrustedRoot { chain: CHAIN };
    for root in context.roots.serving(Vendor::Amd).filter(|root| root.subject() == root_name) {
        match x509::walk(root, &[issuer], endorsement.vek, &pool.crls, context.now, &rules) {
            Ok(path) => return Ok(path),
            Err(error) => refusal = error,
        }
    }
    Err(refusal)
}

/// Determines the product. The names on the path must agree on it and match the kind of signing key.
fn product_of(path: &Path<'_, '_>) -> Result<(Product, Vek), AttestError> {
    let invalid = |why| AttestError::ChainInvalid { chain: CHAIN, why };
    let root = x509::parse(path.root().der(), CHAIN)?;
    let product = common_name(root.subject()).and_then(Product::of_root).ok_or(invalid("the root is of no product of AMD's"))?;
    let vek = Vek::read(path.leaf(), product)?;
    let issuer = match vek.kind {
        SigningKey::Vcek => format!("SEV-{}", product.name()),
        SigningKey::Vlek => format!("SEV-VLEK-{}", product.name()),
    };
    if path.intermediates() != 1 || common_name(path.leaf().issuer()) != Some(&issuer) {
        return Err(invalid("the issuer is not the one for this kind of key"));
    }
    Ok((product, vek))
}

/// Requires that `vek` certifies the key that the report names: of its kind, product, chip and reported TCB.
fn require_certificate_of(report: &Report, key: SigningKey, vek: &Vek, product: Product) -> Result<(), AttestError> {
    let (class, why) = if vek.kind != key {
        (Class::BindingChipId, "of another kind of key")
    } else if report.cpuid.is_some_and(|cpuid| Product::of_cpuid(cpuid.family, cpuid.model) != Some(product)) {
        (Class::BindingChipId, "of another product")
    } else if !vek.is_of_chip(&report.chip_id) {
        (Class::BindingChipId, "of another chip")
    } else if Tcb::of(report.reported_tcb, product) != Some(vek.tcb) {
        (Class::BindingTcb, "of other firmware versions")
    } else {
        return Ok(());
    };
    let (chip_id, reported_tcb) = (hex::encode(report.chip_id), hex::encode(report.reported_tcb));
    Err(AttestError::VekMismatch { class, why, chip_id, reported_tcb, vlek: key == SigningKey::Vlek })
}

fn check_versions(report: &Report, product: Product) -> Result<Tcb, AttestError> {
    let refused = |why| Err(AttestError::FirmwareVersion { why });
    let read = |raw| Tcb::of(raw, product).ok_or(AttestError::Field { field: "tcb version", why: "reserved bytes are set" });
    let (current, reported, committed) = (read(report.current_tcb)?, read(report.reported_tcb)?, read(report.committed_tcb)?);
    read(report.launch_tcb)?;
    if !reported.at_most(&current) {
        return refused("the reported ones are above the running ones");
    }
    if !committed.at_most(&current) || report.committed > report.current {
        return refused("the committed ones are above the running ones");
    }
    Ok(reported)
}
