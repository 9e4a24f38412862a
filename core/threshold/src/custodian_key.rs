//! Private keys of a custodian, derived from one seed.
//!
//! Key files live for years, so this derivation must never change. Source: threshold.md §7.

use dstack_protocol::custodians::Custodian;
use dstack_secret::Secret;
use hkdf::Hkdf;
use sha2::Sha512;

use crate::dkg::EncryptionKey;
use crate::node_key::NodeKey;

#[derive(Debug)]
pub struct CustodianKey {
    /// `dk_c`, which opens the custodian's sub-shares of every package.
    pub encryption: EncryptionKey,
    pub signing: NodeKey,
}

impl CustodianKey {
    #[must_use]
    pub fn new(seed: &Secret<32>) -> Self {
        Self { encryption: EncryptionKey::new(derive(seed, b"encryption")), signing: NodeKey::new(derive(seed, b"signing")) }
    }

    #[must_use]
    pub fn public(&self) -> Custodian {
        Custodian { ek: self.encryption.public(), sign_key: self.signing.public() }
    }
}

fn derive<const N: usize>(seed: &Secret<32>, purpose: &[u8]) -> Secret<N> {
    let hkdf = seed.expose(|seed| Hkdf::<Sha512>::new(Some(b"DKMS-V1-CUSTODIAN"), seed));
    Secret::from_fn(|out| hkdf.expand(purpose, out).expect("a key is within the limit of HKDF"))
}
