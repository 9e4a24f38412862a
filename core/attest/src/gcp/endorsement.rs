//! Google's launch endorsements: signed lists of the MRTDs of its firmware builds.
//!
//! Never: accepts a root that an endorsement carries. Google's root for endorsements is not among the [`TrustRoots`], so it anchors nothing
//! else.
//!
//! Source: `proto/endorsement.proto` of google/gce-tcb-verifier; ADR 0066.

use aws_lc_rs::signature::{RSA_PSS_2048_8192_SHA256, UnparsedPublicKey};
use dstack_protocol::UnixMillis;
use prost::Message;
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::X509Certificate;

use crate::{AttestError, Root, TrustRoots, validity::Validity, x509};

/// Largest endorsement.
pub const ENDORSEMENT_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of endorsements in a bundle. The oldest make room for newer ones.
pub const ENDORSEMENTS_MAX: usize = 32;
/// File extension of an endorsement.
pub const ENDORSEMENT_EXTENSION: &str = "binarypb";

const GOOGLE_ROOT: &[u8] = include_bytes!("../roots/google-cc-tcb-root-1.der");
pub(crate) const PART: &str = "launch endorsement";

/// The name of a boot disk on Google Cloud, which does not depend on the firmware or the machine's size. It identifies code only together
/// with an endorsed MRTD, and it covers nothing that the firmware measures into RTMR0.
#[must_use]
pub fn image_id(rtmr1: &[u8; 48], rtmr2: &[u8; 48]) -> [u8; 32] {
    Sha256::new().chain_update(b"DKMS-V1-IMAGE").chain_update(rtmr1).chain_update(rtmr2).finalize().into()
}

/// The name of a boot disk on one type of machine. Unlike an [`image_id`] it covers the ACPI tables, and like it, it identifies code only
/// together with an endorsed MRTD.
#[must_use]
pub fn boot_id(rtmr0: &[u8; 48], rtmr1: &[u8; 48], rtmr2: &[u8; 48]) -> [u8; 32] {
    Sha256::new().chain_update(b"DKMS-V1-BOOT-ID").chain_update(rtmr0).chain_update(rtmr1).chain_update(rtmr2).finalize().into()
}

/// The URL at which Google publishes the endorsement of `mrtd`.
#[must_use]
pub fn endorsement_url(mrtd: &[u8]) -> String {
    format!("https://storage.googleapis.com/gce_tcb_integrity/ovmf_x64_csm/tdx/{}.{ENDORSEMENT_EXTENSION}", hex::encode(mrtd))
}

/// The result of verifying an endorsement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Endorsed {
    /// The security version number that Google gives to the firmware.
    pub(crate) svn: u32,
    pub(crate) expiry: UnixMillis,
    pub(crate) has_software_root: bool,
}

/// A parsed endorsement. Nothing in it is trusted before [`Endorsement::verify`].
pub(crate) struct Endorsement {
    signed: Signed,
    golden: Golden,
}

impl Endorsement {
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, AttestError> {
        if bytes.len() > ENDORSEMENT_BYTES_MAX {
            return Err(AttestError::Length { part: PART, length_bytes: bytes.len(), limit_bytes: ENDORSEMENT_BYTES_MAX });
        }
        let malformed = |why| AttestError::Malformed { part: PART, why };
        let signed = Signed::decode(bytes).map_err(|_| malformed("not a VMLaunchEndorsement"))?;
        // Otherwise anybody could make many endorsements of one, and displace the others.
        if signed.encode_to_vec() != bytes {
            return Err(malformed("has unsigned parts"));
        }
        let golden = Golden::decode(signed.golden.as_slice()).map_err(|_| malformed("not a VMGoldenMeasurement"))?;
        if golden.tdx.as_ref().is_none_or(|tdx| tdx.measurements.is_empty()) {
            return Err(malformed("lists no MRTD"));
        }
        Ok(Self { signed, golden })
    }

    pub(crate) fn lists(&self, mrtd: &[u8; 48]) -> bool {
        self.golden.tdx.iter().flat_map(|tdx| &tdx.measurements).any(|measurement| measurement.mrtd == mrtd)
    }

    /// Time of signing, in seconds since 1970.
    pub(crate) fn signed_at_s(&self) -> i64 {
        self.golden.timestamp.as_ref().map_or(0, |timestamp| timestamp.seconds)
    }

    /// The signer's certificate, DER.
    pub(crate) fn signer(&self) -> &[u8] {
        &self.golden.certificate
    }

    /// Verifies the signature, and that Google's root or a software root issued the signer's certificate.
    pub(crate) fn verify(&self, roots: &TrustRoots, now: UnixMillis) -> Result<Endorsed, AttestError> {
        let signer = x509::parse(self.signer(), PART)?;
        let software = roots.iter().filter(|root| root.is_software()).map(Root::der);
        let anchors = [GOOGLE_ROOT].into_iter().chain(software).filter_map(|der| Some((x509::parse(der, PART).ok()?, der != GOOGLE_ROOT)));
        let mut issuers = anchors.filter(|(root, _)| signs(root, signer.tbs_certificate.as_ref(), &signer.signature_value.data));
        let (root, is_software) = issuers.next().ok_or(AttestError::UntrustedRoot { chain: PART })?;
        if !signs(&signer, &self.signed.golden, &self.signed.signature) {
            return Err(AttestError::ChainSignature { chain: PART });
        }
        let mut validity = Validity::at(now.0);
        [&root, &signer].into_iter().try_for_each(|certificate| validity.certificate(certificate, PART))?;
        let svn = self.golden.tdx.as_ref().map_or(0, |tdx| tdx.svn);
        Ok(Endorsed { svn, expiry: UnixMillis(validity.earliest_expiry_ms()), has_software_root: is_software })
    }
}

