//! The app's keys in locked memory.
//!
//! Never: exposes a key, except to the modules that derive and sign.

use std::fmt;
use std::sync::OnceLock;

use dstack_client::ReleasedKeys;
use dstack_protocol::release::KeyClass;
use dstack_secret::{Locked, Secret};

/// Counters of key rotations: of the KMS's roots, and of this app's keys. Both are 0 for a provider that does not rotate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Epochs {
    pub root: u32,
    pub app: u32,
}

impl fmt::Display for Epochs {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "root epoch {} and app epoch {}", self.root, self.app)
    }
}

/// The app's keys, in locked memory for as long as the agent runs.
#[derive(Debug, Default)]
pub struct AppKeys {
    pub epochs: Epochs,
    /// Key of the instance's disk.
    pub disk: Option<Locked<32>>,
    /// X25519 key of the encrypted environment.
    pub env: Option<Locked<32>>,
    /// secp256k1 app key, from which `GetKey` derives.
    pub k256: Option<Locked<32>>,
    /// P-256 key of the app CA.
    pub p256: Option<Locked<32>>,
    /// Signature of the cluster's identity over the public half of `k256`, 65 bytes; not set until it is known. Public.
    pub k256_signature: OnceLock<Vec<u8>>,
}

impl AppKeys {
    /// Moves released keys into locked memory.
    #[must_use]
    pub fn of(released: ReleasedKeys) -> Self {
        let mut keys = Self { epochs: Epochs { root: released.generation.0, app: 0 }, ..Self::default() };
        for key in released.keys {
            let place = match key.class() {
                KeyClass::Disk => &mut keys.disk,
                KeyClass::Env => &mut keys.env,
                KeyClass::K256 => &mut keys.k256,
                KeyClass::P256 => &mut keys.p256,
                // Not fetched at start: applications name their paths later.
                KeyClass::Custom | KeyClass::File => continue,
            };
            *place = Some(locked(key.into_bytes()));
        }
        keys
    }

    /// The identity's signature, or nothing.
    #[must_use]
    pub fn identity_signature(&self) -> Vec<u8> {
        self.k256_signature.get().cloned().unwrap_or_default()
    }

    /// Names of the keys held.
    #[must_use]
    pub fn names(&self) -> Vec<&'static str> {
        let held = [(KeyClass::Disk, &self.disk), (KeyClass::Env, &self.env), (KeyClass::K256, &self.k256), (KeyClass::P256, &self.p256)];
        held.iter().filter(|(_, key)| key.is_some()).map(|(class, _)| class.name()).collect()
    }
}

/// Moves a key into locked memory, and logs if the protection is weaker than intended.
pub(crate) fn locked(key: Secret<32>) -> Locked<32> {
    let locked = Locked::new(key);
    for warning in locked.warnings() {
        tracing::warn!(reason = %warning, "a key is less protected than it could be");
    }
    locked
}
