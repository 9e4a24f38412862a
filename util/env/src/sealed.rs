//! The file `.sealed-env`: an environment under HPKE, bound to the epochs of its key.
//!
//! The suite is DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and AES-256-GCM, in base mode.
//! Source: dstack/0.6.7.md §7; RFC 9180.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dstack_secret::SecretBytes;
use hpke::aead::AesGcm256;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256 as X25519;
use hpke::{Deserializable, Kem, OpModeR, OpModeS, Serializable as _};
use serde::{Deserialize, Serialize};

use crate::error::{EnvironmentError, limit};

/// Largest file that a guest reads.
pub const FILE_BYTES_MAX: usize = 384 << 10;
const VERSION: u64 = 1;

/// dstack's two counters of key rotations. They are unrelated to the epochs of a cluster's shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Epochs {
    /// Rotations of the KMS's root keys.
    pub root: u32,
    /// Rotations of this app's keys.
    pub app: u32,
}

impl fmt::Display for Epochs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "root epoch {} and app epoch {}", self.root, self.app)
    }
}

/// A parsed file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedEnv {
    /// Epochs of the key that the file claims to be sealed to.
    pub epochs: Epochs,
    enc: [u8; 32],
    ciphertext: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope {
    version: u64,
    root_epoch: u32,
    app_epoch: u32,
    enc: String,
    ciphertext: String,
}

impl SealedEnv {
    pub fn parse(file: &[u8]) -> Result<Self, EnvironmentError> {
        /// The version is read first, since another version may have other members.
        #[derive(Deserialize)]
        struct Versioned {
            version: u64,
        }
        let Versioned { version } = serde_json::from_slice(file).map_err(malformed)?;
        if version != VERSION {
            return Err(EnvironmentError::Version { got: version });
        }
        let envelope: Envelope = serde_json::from_slice(file).map_err(malformed)?;
        let decode = |name: &str, text: &str| STANDARD.decode(text).map_err(|_| malformed(format!("{name} is not padded base64")));
        Ok(Self {
            epochs: Epochs { root: envelope.root_epoch, app: envelope.app_epoch },
            enc: decode("enc", &envelope.enc)?.try_into().map_err(|_| malformed("enc is not of 32 bytes"))?,
            ciphertext: decode("ciphertext", &envelope.ciphertext)?,
        })
    }

    /// Decrypts with the `sealed_env_key` of [`Self::epochs`].
    pub fn open(&self, secret: &SecretBytes) -> Result<SecretBytes, EnvironmentError> {
        let (key, enc) = (private_key(secret)?, Deserializable::from_bytes(&self.enc).map_err(malformed)?);
        hpke::single_shot_open::<AesGcm256, HkdfSha256, X25519>(&OpModeR::Base, &key, &enc, &info(self.epochs), &self.ciphertext, &[])
            .map(SecretBytes::take)
            .map_err(|error| if error == hpke::HpkeError::DecapError { EnvironmentError::LowOrder } else { EnvironmentError::Tag })
    }
}

/// Encrypts `text` to an app's public key of these epochs, and returns the file.
///
/// # Panics
/// If the operating system provides no randomness.
pub fn seal(public_key: &[u8; 32], epochs: Epochs, text: &SecretBytes) -> Result<Vec<u8>, EnvironmentError> {
    let sealed = Deserializable::from_bytes(public_key).and_then(|key| {
        text.expose(|text| hpke::single_shot_seal::<AesGcm256, HkdfSha256, X25519>(&OpModeS::Base, &key, &info(epochs), text, &[]))
    });
    let (enc, ciphertext) = sealed.map_err(|_| EnvironmentError::LowOrder)?;
    let (enc, ciphertext) = (STANDARD.encode(enc.to_bytes()), STANDARD.encode(ciphertext));
    let envelope = Envelope { version: VERSION, root_epoch: epochs.root, app_epoch: epochs.app, enc, ciphertext };
    let file = serde_json::to_vec(&envelope).map_err(malformed)?;
    limit("a sealed size", file.len(), FILE_BYTES_MAX)?;
    Ok(file)
}