/// Google signs certificates and endorsements with RSASSA-PSS and SHA-256.
fn signs(signer: &X509Certificate<'_>, message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&RSA_PSS_2048_8192_SHA256, &signer.public_key().subject_public_key.data).verify(message, signature).is_ok()
}

/// `VMLaunchEndorsement`.
#[derive(Message)]
struct Signed {
    #[prost(bytes = "vec", tag = "1")]
    golden: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    signature: Vec<u8>,
}

/// `VMGoldenMeasurement`, without the members that are not used here.
#[derive(Message)]
struct Golden {
    #[prost(message, optional, tag = "1")]
    timestamp: Option<Timestamp>,
    #[prost(bytes = "vec", tag = "4")]
    certificate: Vec<u8>,
    #[prost(message, optional, tag = "8")]
    tdx: Option<Tdx>,
}

#[derive(Message)]
struct Timestamp {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

#[derive(Message)]
struct Tdx {
    #[prost(uint32, tag = "1")]
    svn: u32,
    #[prost(message, repeated, tag = "2")]
    measurements: Vec<Measurement>,
}

#[derive(Message)]
struct Measurement {
    #[prost(bytes = "vec", tag = "3")]
    mrtd: Vec<u8>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::X509Pool;

    const ENDORSEMENT: &[u8] = include_bytes!("../../tests/endorsement/firmware.binarypb");
    /// 2026-07-05.
    const NOW: UnixMillis = UnixMillis(1_783_209_600_000);
    const IN_2033: UnixMillis = UnixMillis(2_000_000_000_000);

    fn roots() -> TrustRoots {
        TrustRoots::production().with_software_root(include_bytes!("../../tests/endorsement/root.der")).unwrap()
    }

    fn pool(endorsements: &[Vec<u8>]) -> X509Pool {
        X509Pool::default().with_endorsements(endorsements).unwrap()
    }

    #[test]
    fn an_endorsement_counts_for_the_firmware_that_it_lists_while_its_signer_is_valid() {
        let pool = pool(&[ENDORSEMENT.to_vec()]);
        assert!(pool.check(NOW, &roots()).is_empty());
        assert_eq!(pool.endorsing(&[7; 48], &roots(), NOW).map(|endorsed| endorsed.svn), Some(2));
        assert_eq!(pool.endorsing(&[8; 48], &roots(), NOW), None);
        assert_eq!(pool.endorsing(&[7; 48], &roots(), IN_2033), None);
        assert_eq!(pool.check(NOW, &TrustRoots::production())[0].error, AttestError::UntrustedRoot { chain: PART });
        assert!(pool.pruned(IN_2033).is_empty());
        assert_eq!([NOW, IN_2033].map(|now| pool.unexpired_missing_from(&X509Pool::default(), now)), [Some(PART), None]);
    }

    #[test]
    fn no_byte_of_an_endorsement_can_be_changed_or_added() {
        let (roots, mut changed) = (roots(), vec![[ENDORSEMENT, &[0x18, 1]].concat()]);
        changed.extend((0..ENDORSEMENT.len()).map(|at| [&ENDORSEMENT[..at], &[ENDORSEMENT[at] ^ 1], &ENDORSEMENT[at + 1..]].concat()));
        assert!(changed.iter().all(|bytes| Endorsement::parse(bytes).and_then(|one| one.verify(&roots, NOW)).is_err()));
    }

    #[test]
    fn only_newer_endorsements_displace_one() {
        let signed_at = |seconds: usize| {
            let golden =
                Golden { timestamp: Some(Timestamp { seconds: seconds as i64 }), ..Endorsement::parse(ENDORSEMENT).unwrap().golden };
            Signed { golden: golden.encode_to_vec(), signature: vec![1] }.encode_to_vec()
        };
        let all: Vec<_> = (1..=ENDORSEMENTS_MAX + 1).map(signed_at).collect();
        let (older, newer) = (pool(&all[..ENDORSEMENTS_MAX]), pool(&all[1..]));
        assert_eq!(pool(&all), newer);
        assert_eq!((older.unexpired_missing_from(&newer, NOW), newer.unexpired_missing_from(&older, NOW)), (None, Some(PART)));
    }

    #[test]
    fn googles_root_is_the_published_one_and_signs_as_this_module_verifies() {
        assert_eq!(hex::encode(Sha256::digest(GOOGLE_ROOT)), "e876bc6978bf4f3da445f98a0a82363c8c0bae5a1fc033c6df65846a6cb0f18c");
        let root = x509::parse(GOOGLE_ROOT, PART).unwrap();
        assert!(signs(&root, root.tbs_certificate.as_ref(), &root.signature_value.data));
    }
}
