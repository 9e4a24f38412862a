//! Labelled threshold decryption of file keys: TDH2 (Shoup and Gennaro, "Securing Threshold Cryptosystems against Chosen Ciphertext
//! Attack", 1998) over ristretto255.
//!
//! With plain threshold ElGamal a holder would multiply its share with any point that a guest sends. An app could then copy the point out of
//! another app's file, and present it under a label of its own. So the owner adds a proof that they know the logarithm `r` of the point,
//! and the label is part of the proof's challenge. Whoever can make such a proof for another label knows `r`, and thus the key already.
//!
//! The holders' answers are those of the PRF, `s_i·U` with a DLEQ proof, and [`crate::combine`] combines them. The root is another one, so
//! that a fault in this module cannot expose a derived key.
//!
//! Never: multiplies a share with a point whose proof has not verified.
//! Source: docs/spec/sealed-files.md.

use std::sync::LazyLock;

use chacha20poly1305::{AeadInOut as _, ChaCha20Poly1305, KeyInit as _, Nonce};
use curve25519_dalek::ristretto::RistrettoPoint;
use dstack_protocol::Wire as _;
use dstack_protocol::codec::{Writer, sha256};
use dstack_protocol::file::{Label, WrappedKey};
use dstack_secret::{Locked, Secret};
use zeroize::Zeroize as _;

use crate::combine::{CombineError, Combiner, PrfOutput, finalize};
use crate::group::{Group as _, Ristretto255, SecretScalar, hash_to_scalar_parts};
use crate::prf::{self, Batch, PartialEvaluation, PrfShare};
use crate::share_id::ShareId;

/// The second generator. Nobody knows its logarithm, because it is the output of a hash.
static G2: LazyLock<RistrettoPoint> = LazyLock::new(|| crate::group::hash_to_group(b"DKMS-V1-FILEGEN"));

