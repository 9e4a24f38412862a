//! Public keys in certificates, and P-256 signing keys derived from a scalar (app CA, temp CA).
//!
//! Owns: encodings and signature verification. Never: generates a random key, or prints a private one.

use dstack_protocol::genesis::CaAlgorithm;
use dstack_secret::Secret;
use p256::ecdsa::signature::{Signer as _, Verifier as _};
use p256::pkcs8::DecodePublicKey as _;

use crate::CertificateError;

/// Subject public key of a certificate issued under the cluster CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PublicKey {
    /// Ed25519, used by the root only.
    Ed25519([u8; 32]),
    /// P-256, uncompressed SEC1.
    P256([u8; 65]),
}

impl PublicKey {
    /// Reads a P-256 key in SEC1 encoding, compressed or uncompressed. `what` names the key's owner in errors.
    ///
    /// # Errors
    /// [`CertificateError::BadKey`] if the bytes are not a point of the curve.
    pub fn p256(what: &'static str, sec1: &[u8]) -> Result<Self, CertificateError> {
        let bad = CertificateError::BadKey { what, algorithm: "P-256" };
        let key = p256::PublicKey::from_sec1_bytes(sec1).map_err(|_| bad.clone())?;
        <[u8; 65]>::try_from(p256::ecdsa::VerifyingKey::from(key).to_sec1_point(false).as_bytes()).map(Self::P256).map_err(|_| bad)
    }

    /// Reads the public key of root `ca` as stored in the replicated state: 32 bytes for Ed25519, 33 bytes (SEC1 compressed) for P-256.
    ///
    /// # Errors
    /// [`CertificateError::BadKey`].
    pub fn root(algorithm: CaAlgorithm, bytes: &[u8]) -> Result<Self, CertificateError> {
        match algorithm {
            CaAlgorithm::Ed25519 => {
                let bad = CertificateError::BadKey { what: "root ca", algorithm: "Ed25519" };
                let bytes: [u8; 32] = bytes.try_into().map_err(|_| bad.clone())?;
                let key = ed25519_dalek::VerifyingKey::from_bytes(&bytes).map_err(|_| bad.clone())?;
                if key.is_weak() { Err(bad) } else { Ok(Self::Ed25519(bytes)) }
            }
            CaAlgorithm::P256 => Self::p256("root ca", bytes),
            CaAlgorithm::None => Err(CertificateError::BadKey { what: "root ca", algorithm: "a cluster without a CA" }),
        }
    }

    /// Reads a P-256 key from a DER SubjectPublicKeyInfo.
    ///
    /// # Errors
    /// [`CertificateError::BadKey`].
    pub fn p256_from_spki(what: &'static str, spki: &[u8]) -> Result<Self, CertificateError> {
        let key = p256::PublicKey::from_public_key_der(spki).map_err(|_| CertificateError::BadKey { what, algorithm: "P-256" })?;
        Self::p256(what, &key.to_sec1_bytes())
    }

    /// The key as a DER SubjectPublicKeyInfo.
    #[must_use]
    pub fn spki(&self) -> Vec<u8> {
        rcgen::PublicKeyData::subject_public_key_info(self)
    }

    /// SEC1 compressed encoding of a P-256 key; `None` for Ed25519.
    #[must_use]
    pub fn p256_compressed(&self) -> Option<[u8; 33]> {
        let Self::P256(point) = self else { return None };
        let key = p256::ecdsa::VerifyingKey::from_sec1_bytes(point).ok()?;
        key.to_sec1_point(true).as_bytes().try_into().ok()
    }

