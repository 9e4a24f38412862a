//! Proof that a holder has its share, bound to a message.
//!
//! It is a Schnorr proof of the discrete logarithm of the holder's verification key (RFC 8235), so it tells nothing about the share. A
//! refresh replaces the share, and so ends what a thief can prove with it. The label keeps it apart from the signatures of the roots.
//!
//! Source: threshold.md §11.

use dstack_protocol::RootTag;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_secret::Secret;

use crate::group::{Edwards25519, Group, NistP256, Ristretto255, Secp256k1, SecretScalar};

/// `c ‖ z`, each a canonical scalar of the root's group.
pub type ShareProof = [u8; 64];

/// Proves that the caller knows `share` of `root`. `seed`: 64 fresh bytes. `None` if `share` is no scalar of the root's group.
pub fn prove(root: RootTag, ca: CaAlgorithm, share: &Secret<32>, message: &[u8], seed: &Secret<64>) -> Option<ShareProof> {
    match (root, ca) {
        (RootTag::Prf | RootTag::Enc, _) => prove_in::<Ristretto255>(share, message, seed),
        (RootTag::Ca, CaAlgorithm::Ed25519) => prove_in::<Edwards25519>(share, message, seed),
        (RootTag::Ca, CaAlgorithm::P256) => prove_in::<NistP256>(share, message, seed),
        (RootTag::Ca, CaAlgorithm::None) => None,
        (RootTag::Id, _) => prove_in::<Secp256k1>(share, message, seed),
    }
}

/// Whether `proof` was made for `message` with the share behind the verification key `vk`.
#[must_use]
pub fn verify(root: RootTag, ca: CaAlgorithm, vk: &[u8], message: &[u8], proof: &ShareProof) -> bool {
    let verdict = match (root, ca) {
        (RootTag::Prf | RootTag::Enc, _) => verify_in::<Ristretto255>(vk, message, proof),
        (RootTag::Ca, CaAlgorithm::Ed25519) => verify_in::<Edwards25519>(vk, message, proof),
        (RootTag::Ca, CaAlgorithm::P256) => verify_in::<NistP256>(vk, message, proof),
        (RootTag::Ca, CaAlgorithm::None) => None,
        (RootTag::Id, _) => verify_in::<Secp256k1>(vk, message, proof),
    };
    verdict == Some(true)
}

/// `H_s("DKMS-V1-HOLDS" ‖ vk ‖ R ‖ message)`.
fn challenge<G: Group>(vk: &G::Element, commitment: &G::Element, message: &[u8]) -> G::Scalar {
    G::hash_to_scalar(&[b"DKMS-V1-HOLDS", G::encode(vk).as_ref(), G::encode(commitment).as_ref(), message])
}

fn prove_in<G: Group>(share: &Secret<32>, message: &[u8], seed: &Secret<64>) -> Option<ShareProof> {
    let scalar = SecretScalar::<G>::from_secret(share)?;

    // A host that clones a VM repeats its random numbers, and one nonce under two challenges reveals the share. So the nonce also depends
    // on the share and on the message.
    let nonce = seed.expose(|seed| share.expose(|share| G::hash_to_scalar(&[b"DKMS-V1-HOLDS-NONCE", seed, share, message])));
    let mut response = SecretScalar::<G>::new(nonce);

    let c = challenge::<G>(&scalar.public(), &response.public(), message);
    response.accumulate(&scalar.times(c));
    [G::encode_scalar(&c), response.expose(G::encode_scalar)].concat().try_into().ok()
}

fn verify_in<G: Group>(vk: &[u8], message: &[u8], proof: &ShareProof) -> Option<bool> {
    let (vk, c, z) = (G::decode(vk)?, G::decode_scalar(proof.first_chunk()?)?, G::decode_scalar(proof.last_chunk()?)?);
    let commitment = G::mul_base(&z) - G::mul(&vk, &c);
    Some(challenge::<G>(&vk, &commitment, message) == c)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proves_its_own_share_and_message_alone<G: Group>(root: RootTag, ca: CaAlgorithm) {
        let holder = |byte| {
            let scalar = SecretScalar::<G>::from_uniform(&Secret::take(&mut [byte; 64]));
            (scalar.to_secret(), G::encode(&scalar.public()))
        };
        let ((share, vk), (_, other_vk)) = (holder(1), holder(2));
        let proven = |message: &[u8]| prove(root, ca, &share, message, &Secret::take(&mut [3; 64])).unwrap();

        let proof = proven(b"nonce");
        assert!(verify(root, ca, vk.as_ref(), b"nonce", &proof));
        assert!(!verify(root, ca, vk.as_ref(), b"other", &proof));
        assert!(!verify(root, ca, other_vk.as_ref(), b"nonce", &proof));
        for at in 0..proof.len() {
            let mut altered = proof;
            altered[at] ^= 1;
            assert!(!verify(root, ca, vk.as_ref(), b"nonce", &altered), "byte {at}");
        }

        // The seed is the same, so equal commitments would give the share away.
        let commitment = |proof: ShareProof| {
            let [c, z] = [proof.first_chunk(), proof.last_chunk()].map(|bytes| G::decode_scalar(bytes.unwrap()).unwrap());
            G::mul_base(&z) - G::mul(&G::decode(vk.as_ref()).unwrap(), &c)
        };
        assert_ne!(commitment(proof), commitment(proven(b"other")));
    }

    #[test]
    fn a_proof_holds_for_one_share_and_one_message_in_every_group() {
        proves_its_own_share_and_message_alone::<Ristretto255>(RootTag::Prf, CaAlgorithm::None);
        proves_its_own_share_and_message_alone::<Edwards25519>(RootTag::Ca, CaAlgorithm::Ed25519);
        proves_its_own_share_and_message_alone::<NistP256>(RootTag::Ca, CaAlgorithm::P256);
        proves_its_own_share_and_message_alone::<Secp256k1>(RootTag::Id, CaAlgorithm::Ed25519);
    }
}
