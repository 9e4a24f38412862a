//! The key provider that the measured compose file pins.
//!
//! If a guest accepted keys from any provider, its host could read and write its disk. Every key source therefore checks a [`Pinned`]
//! before the keys are used.
//!
//! Never: depends on input from the host. It reads only the measured file, and arguments that are part of the measured image.
//! Source: dstack/util-and-deploy.md §3 step 7, §7 (`key_provider_id`).

use dstack_client::{Pin, PinError, key_provider_id};
use serde::Deserialize;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pinned {
    /// The provider with this id: the SubjectPublicKeyInfo of a KMS's root CA, the MRENCLAVE of a local provider, or empty for others.
    Id(Vec<u8>),
    /// Any provider: the measured file or image explicitly lets the host choose.
    Any,
}

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PinnedError {
    /// No KMS is pinned. Whoever wrote the document is at fault.
    #[error(
        "app-compose.json pins no KMS (neither dstack_kms nor key_provider_id), so the host could name its own and read the app's disk: make \
         the file with `dstack app measure --pin`; or write \"allow_unpinned_kms\": true into it, or have the image say \
         --insecure-unpinned-kms, if the host is trusted"
    )]
    Unpinned,
    /// Another key provider answered. Refuse.
    #[error("the keys come from provider {got}, app-compose.json pins key_provider_id {pinned}: another KMS or provider answered")]
    Other { got: String, pinned: String },
    /// The document's pins cannot be read, or contradict each other.
    #[error(transparent)]
    Document(#[from] PinError),
}

/// The member of the compose file that allows an unpinned KMS.
#[derive(Deserialize)]
struct Consent {
    allow_unpinned_kms: Option<bool>,
}

impl Pinned {
    /// The KMS that the compose file pins for legacy mode. `accepts_any` is whether the measured image allows a file without a pin.
    pub fn kms_of(document: &[u8], accepts_any: bool) -> Result<Self, PinnedError> {
        let root = match Pin::of_compose(document) {
            Ok(pin) => pin.ca_pub.and_then(|key| key.spki()),
            Err(PinError::Missing) => Some(key_provider_id(document)?).filter(|id| !id.is_empty()),
            Err(error) => return Err(error.into()),
        };
        let consents = || {
            let read = serde_json::from_slice(document).map(|Consent { allow_unpinned_kms }| allow_unpinned_kms == Some(true));
            read.map_err(|error| PinError::Json { reason: error.to_string() })
        };
        match root {
            Some(id) => Ok(Self::Id(id)),
            None if accepts_any || consents()? => Ok(Self::Any),
            None => Err(PinnedError::Unpinned),
        }
    }

    /// Refuses any provider but the pinned one.
    pub fn require(&self, got: &[u8]) -> Result<(), PinnedError> {
        match self {
            Self::Id(pinned) if pinned != got => {
                let shown = |bytes: &[u8]| if bytes.is_empty() { "without an id".to_owned() } else { hex::encode(bytes) };
                Err(PinnedError::Other { got: shown(got), pinned: shown(pinned) })
            }
            Self::Id(_) | Self::Any => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRF: &str = "c803e2cc6b05fc15064549b5920659ca4a77b2cca6f04f6b357009335476ad4e";
    const ED25519: &str = "19bf44096984cdfe8541bac167dc3b96c85086aa30b6b6cb0c5c38ad703166e1";

    #[test]
    fn a_pin_is_exact() {
        assert_eq!(Pinned::Any.require(b"any"), Ok(()));
        assert_eq!(Pinned::Id(b"one".to_vec()).require(b"one"), Ok(()));
        for got in [&b"on"[..], b"one ", b""] {
            assert!(matches!(Pinned::Id(b"one".to_vec()).require(got), Err(PinnedError::Other { .. })));
        }
        assert!(Pinned::Id(b"one".to_vec()).require(b"").unwrap_err().to_string().contains("without an id"));
    }

    #[test]
    fn a_document_without_a_pin_needs_a_measured_consent() {
        let of = |document: &str| Pinned::kms_of(document.as_bytes(), false);
        for unpinned in [
            "{}",
            r#"{"key_provider_id":""}"#,
            r#"{"key_provider_id":null,"allow_unpinned_kms":false}"#,
            // A cluster pin without `ca_pub` does not identify a KMS in legacy mode.
            &format!(r#"{{"dstack_kms":{{"cluster_id":"{}","pk_prf":"{PRF}"}}}}"#, "11".repeat(32)),
        ] {
            assert_eq!(of(unpinned), Err(PinnedError::Unpinned), "{unpinned}");
            assert_eq!(Pinned::kms_of(unpinned.as_bytes(), true), Ok(Pinned::Any));
        }
        assert_eq!(of(r#"{"allow_unpinned_kms":true}"#), Ok(Pinned::Any));
        // Allowing an unpinned KMS does not override a pin.
        let both = r#"{"key_provider_id":"0xAA","allow_unpinned_kms":true}"#;
        assert_eq!(Pinned::kms_of(both.as_bytes(), true), Ok(Pinned::Id(vec![0xaa])));
        for bad in ["[", r#"{"key_provider_id":"xy"}"#, r#"{"allow_unpinned_kms":"yes"}"#, r#"{"dstack_kms":{}}"#] {
            assert!(matches!(of(bad), Err(PinnedError::Document(_))), "{bad}");
        }
    }

    #[test]
    fn the_clusters_own_pin_speaks_for_dstacks_protocol_too() {
        let document = format!(r#"{{"dstack_kms":{{"cluster_id":"{}","pk_prf":"{PRF}","ca_pub":"{ED25519}"}}}}"#, "11".repeat(32));
        let spki = hex::decode(format!("302a300506032b6570032100{ED25519}")).unwrap();
        assert_eq!(Pinned::kms_of(document.as_bytes(), true), Ok(Pinned::Id(spki)));
    }

    #[test]
    fn null_counts_as_absent() {
        assert!(matches!(Pinned::kms_of(br#"{"allow_unpinned_kms":null}"#, false), Err(PinnedError::Unpinned)));
    }
}
