//! The `key-provider` event: the measured source of a guest's boot keys.
//!
//! Never: decides which provider is trusted (see `dstack-policy`).
//!
//! Source: dstack/attestation.md §4; section 7 for SEV-SNP, where the launch document names it.

use serde::Deserialize;

/// Longest text of an unknown provider that is kept for messages, characters.
const SHOWN_CHARACTERS_MAX: usize = 80;

/// Source of the keys that a guest booted with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyProvider {
    /// The evidence names none: a guest measures it once it has keys.
    Unnamed,
    /// The guest itself, from a seed that it draws at each boot.
    Guest,
    /// A KMS by its id: the SubjectPublicKeyInfo of its root CA, or the id of a cluster. Empty where a launch document leaves it out.
    Kms(Vec<u8>),
    /// Another one: a TPM, an SGX enclave beside the machine, the sealing key of the processor, or a text of another form.
    Other(String),
}

#[derive(Deserialize)]
struct Named {
    name: String,
    #[serde(default)]
    id: String,
}

impl KeyProvider {
    /// Reads the payload of event `key-provider`: `{"name":"kms","id":"<hex>"}`.
    #[must_use]
    pub fn read(payload: &[u8]) -> Self {
        if payload.is_empty() {
            return Self::Unnamed;
        }
        let named = serde_json::from_slice::<Named>(payload).ok().and_then(|named| Some((named.name, hex::decode(named.id).ok()?)));
        match named {
            Some((name, id)) if name == "kms" => Self::Kms(id),
            Some((name, id)) if name == "none" && id.is_empty() => Self::Guest,
            _ => Self::Other(String::from_utf8_lossy(payload).escape_debug().take(SHOWN_CHARACTERS_MAX).collect()),
        }
    }
}

impl std::fmt::Display for KeyProvider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unnamed => f.write_str("no key provider"),
            Self::Guest => f.write_str("keys of the guest's own"),
            Self::Kms(id) if id.is_empty() => f.write_str("a KMS without an id"),
            Self::Kms(id) => write!(f, "KMS {}", hex::encode(id)),
            Self::Other(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_documented_form_is_recognized() {
        for (payload, expected) in [
            ("", KeyProvider::Unnamed),
            (r#"{"name":"none","id":""}"#, KeyProvider::Guest),
            (r#"{"name":"kms","id":"aB01"}"#, KeyProvider::Kms(vec![0xab, 1])),
            (r#"{"name":"kms","id":""}"#, KeyProvider::Kms(vec![])),
            (r#"{"id":"ab","name":"kms","more":1}"#, KeyProvider::Kms(vec![0xab])),
        ] {
            assert_eq!(KeyProvider::read(payload.as_bytes()), expected, "{payload}");
        }
        for payload in [
            r#"{"name":"sev-snp","id":""}"#,
            r#"{"name":"tpm","id":""}"#,
            r#"{"name":"local-sgx","id":"ab"}"#,
            r#"{"name":"none","id":"ab"}"#,
            r#"{"name":"kms","id":"xy"}"#,
            r#"{"name":"kms","name":"none","id":""}"#,
            r#"{"name":"KMS","id":"ab"}"#,
            "kms",
            "\u{1b}[2J",
        ] {
            let KeyProvider::Other(shown) = KeyProvider::read(payload.as_bytes()) else { panic!("{payload}") };
            assert!(!shown.contains('\u{1b}') && shown.len() <= SHOWN_CHARACTERS_MAX);
        }
    }
}