/// The public half of a `sealed_env_key`.
pub fn public_key(secret: &SecretBytes) -> Result<[u8; 32], EnvironmentError> {
    Ok(X25519::sk_to_pk(&private_key(secret)?).to_bytes().into())
}

fn private_key(secret: &SecretBytes) -> Result<<X25519 as Kem>::PrivateKey, EnvironmentError> {
    secret.expose(Deserializable::from_bytes).map_err(|_| EnvironmentError::Key { have_bytes: secret.len() })
}

fn info(Epochs { root, app }: Epochs) -> Vec<u8> {
    format!("dstack-sealed-env-v1:{root}:{app}").into_bytes()
}

fn malformed(reason: impl ToString) -> EnvironmentError {
    EnvironmentError::Envelope { reason: reason.to_string().chars().take(200).collect() }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::variables::plaintext;

    /// The key of dstack/0.6.7.md §13.
    fn secret() -> SecretBytes {
        SecretBytes::take(hex::decode("533c86d264e22326e86440d57c5798cd642912731fd7ab7f8c2e21e66665b839").unwrap())
    }

    /// Opens the file of dstack/0.6.7.md §13 with one member replaced.
    fn open_with(member: &str, value: Value) -> Result<SecretBytes, EnvironmentError> {
        let mut file = json!({
            "version": 1, "root_epoch": 0, "app_epoch": 0, "enc": "/y7kVgHsG2cxDHeQQEWFrmlzMe7hwfjPJBlzHB//Pms=",
            "ciphertext": "lSIpCYD/shpqM2ndvz1kWRwCA5y1vnUJcwOYqXgNgvw4aSuMTkgLU/jIsYslmc2b+w=="
        });
        file[member] = value;
        SealedEnv::parse(file.to_string().as_bytes())?.open(&secret())
    }

    #[test]
    fn the_reference_vector_opens_only_unchanged() {
        assert_eq!(hex::encode(public_key(&secret()).unwrap()), "f6d084e5b82eecc233b78e2dacb32773e6288840e180dcdfb290e1433992f875");
        assert_eq!(open_with("version", json!(1)), Ok(plaintext([("A", "b")])));
        assert_eq!(open_with("version", json!(2)), Err(EnvironmentError::Version { got: 2 }));
        for (member, value) in [("root_epoch", json!(1)), ("app_epoch", json!(1)), ("ciphertext", json!(""))] {
            assert_eq!(open_with(member, value), Err(EnvironmentError::Tag), "{member}");
        }
        assert_eq!(open_with("enc", json!(STANDARD.encode([0; 32]))), Err(EnvironmentError::LowOrder));
        for (member, value) in [("enc", "AAAA"), ("ciphertext", "AA"), ("sender", "")] {
            assert!(matches!(open_with(member, json!(value)), Err(EnvironmentError::Envelope { reason }) if reason.contains(member)));
        }
        for file in ["", "[1]", r#"{"version":1,"root_epoch":0,"enc":"","ciphertext":""}"#] {
            assert!(matches!(SealedEnv::parse(file.as_bytes()), Err(EnvironmentError::Envelope { .. })), "{file}");
        }
    }

    #[test]
    fn a_sealed_file_is_fresh_and_fits_a_guest() {
        let (key, epochs, text) = (public_key(&secret()).unwrap(), Epochs { root: 12, app: 3 }, plaintext([("A", "b")]));
        assert_eq!(info(epochs), b"dstack-sealed-env-v1:12:3");
        let [one, other] = [(); 2].map(|()| SealedEnv::parse(&seal(&key, epochs, &text).unwrap()).unwrap());
        assert_ne!(one.enc, other.enc);
        assert_eq!(seal(&[0; 32], epochs, &text), Err(EnvironmentError::LowOrder));
        assert_eq!((one.epochs, one.open(&secret())), (epochs, Ok(text)));
        assert!(matches!(seal(&key, epochs, &SecretBytes::take(vec![0; 288 << 10])), Err(EnvironmentError::Limit { .. })));
    }
}
