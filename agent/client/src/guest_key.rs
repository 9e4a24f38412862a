//! Key derivation of the guest API v1.
//!
//! Source: dstack/guest-api.md §7.

use dstack_secret::Secret;
use hkdf::Hkdf;
use sha2::Sha256;

/// `HKDF-SHA256(salt "dstack-guest-v1", IKM = app key, info = LP("dstack-guest-v1-key") ‖ LP(algorithm) ‖ LP(domain), 32)`.
#[must_use]
pub fn derive(app_key: &[u8], algorithm: &str, domain: &str) -> Secret<32> {
    let info = length_prefixed(&[b"dstack-guest-v1-key", algorithm.as_bytes(), domain.as_bytes()]);
    let hkdf = Hkdf::<Sha256>::new(Some(b"dstack-guest-v1"), app_key);
    Secret::from_fn(|key: &mut [u8; 32]| hkdf.expand(&info, key).expect("32 bytes, far below 255 hash outputs"))
}

/// `LP(x) = u32 big-endian length ‖ x`, of each part.
#[must_use]
pub fn length_prefixed(parts: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    for part in parts {
        out.extend_from_slice(&u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
        out.extend_from_slice(part);
    }
    out
}
