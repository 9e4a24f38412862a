//! Cache of verified PCK chains, keyed by their exact PEM text.
//!
//! Never: caches the result for a quote, a revocation check or a validity check.
//!
//! Source: `docs/adr/0022-pck-chains-are-cached.md`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use x509_parser::prelude::X509Certificate;

use super::{
    chain::{PCK_CHAIN, Serial, VerifiedCertificate, pck_key},
    pck::PckPlatform,
};
use crate::{
    AttestError, Root, TrustRoots, Vendor,
    validity::{CheckedOnce, Validity},
};

/// Capacity per bundle. There is one chain per platform and TCB level, of typically 4 KiB and at most 16 KiB.
const CHAINS_MAX: usize = 256;

/// The chains of accepted quotes. The cache never changes a result.
#[derive(Debug, Default)]
pub(crate) struct PckChainCache(Mutex<BTreeMap<Vec<u8>, Arc<CachedPckChain>>>);

/// A leaf and CA verified under `root`, except for their dates.
#[derive(Debug)]
pub(super) struct CachedPckChain {
    root: Root,
    ca: VerifiedCertificate,
    dates: CheckedOnce<()>,
    pub(super) platform: PckPlatform,
    /// The leaf's key, an uncompressed point.
    pub(super) key: Vec<u8>,
    /// Serial numbers of root, CA and leaf, in the order in which they are checked.
    pub(super) serials: [Serial; 3],
}

impl PckChainCache {
    pub(super) fn find(&self, text: &[u8]) -> Option<Arc<CachedPckChain>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(text).cloned()
    }

    /// Inserts `chain`, clearing the cache first if it is full.
    pub(super) fn insert(&self, text: &[u8], chain: CachedPckChain) {
        let mut chains = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if chains.len() >= CHAINS_MAX {
            chains.clear();
        }
        chains.insert(text.to_vec(), Arc::new(chain));
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}

impl CachedPckChain {
    /// Records the path leaf, CA, `anchor`, which was verified under `root`.
    pub(super) fn of(
        leaf: &X509Certificate<'_>,
        ca: &X509Certificate<'_>,
        anchor: &X509Certificate<'_>,
        root: &Root,
    ) -> Result<Self, AttestError> {
        // Keep the order of `chain::verify_path`, so that the same date causes the refusal.
        let dates = CheckedOnce::of(|validity| [leaf, ca, anchor].into_iter().try_for_each(|part| validity.certificate(part, PCK_CHAIN)))?;
        Ok(Self {
            root: root.clone(),
            ca: VerifiedCertificate::of(ca),
            dates,
            platform: PckPlatform::of(leaf, PCK_CHAIN)?,
            key: pck_key(leaf)?.to_vec(),
            serials: [anchor, ca, leaf].map(Serial::of),
        })
    }

    /// The root that the chain itself would lead to among `roots`: the first with its key and name, if that is the certificate under
    /// which the chain was verified.
    pub(super) fn root_among<'r>(&self, roots: &'r TrustRoots) -> Option<&'r Root> {
        let same = |root: &&Root| root.spki() == self.root.spki() && root.subject() == self.root.subject();
        roots.serving(Vendor::Intel).find(same).filter(|root| root.der() == self.root.der())
    }

    /// Whether `ca` issued the leaf.
    pub(super) fn is_issued_by(&self, ca: &VerifiedCertificate) -> bool {
        self.ca == *ca
    }

    /// Checks the dates of leaf, CA and root.
    pub(super) fn at(&self, validity: &mut Validity) -> Result<(), AttestError> {
        self.dates.at(validity)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded() {
        let chain = || CachedPckChain {
            root: TrustRoots::production().serving(Vendor::Intel).next().unwrap().clone(),
            ca: VerifiedCertificate::default(),
            dates: CheckedOnce::of(|_| Ok(())).unwrap(),
            platform: PckPlatform { ppid: [0; 16], tcb_components: [0; 16], pce_svn: 0, cpu_svn: [0; 16], pce_id: [0; 2], fmspc: [0; 6] },
            key: Vec::new(),
            serials: Default::default(),
        };
        let chains = PckChainCache::default();
        for number in 0..CHAINS_MAX {
            chains.insert(&number.to_le_bytes(), chain());
        }
        assert_eq!(chains.count(), CHAINS_MAX);
        chains.insert(b"one more", chain());
        assert_eq!(chains.count(), 1);
        assert!(chains.find(b"one more").is_some() && chains.find(&0usize.to_le_bytes()).is_none());
    }
}
