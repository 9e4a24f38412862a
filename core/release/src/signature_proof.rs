//! Proof of knowledge of a P-256 ECDSA signature.
//!
//! The verifier does not learn the signature, so it cannot make a proof for another context.
//! Never: decides what a signature authorizes.
//! Source: ADR 0034; Schnorr's proof of a discrete logarithm, made non-interactive by the Fiat-Shamir transform.
//!
//! A signature `(r, s)` of the hash `e` by the key `Q` is one where `s·R = T`, with `T = e·B + r·Q` and `R` a point with the x-coordinate `r`.
//! Everybody may know `r`; `s` stays secret, and is proven as the discrete logarithm of `T` to the base `R`: a commitment `A = k·R`, a
//! challenge `c` that is a hash of it and of the context, a response `z = k + c·s`, so that `z·R = A + c·T`.
//!
//! Points are represented by their x-coordinates, so each is known only up to its sign, and the equation becomes `z·R = ±A ± c·T`. A prover
//! that answers three challenges for one commitment has answered two with the same signs, and so knows `s` or `−s`; either completes a
//! signature. This form lets aws-lc do all multiplications, five times faster than our groups: `k·R` and `z·R` as key agreements, and `c·T`
//! as the verification of an ECDSA signature `(x, s')` of a hash `e'`, which checks that `(e'/s')·B + (x/s')·Q` has the x-coordinate `x`.

use aws_lc_rs::agreement::{self, ECDH_P256, PrivateKey, agree};
use aws_lc_rs::digest::{Digest, SHA256};
use aws_lc_rs::signature::{self, ECDSA_P256_SHA256_FIXED};
use dstack_threshold::group::{Group, NistP256};

/// The statement that the prover knows a signature by `key` (SEC1, uncompressed) over `hash`, bound to a context.
pub(crate) struct Statement {
    pub(crate) key: [u8; 65],
    pub(crate) hash: [u8; 32],
    pub(crate) context: [u8; 32],
}

/// A proof. It contains no secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SignatureProof {
    pub(crate) r: [u8; 32],
    pub(crate) commitment: [u8; 32],
    pub(crate) response: [u8; 32],
}

type Scalar = <NistP256 as Group>::Scalar;
type Point = <NistP256 as Group>::Element;

impl Statement {
    /// Proves the statement from the signature `(r, s)`, which is not verified here. The nonce is derived from signature and context, so
    /// none is reused. Returns `None` if `r` or `s` cannot be part of a signature.
    pub(crate) fn prove(&self, r: [u8; 32], s: &[u8; 32]) -> Option<SignatureProof> {
        let secret = NistP256::decode_scalar(s)?;
        let nonce = NistP256::hash_to_scalar(&[b"DKMS-V1-NONCE-BY-SIGNATURE", s, &self.context, &self.key, &self.hash, &r]);
        let commitment = multiplied(&nonce, &r)?;
        let response = NistP256::encode_scalar(&(nonce + self.challenge(&r, &commitment) * secret));
        Some(SignatureProof { r, commitment, response })
    }

    pub(crate) fn is_proven_by(&self, proof: &SignatureProof) -> bool {
        self.sums(proof).is_some_and(|(sums, challenge)| sums.iter().any(|x| self.is_multiple(&challenge, &proof.r, x)))
    }

    /// The x-coordinates of `z·R + A` and `z·R − A`, and the challenge.
    fn sums(&self, SignatureProof { r, commitment, response }: &SignatureProof) -> Option<([[u8; 32]; 2], Scalar)> {
        let (committed, answered) = (point(commitment)?, point(&multiplied(&NistP256::decode_scalar(response)?, r)?)?);
        Some(([x_of(&(answered + committed))?, x_of(&(answered - committed))?], self.challenge(r, commitment)))
    }

