//! Key providers, one per module.
//!
//! Only the provider that the measured compose file names is used.
//! Source: dstack/util-and-deploy.md §4.

pub mod kms;
pub mod local;
pub mod seed;
#[cfg(feature = "tpm")]
pub mod tpm;

use crate::app_keys::AppKeys;
use crate::setup::compose::ProviderKind;

/// Keys and their provider.
#[derive(Debug)]
pub struct Provided {
    pub keys: AppKeys,
    pub kind: ProviderKind,
    /// The provider's id, which event `key-provider` carries in hex; may be empty.
    pub id: Vec<u8>,
    /// The hash of this machine's image, as a KMS reported it.
    pub os_image_hash: Option<Vec<u8>>,
}

impl Provided {
    /// Payload of event `key-provider`.
    #[must_use]
    pub fn event_payload(&self) -> String {
        event_payload(self.kind, &self.id)
    }
}

/// `{"name":"…","id":"…"}`.
#[must_use]
pub fn event_payload(kind: ProviderKind, id: &[u8]) -> String {
    format!("{{\"name\":\"{}\",\"id\":\"{}\"}}", kind.event_name(), hex::encode(id))
}

/// Extracts the id from the output of [`event_payload`].
#[must_use]
pub fn id_of_event(payload: &[u8]) -> Option<Vec<u8>> {
    let payload: serde_json::Value = serde_json::from_slice(payload).ok()?;
    hex::decode(payload.get("id")?.as_str()?).ok()
}

#[non_exhaustive]
#[derive(Debug, thiserror::Error)]
pub enum ProviderError {
    #[error("{0}")]
    Seed(#[from] seed::SeedError),
    #[error("{0}")]
    Local(#[from] local::LocalError),
    #[error("{0:#}")]
    Kms(#[from] kms::KmsError),
    #[cfg(feature = "tpm")]
    #[error("{0}")]
    Tpm(#[from] tpm::TpmSeedError),
    /// This build has no TPM.
    #[cfg(not(feature = "tpm"))]
    #[error("key provider tpm needs a build with feature `tpm`; this one has it not")]
    NoTpm,
    #[error("the system gives no randomness")]
    Randomness,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_event_is_the_references_text() {
        assert_eq!(event_payload(ProviderKind::Local, &[0xab]), r#"{"name":"local-sgx","id":"ab"}"#);
        assert_eq!(event_payload(ProviderKind::None, &[]), r#"{"name":"none","id":""}"#);
        assert_eq!(id_of_event(event_payload(ProviderKind::Kms, &[1, 2]).as_bytes()), Some(vec![1, 2]));
        assert_eq!(id_of_event(b"{"), None);
    }
}
