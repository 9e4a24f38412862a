//! Lookup of a report's endorsement certificates, in the evidence or the pinned pool.
//!
//! The certificates found are untrusted until their path is validated.
//!
//! Source: dstack/attestation.md §5.5 (`cert_chain`); AMD GHCB specification (56421) for the kernel's table.

use super::{
    cert_table::CertTable,
    policy::SigningKey,
    product::{Product, Tcb},
    report::Report,
    vek::Vek,
};
use crate::{AttestError, Root, TrustRoots, Vendor, X509Pool, x509};

pub(super) const CHAIN: &str = "amd certificate chain";

/// Certificates that go with one report, not checked yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endorsement<'a> {
    /// Certificate of the key that signed, DER.
    pub(super) vek: &'a [u8],
    /// The issuer, ASK or ASVK. Without one it must be in the bundle.
    pub(super) issuer: Option<&'a [u8]>,
}

impl<'a> Endorsement<'a> {
    /// Takes a VEK and its issuers in the order of AMD's key service: upwards, with or without the root.
    ///
    /// # Errors
    /// [`AttestError::UntrustedRoot`] for a chain that ends at no root of ours, [`AttestError::ChainInvalid`] for one of another length.
    pub fn with_chain(vek: &'a [u8], issuers: &'a [Vec<u8>], roots: &TrustRoots) -> Result<Self, AttestError> {
        let vek = x509::unpadded(vek);
        match issuers {
            [root] if is_root(root, roots) => Err(AttestError::ChainInvalid { chain: CHAIN, why: "the issuer below the root is missing" }),
            [issuer] => Ok(Self { vek, issuer: Some(x509::unpadded(issuer)) }),
            [issuer, root] if is_root(root, roots) => Ok(Self { vek, issuer: Some(x509::unpadded(issuer)) }),
            [_, _] => Err(AttestError::UntrustedRoot { chain: CHAIN }),
            _ => Err(AttestError::ChainInvalid { chain: CHAIN, why: "neither one issuer nor issuer and root" }),
        }
    }
}

/// The certificates in the evidence, completed from the bundle.
#[derive(Debug)]
pub(super) struct Presented {
    vek: Vec<u8>,
    issuer: Option<Vec<u8>>,
}

impl Presented {
    /// `chain` is empty, `[ASK, VEK]`, `[VEK]`, or the kernel's table alone. A pinned VCEK of the report's chip and firmware replaces
    /// a presented one that is not, because hosts keep certificates across firmware updates.
    ///
    /// # Errors
    /// [`AttestError::VekMissing`] where neither holds the key's certificate, `parse.*` for another form, [`AttestError::UntrustedRoot`]
    /// for a table with a root that is not ours.
    pub(super) fn find(
        chain: &[Vec<u8>],
        report: &Report,
        key: SigningKey,
        pool: &X509Pool,
        roots: &TrustRoots,
    ) -> Result<Self, AttestError> {
        let (vek, issuer) = match chain {
            [] => (None, None),
            [blob] if blob.is_empty() => (None, None),
            [blob] if CertTable::looks_like(blob) => {
                let table = CertTable::parse(blob)?;
                if table.root.is_some_and(|root| !is_root(root, roots)) {
                    return Err(AttestError::UntrustedRoot { chain: CHAIN });
                }
                let vek = match key {
                    SigningKey::Vcek => table.vcek,
                    SigningKey::Vlek => table.vlek,
                };
                (vek, table.issuer)
            }
            [vek] => (Some(vek.as_slice()), None),
            [issuer, vek] => (Some(vek.as_slice()), Some(issuer.as_slice())),
            _ => return Err(AttestError::Count { part: "cert_chain", count: chain.len(), count_max: 2 }),
        };
        let (vek, issuer) = (vek.map(x509::unpadded), issuer.map(x509::unpadded));
        if key == SigningKey::Vlek && vek.is_none() {
            return Err(AttestError::Malformed { part: "cert_chain", why: "lacks the VLEK's certificate, which only the host can supply" });
        }
        let missing = || AttestError::VekMissing { chip_id: hex::encode(report.chip_id), reported_tcb: hex::encode(report.reported_tcb) };
        let vek = vek.filter(|der| is_vcek_of(report, der)).or_else(|| pinned(report, key, pool)).or(vek).ok_or_else(missing)?;
        Ok(Self { vek: vek.to_vec(), issuer: issuer.map(<[u8]>::to_vec) })
    }

    pub(super) fn as_endorsement(&self) -> Endorsement<'_> {
        Endorsement { vek: &self.vek, issuer: self.issuer.as_deref() }
    }
}

fn is_root(der: &[u8], roots: &TrustRoots) -> bool {
    roots.serving(Vendor::Amd).map(Root::der).any(|root| root == x509::unpadded(der))
}

/// Finds the pinned VCEK for the report's chip and firmware. A VLEK names no chip, so it must come with the evidence.
fn pinned<'p>(report: &Report, key: SigningKey, pool: &'p X509Pool) -> Option<&'p [u8]> {
    if key == SigningKey::Vlek {
        return None;
    }
    pool.certificates.iter().map(Vec::as_slice).find(|der| is_vcek_of(report, der))
}

/// Whether `der` claims to be the VCEK of the report's chip and firmware.
fn is_vcek_of(report: &Report, der: &[u8]) -> bool {
    let products = match report.cpuid {
        Some(cpuid) => Product::of_cpuid(cpuid.family, cpuid.model).into_iter().collect(),
        // Only these products existed with report version 2.
        None => vec![Product::Milan, Product::Genoa],
    };
    let fits = |product: Product| {
        let (id, _) = report.chip_id.split_at_checked(product.hardware_id_bytes())?;
        // A cheap filter avoids parsing hundreds of certificates.
        der.windows(id.len()).any(|window| window == id).then_some(())?;
        let certificate = x509::parse(der, CHAIN).ok()?;
        let vek = Vek::read(&certificate, product).ok()?;
        (vek.is_of_chip(&report.chip_id) && Tcb::of(report.reported_tcb, product) == Some(vek.tcb)).then_some(())
    };
    products.into_iter().any(|product| fits(product).is_some())
}

/// The pool's VCEK or VLEK certificate, if it has exactly one.
pub(super) fn only_vek(pool: &X509Pool) -> Option<&Vec<u8>> {
    let is_vek = |der: &[u8]| {
        x509::parse(der, CHAIN).is_ok_and(|certificate| Product::ALL.into_iter().any(|product| Vek::read(&certificate, product).is_ok()))
    };
    let mut found = pool.certificates.iter().filter(|der| is_vek(der));
    found.next().filter(|_| found.next().is_none())
}