    /// Whether `c·T` has this x-coordinate: `x/s' = c·r` and `e'/s' = c·e`.
    fn is_multiple(&self, challenge: &Scalar, r: &[u8; 32], x: &[u8; 32]) -> bool {
        let numbers = || {
            let (r, x_scalar) = (NistP256::decode_scalar(r)?, NistP256::decode_scalar(x)?);
            let s = x_scalar * NistP256::invert_public(&(*challenge * r))?;
            Some((NistP256::encode_scalar(&s), NistP256::encode_scalar(&(s * *challenge * self.hash_as_scalar()))))
        };
        let Some((s, hash)) = numbers() else { return false };
        let Ok(hash) = Digest::import_less_safe(&hash, &SHA256) else { return false };
        signature::UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &self.key).verify_digest(&hash, &[*x, s].concat()).is_ok()
    }

    fn challenge(&self, r: &[u8; 32], commitment: &[u8; 32]) -> Scalar {
        NistP256::hash_to_scalar(&[b"DKMS-V1-KNOWN-SIGNATURE", &self.context, &self.key, &self.hash, r, commitment])
    }

    /// The hash as ECDSA takes it: a number modulo the group's order.
    fn hash_as_scalar(&self) -> Scalar {
        let mut wide = [0; 64];
        for (to, from) in wide.iter_mut().skip(16).zip(&self.hash) {
            *to = *from;
        }
        NistP256::scalar_from_uniform(&wide)
    }
}

/// The compressed point with this x-coordinate and an even y.
fn compressed(x: &[u8; 32]) -> [u8; 33] {
    let mut bytes = [2; 33];
    for (to, from) in bytes.iter_mut().skip(1).zip(x) {
        *to = *from;
    }
    bytes
}

fn point(x: &[u8; 32]) -> Option<Point> {
    NistP256::decode(&compressed(x))
}

fn x_of(point: &Point) -> Option<[u8; 32]> {
    NistP256::encode(point).last_chunk().copied()
}

/// The x-coordinate of `scalar` times the point with x-coordinate `x`. `None` for x = 0, which occurs in no signature.
fn multiplied(scalar: &Scalar, x: &[u8; 32]) -> Option<[u8; 32]> {
    let scalar = PrivateKey::from_private_key(&ECDH_P256, &NistP256::encode_scalar(scalar)).ok().filter(|_| *x != [0; 32])?;
    agree(&scalar, agreement::UnparsedPublicKey::new(&ECDH_P256, compressed(x)), (), |x| x.try_into().map_err(drop)).ok()
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::digest;
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};

    use super::*;

    /// A statement over that message, and a signature by aws-lc, whose points have even and odd y by chance.
    fn signed(message: &[u8], context: u8) -> (Statement, [u8; 32], [u8; 32]) {
        let key = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        let signature = key.sign(&SystemRandom::new(), message).unwrap();
        let (r, s) = signature.as_ref().split_at(32);
        let point = key.public_key().as_ref().try_into().unwrap();
        let hash = digest(&SHA256, message).as_ref().try_into().unwrap();
        (Statement { key: point, hash, context: [context; 32] }, r.try_into().unwrap(), s.try_into().unwrap())
    }

    #[test]
    fn whoever_has_a_signature_proves_it_in_any_context() {
        for number in 0..32 {
            let (statement, r, s) = signed(&[number; 9], number);
            let proof = statement.prove(r, &s).unwrap();
            assert!(statement.is_proven_by(&proof), "{number}");
            assert_eq!(statement.prove(r, &s), Some(proof), "the same statement, the same nonce");
            let elsewhere = Statement { context: [99; 32], ..statement };
            let other = elsewhere.prove(r, &s).unwrap();
            assert!(elsewhere.is_proven_by(&other) && other.commitment != proof.commitment, "a nonce of its own");
        }
    }

    #[test]
    fn a_proof_proves_nothing_else() {
        let (statement, r, s) = signed(b"a handshake", 1);
        let proof = statement.prove(r, &s).unwrap();
        let (other, other_r, _) = signed(b"a handshake", 1);
        let (hash, context, key) = (statement.hash, statement.context, statement.key);
        for changed in [
            Statement { context: [2; 32], hash, key },
            Statement { hash: [3; 32], context, key },
            Statement { key: other.key, hash, context },
        ] {
            assert!(!changed.is_proven_by(&proof));
            // A verifier does not learn `s`: neither the response nor a guess yields another proof.
            assert!(!changed.is_proven_by(&changed.prove(r, &proof.response).unwrap()));
        }
        assert!(!statement.is_proven_by(&SignatureProof { r: other_r, ..proof }));
        assert!(!statement.is_proven_by(&statement.prove(r, &[5; 32]).unwrap()), "not the signature");
        for bytes in [[0; 32], [0xff; 32]] {
            assert!(!statement.is_proven_by(&SignatureProof { response: bytes, ..proof }));
            assert!(!statement.is_proven_by(&SignatureProof { r: bytes, ..proof }) && statement.prove(bytes, &s).is_none());
        }
        assert!(!statement.is_proven_by(&SignatureProof { commitment: [0; 32], ..proof }));
    }
}
