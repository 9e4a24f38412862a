//! Check of the key provider that a guest measured: its boot keys must be from this cluster or from the guest itself.
//!
//! Never: reads events (crate `attest` does). Source: dstack/attestation.md §4 (`key-provider`); ADR 0021, ADR 0036.
//!
//! The host of a guest chooses the KMS that the guest asks at boot, and whoever provides the disk key can write the guest's disk:
//! containers, their options, image layers. A guest with keys of a foreign provider may therefore run anything that this provider wrote to
//! its disk.
//!
//! | evidence names | result |
//! | --- | --- |
//! | no provider, and the guest is still booting | accepted: it is asking for its first keys |
//! | no provider after the boot, or in the launch document of SEV-SNP | refused: anybody may have provided the keys |
//! | `kms` with this cluster's id, or with the public key of a root CA that is not destroyed | accepted |
//! | `none` | accepted: the guest generated its keys itself during this boot |
//! | another KMS, a TPM, an SGX enclave, the processor's sealing key | refused |
//!
//! A Nitro Enclave has no persistent disk and measures no such event.

use dstack_attest::{KeyProvider, VerifiedIdentity};
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, Generation, Refusal, RefusalCode, RootTag};

use crate::decide::Facts;

/// DER of an Ed25519 SubjectPublicKeyInfo before the 32 bytes of the key (RFC 8410).
const ED25519_SPKI: &[u8] = &[0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
/// DER of a P-256 SubjectPublicKeyInfo before the coordinates of the uncompressed point (RFC 5480).
const P256_SPKI: &[u8] = &[
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01,
    0x07, 0x03, 0x42, 0x00, 0x04,
];

/// Refuses a guest that booted with keys of another provider. `root_ca`: public key of the cluster's root CA, as the state stores it.
///
/// # Errors
/// [`RefusalCode::KeyProviderForeign`].
pub(crate) fn check(facts: &Facts, cluster_id: &ClusterId, root_ca: Option<&[u8]>) -> Result<(), Refusal> {
    let good = match &facts.key_provider {
        _ if facts.platform.measures_app() => true,
        KeyProvider::Unnamed => facts.platform.shows_boot() && !facts.has_booted,
        KeyProvider::Guest => true,
        KeyProvider::Kms(id) => *id == cluster_id.0 || root_ca.is_some_and(|key| is_spki_of(id, key)),
        KeyProvider::Other(_) => false,
    };
    if good {
        return Ok(());
    }
    let expected = format!("keys of cluster {cluster_id}, by its id or the key of its root CA");
    Err(Refusal::new(RefusalCode::KeyProviderForeign, expected, facts.key_provider.to_string()))
}

/// The generation whose root CA a guest has measured as its key provider, unless that generation is destroyed.
#[must_use]
pub fn boot_ca_generation(state: &State, guest: &VerifiedIdentity) -> Option<Generation> {
    let KeyProvider::Kms(id) = KeyProvider::read(guest.key_provider()) else { return None };
    let is_named = |generation: &Generation| state.root_key(*generation, RootTag::Ca).is_some_and(|key| is_spki_of(&id, key));
    [state.oldest_generation(), state.newest_generation()].into_iter().filter(|generation| !state.is_destroyed(*generation)).find(is_named)
}

/// Whether `spki` is the SubjectPublicKeyInfo of `key`: 32 bytes of Ed25519, or a compressed P-256 point. The x-coordinate and the parity
/// of y determine a point of the curve, so y itself is not computed.
fn is_spki_of(spki: &[u8], key: &[u8]) -> bool {
    match key {
        [2 | 3, x @ ..] if x.len() == 32 => {
            let point = spki.strip_prefix(P256_SPKI).and_then(|point| point.split_at_checked(32));
            point.is_some_and(|(abscissa, ordinate)| {
                let parity = ordinate.last().map(|last| 2 + (last & 1));
                ordinate.len() == 32 && abscissa == x && parity.as_ref() == key.first()
            })
        }
        _ => key.len() == 32 && spki.strip_prefix(ED25519_SPKI) == Some(key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The root CA key of dstack/attestation.md §12.
    const ROOT: &str = "3059301306072a8648ce3d020106082a8648ce3d0301070342000491f50522407ce29dce3ed7d31a15d80c1c42f13a23552d2b33a0ce09ee11e47b\
                        ce95936f3e7f80d195f879e28e1b144ef37ac9ab8e36a690cbf930b775897b27";

    #[test]
    fn a_root_ca_is_recognized_by_its_subject_public_key_info() {
        let spki = hex::decode(ROOT).unwrap();
        let compressed = [&[3], &spki[27..59]].concat();
        assert!(is_spki_of(&spki, &compressed));
        let mut other = compressed.clone();
        other[0] = 2;
        assert!(!is_spki_of(&spki, &other), "the other point with that x-coordinate");
        assert!(!is_spki_of(&spki[..90], &compressed) && !is_spki_of(&spki[1..], &compressed) && !is_spki_of(&[], &compressed));
        // The example of RFC 8410, section 10.1.
        let ed25519 = hex::decode("302a300506032b657003210019bf44096984cdfe8541bac167dc3b96c85086aa30b6b6cb0c5c38ad703166e1").unwrap();
        assert!(is_spki_of(&ed25519, &ed25519[12..]));
        assert!(!is_spki_of(&ed25519, &ed25519[13..]) && !is_spki_of(&ed25519, &[]) && !is_spki_of(&ed25519[12..], &ed25519[12..]));
    }
}