    /// Verifies a signature in the encoding of X.509: 64 bytes for Ed25519 (verified strictly), ASN.1 DER for ECDSA with SHA-256.
    ///
    /// # Errors
    /// [`CertificateError::BadSignature`].
    pub fn verify(&self, what: &'static str, message: &[u8], signature: &[u8]) -> Result<(), CertificateError> {
        let right = match self {
            Self::Ed25519(key) => ed25519_dalek::VerifyingKey::from_bytes(key).is_ok_and(|key| {
                let signature = <&[u8; 64]>::try_from(signature).map(ed25519_dalek::Signature::from_bytes);
                !key.is_weak() && signature.is_ok_and(|signature| key.verify_strict(message, &signature).is_ok())
            }),
            Self::P256(key) => p256::ecdsa::VerifyingKey::from_sec1_bytes(key).is_ok_and(|key| {
                let signature = p256::ecdsa::Signature::from_der(signature);
                signature.is_ok_and(|signature| key.verify(message, &signature).is_ok())
            }),
        };
        if right { Ok(()) } else { Err(CertificateError::BadSignature { what }) }
    }
}

impl rcgen::PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        match self {
            Self::Ed25519(key) => key,
            Self::P256(key) => key,
        }
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        match self {
            Self::Ed25519(_) => &rcgen::PKCS_ED25519,
            Self::P256(_) => &rcgen::PKCS_ECDSA_P256_SHA256,
        }
    }
}

/// A P-256 signing key with deterministic nonces (RFC 6979). It is wiped on drop and redacted in `Debug`.
pub struct P256Key {
    key: p256::ecdsa::SigningKey,
    public: PublicKey,
    point: [u8; 65],
}

impl P256Key {
    /// Creates the key from a 32-byte big-endian scalar, such as a derived key of class 0x05 (threshold.md §1.4).
    ///
    /// # Errors
    /// [`CertificateError::BadKey`] if the scalar is 0 or not below the group order.
    pub fn from_scalar(scalar: &Secret<32>) -> Result<Self, CertificateError> {
        scalar.expose(Self::from_bytes)
    }

    pub(crate) fn from_bytes(bytes: &[u8; 32]) -> Result<Self, CertificateError> {
        let bad = CertificateError::BadKey { what: "scalar", algorithm: "P-256" };
        let key = p256::ecdsa::SigningKey::from_slice(bytes).map_err(|_| bad.clone())?;
        let point = <[u8; 65]>::try_from(key.verifying_key().to_sec1_point(false).as_bytes()).map_err(|_| bad)?;
        Ok(Self { key, public: PublicKey::P256(point), point })
    }

    #[must_use]
    pub fn public(&self) -> &PublicKey {
        &self.public
    }
}

impl std::fmt::Debug for P256Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("P256Key(<redacted>)")
    }
}

impl rcgen::PublicKeyData for P256Key {
    fn der_bytes(&self) -> &[u8] {
        &self.point
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for P256Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: p256::ecdsa::Signature = self.key.try_sign(message).map_err(|_| rcgen::Error::RemoteKeyError)?;
        Ok(signature.to_der().as_bytes().to_vec())
    }
}

/// The private key of a node's TLS server in one period of log time, derived from the seed of its node key (threshold.md §5.2).
///
/// # Errors
/// [`CertificateError::Build`] if none of 256 hashes is a P-256 scalar.
pub fn server_scalar(seed: &[u8; 32], period: u64) -> Result<Secret<32>, CertificateError> {
    let hkdf = hkdf::Hkdf::<sha2::Sha256>::new(Some(b"DKMS-V1-SERVERKEY"), seed);
    let candidate = |counter| {
        let scalar = Secret::try_from_fn(|scalar: &mut [u8; 32]| hkdf.expand_multi_info(&[&period.to_be_bytes(), &[counter]], scalar));
        scalar.ok().filter(|scalar| P256Key::from_scalar(scalar).is_ok())
    };
    (0..=u8::MAX).find_map(candidate).ok_or_else(|| CertificateError::Build("no scalar in 256 hashes".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_key_follows_from_seed_and_period() {
        // Computed with Python's hmac.
        let scalar = server_scalar(&[0x11; 32], 5).unwrap().expose(|bytes| hex::encode(bytes));
        assert_eq!(scalar, "5b96dd50ec19f4f01f623a935f298afdfb47c140b68370eab12d703cb357d763");
    }
}
