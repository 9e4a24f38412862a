//! Secret bytes whose length is known at run time only ([`SecretBytes`]), in one allocation that never grows.

use std::fmt;

use subtle::{Choice, ConstantTimeEq};
use zeroize::{Zeroize, ZeroizeOnDrop};

/// Secret bytes of a length that is fixed at creation. Guarantees are those of [`Secret`](crate::Secret); the length is not secret.
pub struct SecretBytes {
    bytes: Vec<u8>,
}

impl SecretBytes {
    /// Creates a secret of `len` bytes, which `fill` writes in place. The buffer starts as zeros.
    pub fn from_fn(len: usize, fill: impl FnOnce(&mut [u8])) -> Self {
        let mut secret = Self { bytes: vec![0; len] };
        fill(&mut secret.bytes);
        secret
    }

    /// As [`SecretBytes::from_fn`] for a source that can fail.
    ///
    /// # Errors
    /// The error of `fill`; a partly written buffer is wiped.
    pub fn try_from_fn<E>(len: usize, fill: impl FnOnce(&mut [u8]) -> Result<(), E>) -> Result<Self, E> {
        let mut secret = Self { bytes: vec![0; len] };
        fill(&mut secret.bytes)?;
        Ok(secret)
    }

    /// Takes over a vector without copying it; its whole capacity is wiped on drop. Copies that earlier reallocations of the vector left
    /// behind are the caller's to avoid.
    pub fn take(bytes: Vec<u8>) -> Self {
        Self { bytes }
    }

    /// Lends the bytes to `use_it`; there is no other way to read them. The closure must wipe the copies that it makes.
    pub fn expose<T>(&self, use_it: impl FnOnce(&[u8]) -> T) -> T {
        use_it(&self.bytes)
    }

    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }
}

impl Drop for SecretBytes {
    fn drop(&mut self) {
        self.bytes.zeroize();
    }
}

impl ZeroizeOnDrop for SecretBytes {}

impl ConstantTimeEq for SecretBytes {
    /// Takes constant time for equal lengths. Lengths are public: secrets of different lengths compare as unequal at once.
    fn ct_eq(&self, other: &Self) -> Choice {
        self.bytes.as_slice().ct_eq(other.bytes.as_slice())
    }
}

impl PartialEq for SecretBytes {
    /// Compares in constant time.
    fn eq(&self, other: &Self) -> bool {
        self.ct_eq(other).into()
    }
}

impl Eq for SecretBytes {}

impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretBytes({} bytes, redacted)", self.bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_what_was_filled_in() {
        let secret = SecretBytes::from_fn(3, |b| b.copy_from_slice(b"abc"));
        assert_eq!(secret.len(), 3);
        assert!(!secret.is_empty());
        assert!(secret.expose(|b| b == b"abc"));
        assert_eq!(secret, SecretBytes::take(b"abc".to_vec()));
        assert_ne!(secret, SecretBytes::take(b"abd".to_vec()));
        assert_ne!(secret, SecretBytes::take(b"ab".to_vec()));
    }

    #[test]
    fn debug_shows_no_byte() {
        assert_eq!(format!("{:?}", SecretBytes::take(b"abc".to_vec())), "SecretBytes(3 bytes, redacted)");
    }
}