/// A wrapped key that cannot be made or opened. Whoever made or passed on the file is at fault.
#[non_exhaustive]
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WrapError {
    #[error("{0} is the identity, or no canonical encoding")]
    Encoding(&'static str),
    #[error("the proof fails, so the label or the key was altered")]
    Proof,
    #[error("the key was not encrypted as its label says")]
    Ciphertext,
}

/// Encrypts `file_key` under `label`. `seed`: 64 fresh bytes from the operating system, used once.
///
/// # Errors
/// [`WrapError::Encoding`] if the label's `pk_enc` is no public key.
pub fn wrap(label: &Label, file_key: &Secret<16>, seed: &Secret<64>) -> Result<WrappedKey, WrapError> {
    let public_key = element("pk_enc", &label.pk_enc)?;

    // Either nonce reveals the file key. Both also depend on that key, so a weak generator does not give them away.
    let nonce = |purpose: &[u8]| {
        let scalar = seed.expose(|seed| file_key.expose(|key| hash_to_scalar_parts(&[purpose, seed, key, &label.encode()])));
        SecretScalar::<Ristretto255>::new(scalar)
    };
    let (r, mut w) = (nonce(b"DKMS-V1-FILE-R"), nonce(b"DKMS-V1-FILE-W"));
    let times = |scalar: &SecretScalar<Ristretto255>, point| scalar.expose(|scalar| Ristretto255::mul(point, scalar));
    let (u, u2) = (Ristretto255::encode(&r.public()), Ristretto255::encode(&times(&r, &G2)));

    // The holders will compute this point as s·U.
    let mut shared = times(&r, &public_key);
    let output = finalize(&key_input(label, &u), &shared);
    shared.zeroize();
    let cipher = cipher(&wrapping_key(&output.ok_or(WrapError::Encoding("r"))?));

    let mut ct = [0; 32];
    let (body, tag) = ct.split_at_mut(16);
    file_key.expose(|key| body.copy_from_slice(key));
    tag.copy_from_slice(&cipher.encrypt_inout_detached(&Nonce::default(), &[], body.into()).expect("16 bytes are within the limit"));

    let mut wrapped = WrappedKey { label: label.clone(), ct, u, u2, e: [0; 32], f: [0; 32] };
    let e = challenge(&wrapped, &w.public(), &times(&w, &G2));
    w.accumulate(&r.times(e));
    (wrapped.e, wrapped.f) = (e.to_bytes(), w.expose(Ristretto255::encode_scalar));
    Ok(wrapped)
}

/// Decrypts the file key with the key that the holders' partials have given.
///
/// # Errors
/// [`WrapError::Ciphertext`].
pub fn unwrap(wrapped: &WrappedKey, wrapping_key: &Secret<32>) -> Result<Secret<16>, WrapError> {
    let (body, tag) = wrapped.ct.split_at(16);
    let tag = tag.try_into().expect("a tag has 16 bytes");
    Secret::try_from_fn(|key: &mut [u8; 16]| {
        key.copy_from_slice(body);
        cipher(wrapping_key)
            .decrypt_inout_detached(&Nonce::default(), &[], key.as_mut_slice().into(), tag)
            .map_err(|_| WrapError::Ciphertext)
    })
}

/// A wrapped key whose proof has verified. A share of root `enc` accepts nothing else.
#[derive(Debug)]
pub struct VerifiedKey {
    /// Private, because a share of root `prf` would evaluate it too.
    batch: Batch,
    label: Label,
}

impl VerifiedKey {
    /// Verifies that the author of the label knows the logarithm of `U`.
    ///
    /// # Errors
    /// [`WrapError::Encoding`], [`WrapError::Proof`].
    pub fn verify(wrapped: &WrappedKey) -> Result<Self, WrapError> {
        let (u, u2) = (element("U", &wrapped.u)?, element("U2", &wrapped.u2)?);
        let e = Ristretto255::decode_scalar(&wrapped.e).ok_or(WrapError::Encoding("e"))?;
        let f = Ristretto255::decode_scalar(&wrapped.f).ok_or(WrapError::Encoding("f"))?;

        // W = f·G − e·U and W2 = f·G2 − e·U2. All values are public, so variable time is harmless.
        let w = RistrettoPoint::vartime_double_scalar_mul_basepoint(&-e, &u, &f);
        let w2 = Ristretto255::sum_of_products_public(&[f, -e], &[*G2, u2]);
        if challenge(wrapped, &w, &w2) != e {
            return Err(WrapError::Proof);
        }
        Ok(Self { batch: Batch::of_point(key_input(&wrapped.label, &wrapped.u), u, wrapped.u), label: wrapped.label.clone() })
    }

    /// A combiner for the holders' partials. It trusts only the public key in the label.
    ///
    /// # Errors
    /// [`CombineError::PublicKey`].
    pub fn into_combiner(self) -> Result<Combiner, CombineError> {
        Combiner::new(self.batch, self.label.generation, &self.label.pk_enc)
    }
}

/// A holder's share of root `enc`, in locked memory.
#[derive(Debug)]
pub struct EncShare(pub(crate) PrfShare);

impl EncShare {
    pub fn id(&self) -> ShareId {
        self.0.share_id()
    }

    pub(crate) fn scalar(&self) -> &Locked<32> {
        self.0.scalar()
    }

    /// Computes `s_i·U` with its proof, in constant time. `rng`: 64 fresh bytes from the operating system, used once.
    pub fn evaluate(&self, key: &VerifiedKey, rng: &[u8; 64]) -> PartialEvaluation {
        prf::evaluate(&self.0, &key.batch, rng)
    }
}

/// The key that encrypts the file key: the first half of the combined output.
pub(crate) fn wrapping_key(output: &PrfOutput) -> Secret<32> {
    Secret::from_fn(|key: &mut [u8; 32]| output.expose(|z| key.copy_from_slice(z.split_at(32).0)))
}

/// What is hashed together with the shared point. The same point under another label gives an unrelated key.
fn key_input(label: &Label, u: &[u8; 32]) -> Vec<u8> {
    [b"DKMS-V1-FILEKEY".as_slice(), &sha256(&[&label.encode()]), u].concat()
}

/// Each wrapping key encrypts one message, so the nonce can be zero.
fn cipher(wrapping_key: &Secret<32>) -> ChaCha20Poly1305 {
    wrapping_key.expose(|key| ChaCha20Poly1305::new(key.into()))
}

fn challenge(wrapped: &WrappedKey, w: &RistrettoPoint, w2: &RistrettoPoint) -> curve25519_dalek::Scalar {
    let mut transcript = Writer::labelled("DKMS-V1-FILEPROOF");
    transcript.lp(&wrapped.label.encode()).raw(&wrapped.ct).raw(&wrapped.u).raw(&wrapped.u2);
    hash_to_scalar_parts(&[transcript.as_bytes(), &Ristretto255::encode(w), &Ristretto255::encode(w2)])
}

fn element(name: &'static str, bytes: &[u8; 32]) -> Result<RistrettoPoint, WrapError> {
    Ristretto255::decode(bytes).ok_or(WrapError::Encoding(name))
}

#[cfg(test)]
mod tests;
