//! Decryption of `.encrypted-env`.
//!
//! Source: dstack/util-and-deploy.md §6.

use aes_gcm::aead::{AeadInOut as _, KeyInit as _};
use aes_gcm::{Aes256Gcm, Nonce, Tag};
use dstack_secret::SecretBytes;
use x25519_dalek::x25519;
use zeroize::{Zeroize as _, Zeroizing};

use crate::error::EnvironmentError;

const PUBLIC_BYTES: usize = 32;
const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;

/// Opens `eph_pk(32) ‖ iv(12) ‖ AES-256-GCM ‖ tag(16)`; the key is the X25519 secret itself.
pub fn open(secret: &SecretBytes, sealed: &[u8]) -> Result<SecretBytes, EnvironmentError> {
    let short = || EnvironmentError::Short { have_bytes: sealed.len() };
    let (public, rest) = sealed.split_first_chunk::<PUBLIC_BYTES>().ok_or_else(short)?;
    let (nonce, rest) = rest.split_first_chunk::<NONCE_BYTES>().ok_or_else(short)?;
    let (text, tag) = rest.split_last_chunk::<TAG_BYTES>().ok_or_else(short)?;
    let shared = secret.expose(|key| {
        let key: &[u8; 32] = key.try_into().map_err(|_| EnvironmentError::Key { have_bytes: key.len() })?;
        let mut key = *key;
        let shared = Zeroizing::new(x25519(key, *public));
        key.zeroize();
        Ok(shared)
    })?;
    if shared.iter().fold(0, |sum, byte| sum | byte) == 0 {
        return Err(EnvironmentError::LowOrder);
    }
    let cipher = Aes256Gcm::new_from_slice(&shared[..]).map_err(|_| EnvironmentError::Key { have_bytes: shared.len() })?;
    let mut out = text.to_vec();
    let opened = cipher.decrypt_inout_detached(&Nonce::from(*nonce), b"", out.as_mut_slice().into(), &Tag::from(*tag));
    match opened {
        Ok(()) => Ok(SecretBytes::take(out)),
        Err(_) => {
            out.zeroize();
            Err(EnvironmentError::Tag)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Upstream's sample.
    const SECRET: &str = "7c282bf94b35dc47801dc953bfa0896fc2bd313381d3e8eca4e42f6536d2a96f";
    const SEALED: &str = "0bd18749612f4c8b9dd583c7d6a646b90abd34e3c731a7708d0caf9039095641e1f0948e775f0b7351788db7f246d51806954626dccc\
                          b6a60d64665ca3715c6bef75616cab476d27bba04080361200d6a58cec";

    fn secret() -> SecretBytes {
        SecretBytes::take(hex::decode(SECRET).unwrap())
    }

    #[test]
    fn upstreams_sample_opens() {
        let sealed = hex::decode(SEALED).unwrap();
        let opened = open(&secret(), &sealed).unwrap();
        opened.expose(|text| assert_eq!(text, br#"[{"key":"","value":""}]"#));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            // X25519 ignores the highest bit of a public key, so the test flips the lowest bit.
            assert_eq!(open(&secret(), &changed), Err(EnvironmentError::Tag), "byte {at}");
        }
        assert_eq!(open(&secret(), &sealed[..59]), Err(EnvironmentError::Short { have_bytes: 59 }));
        assert_eq!(open(&secret(), &[0; 60]), Err(EnvironmentError::LowOrder));
        assert_eq!(open(&SecretBytes::take(vec![]), &sealed), Err(EnvironmentError::Key { have_bytes: 0 }));
        assert_eq!(open(&SecretBytes::take(vec![1; 31]), &sealed), Err(EnvironmentError::Key { have_bytes: 31 }));
    }
}
