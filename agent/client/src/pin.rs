//! Pin of a cluster, `{cluster_id, PK_prf}`, read from app-compose.json.
//!
//! It is all that a guest trusts about the cluster.
//! Never: comes from the network.
//! Source: threshold.md §1.6. The compose file is measured byte for byte, and with it its extra member `dstack_kms`:
//!
//! ```json
//! { "manifest_version": 2, "name": "…", "dstack_kms": { "cluster_id": "<64 hex digits>", "pk_prf": "<64 hex digits>" } }
//! ```
//!
//! dstack allows unknown members at the top level. Its own pin, `key_provider_id`, names the root CA: beside `dstack_kms` it must name the
//! same cluster, and it replaces a `ca_pub` that is missing there.

use dstack_certificates::PublicKey;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::{ClusterId, Generation};
use dstack_threshold::group::{Group as _, Ristretto255};
use serde::Deserialize;

/// Largest app-compose.json that is read, bytes; dstack's own limit.
pub const COMPOSE_BYTES_MAX: usize = 50 * 1024 * 1024;
/// Name of the member that holds the pin.
pub const MEMBER: &str = "dstack_kms";

/// Cluster id and public keys of the cluster's roots, as pinned in the measured configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pin {
    /// Id of the cluster, the hash of its genesis document.
    pub cluster_id: ClusterId,
    /// Public key of root `prf`, an encoded ristretto255 element.
    pub pk_prf: [u8; 32],
    /// Generation of the root that `pk_prf` belongs to.
    pub generation: Generation,
    /// Public key of root `ca`, if pinned. A root certificate must have this key.
    pub ca_pub: Option<CaPub>,
    /// Public key of root `id`, SEC1 compressed, if pinned. It verifies signatures over app keys.
    pub id_pub: Option<[u8; 33]>,
}

/// Public key of root `ca`, in one of its two algorithms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaPub {
    /// Ed25519, 32 bytes.
    Ed25519([u8; 32]),
    /// P-256, SEC1 compressed.
    P256([u8; 33]),
}

impl CaPub {
    /// SubjectPublicKeyInfo, DER; `None` if the bytes are not a valid public key.
    #[must_use]
    pub fn spki(&self) -> Option<Vec<u8>> {
        let key = match self {
            Self::Ed25519(bytes) => PublicKey::root(CaAlgorithm::Ed25519, bytes),
            Self::P256(bytes) => PublicKey::root(CaAlgorithm::P256, bytes),
        };
        key.ok().map(|key| key.spki())
    }

    /// Reads the output of [`Self::spki`].
    #[must_use]
    pub fn of_spki(der: &[u8]) -> Option<Self> {
        let edwards = der.last_chunk().copied().map(Self::Ed25519);
        // Uncompressed: 04 ‖ x ‖ y. The compressed form has the parity of y instead of y.
        let point = der.last_chunk::<65>().map(|[_, point @ ..]| {
            let parity = 2 | (point.last().copied().unwrap_or_default() & 1);
            Self::P256(std::array::from_fn(|at| at.checked_sub(1).map_or(parity, |at| point.get(at).copied().unwrap_or_default())))
        });
        [edwards, point].into_iter().flatten().find(|key| key.spki().as_deref() == Some(der))
    }
}

/// Why there is no pin. The author of the compose file has to correct it (its hash changes) and register the new hash.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PinError {
    /// The file is larger than dstack accepts.
    #[error("compose file has {have_bytes} bytes, at most {COMPOSE_BYTES_MAX} are read")]
    TooLarge {
        /// Size of the file.
        have_bytes: usize,
    },
    /// The file is not a JSON object, or the member does not have the documented form.
    #[error("compose file: {reason}")]
    Json {
        /// Reason given by the parser.
        reason: String,
    },
    /// The file has no member `dstack_kms`.
    #[error("compose file has no member `{MEMBER}`: add {{\"cluster_id\": …, \"pk_prf\": …}} as printed by `dstack cluster init`")]
    Missing,
    /// A field does not have 64 hex digits, or 66 for a compressed point.
    #[error("{MEMBER}.{field}: expected 64 hex digits (66 for id_pub and a P-256 ca_pub), got {got:?}")]
    Hex {
        /// Name of the field.
        field: &'static str,
        /// Its text, at most 80 characters.
        got: String,
    },
    /// `pk_prf` is not a ristretto255 element.
    #[error("{MEMBER}.pk_prf is no public key of a root")]
    PublicKey,
    /// `key_provider_id` is not hex.
    #[error("key_provider_id: expected hex digits, got {got:?}")]
    KeyProviderId {
        /// Its text, at most 80 characters.
        got: String,
    },
    /// `key_provider_id` and `dstack_kms` name different key providers.
    #[error(
        "key_provider_id {got} names another key provider than {MEMBER}: expected the SubjectPublicKeyInfo of that cluster's root CA{}, \
         or no key_provider_id",
        .expected.as_ref().map(|spki| format!(" ({spki})")).unwrap_or_default()
    )]
    TwoProviders {
        /// Value of `key_provider_id`, hex.
        got: String,
        /// SubjectPublicKeyInfo of `ca_pub`, hex, if `ca_pub` is pinned.
        expected: Option<String>,
    },
}

#[derive(Deserialize)]
struct Compose {
    dstack_kms: Option<RawPin>,
}

/// dstack's own member of app-compose.json.
#[derive(Deserialize)]
struct Provider {
    #[serde(default)]
    key_provider_id: Option<String>,
}

/// Reads dstack's own pin of a key provider, member `key_provider_id` of app-compose.json: the SubjectPublicKeyInfo of a KMS's root CA, or
/// the MRENCLAVE of a local key provider. Empty if nothing is pinned.
///
/// # Errors
/// [`PinError::TooLarge`], [`PinError::Json`], [`PinError::KeyProviderId`].
pub fn key_provider_id(compose: &[u8]) -> Result<Vec<u8>, PinError> {
    let Provider { key_provider_id } = read(compose)?;
    let text = key_provider_id.unwrap_or_default();
    hex::decode(text.trim_start_matches("0x")).map_err(|_| PinError::KeyProviderId { got: text.chars().take(80).collect() })
}

fn read<T: serde::de::DeserializeOwned>(compose: &[u8]) -> Result<T, PinError> {
    if compose.len() > COMPOSE_BYTES_MAX {
        return Err(PinError::TooLarge { have_bytes: compose.len() });
    }
    serde_json::from_slice(compose).map_err(|error| PinError::Json { reason: error.to_string() })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawPin {
    cluster_id: String,
    pk_prf: String,
    #[serde(default)]
    generation: u32,
    #[serde(default)]
    ca_pub: String,
    #[serde(default)]
    id_pub: String,
    /// Only owners of files need it, but people copy the whole pin.
    #[serde(default, rename = "pk_enc")]
    _pk_enc: String,
}

impl Pin {
    /// Reads the pin from the bytes of app-compose.json. A missing `generation` is 0.
    ///
    /// # Errors
    /// [`PinError`].
    pub fn of_compose(compose: &[u8]) -> Result<Self, PinError> {
        let Compose { dstack_kms } = read(compose)?;
        let (raw, provider) = (dstack_kms.ok_or(PinError::Missing)?, key_provider_id(compose)?);
        let cluster_id = ClusterId(bytes("cluster_id", &raw.cluster_id)?);
        let pk_prf = bytes("pk_prf", &raw.pk_prf)?;
        Ristretto255::decode(&pk_prf).ok_or(PinError::PublicKey)?;
        let ca_pub = match raw.ca_pub.trim_start_matches("0x") {
            "" => None,
            text if text.len() == 64 => Some(CaPub::Ed25519(bytes("ca_pub", text)?)),
            text => Some(CaPub::P256(bytes("ca_pub", text)?)),
        };
        let ca_pub = root_of(ca_pub, &cluster_id, &provider)?;
        let id_pub = if raw.id_pub.is_empty() { None } else { Some(bytes("id_pub", &raw.id_pub)?) };
        Ok(Self { cluster_id, pk_prf, generation: Generation(raw.generation), ca_pub, id_pub })
    }
}

/// The root CA's key according to both pins. `provider` is `key_provider_id`, which may also be the cluster id.
fn root_of(ca_pub: Option<CaPub>, cluster_id: &ClusterId, provider: &[u8]) -> Result<Option<CaPub>, PinError> {
    if provider.is_empty() || provider == cluster_id.0 {
        return Ok(ca_pub);
    }
    let expected = ca_pub.and_then(|key| key.spki());
    let root = if ca_pub.is_none() || expected.as_deref() == Some(provider) { CaPub::of_spki(provider) } else { None };
    let differ = || PinError::TwoProviders { got: hex::encode(provider), expected: expected.map(hex::encode) };
    root.map(Some).ok_or_else(differ)
}

fn bytes<const N: usize>(field: &'static str, text: &str) -> Result<[u8; N], PinError> {
    let mut bytes = [0; N];
    let digits = text.strip_prefix("0x").unwrap_or(text);
    match hex::decode_to_slice(digits, &mut bytes) {
        Ok(()) => Ok(bytes),
        Err(_) => Err(PinError::Hex { field, got: text.chars().take(80).collect() }),
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Add as _;

    use proptest::prelude::*;

    use super::*;

    const PK: &str = "c803e2cc6b05fc15064549b5920659ca4a77b2cca6f04f6b357009335476ad4e";

    fn compose(member: &str) -> Vec<u8> {
        format!(r#"{{"manifest_version":2,"name":"app",{member}"runner":"docker-compose"}}"#).into_bytes()
    }

    #[test]
    fn reads_the_member_and_ignores_the_rest() {
        let member = format!(r#""dstack_kms":{{"cluster_id":"0x{}","pk_prf":"{PK}"}},"#, "1A".repeat(32));
        let pin = Pin::of_compose(&compose(&member)).unwrap();
        assert_eq!(pin.cluster_id, ClusterId([0x1a; 32]));
        assert_eq!(hex::encode(pin.pk_prf), PK);
        assert_eq!((pin.generation, pin.ca_pub, pin.id_pub), (Generation(0), None, None));
        let all = format!(
            r#"{}"ca_pub":"{}","id_pub":"{}"}},"#,
            &member[..member.len() - 2].to_owned().add(","),
            "07".repeat(32),
            "02".repeat(33)
        );
        let pin = Pin::of_compose(&compose(&all)).unwrap();
        assert_eq!((pin.ca_pub, pin.id_pub), (Some(CaPub::Ed25519([7; 32])), Some([2; 33])));
        let all = all.replace(&"07".repeat(32), &"03".repeat(33));
        assert_eq!(Pin::of_compose(&compose(&all)).unwrap().ca_pub, Some(CaPub::P256([3; 33])));
    }

    #[test]
    fn names_what_is_wrong() {
        assert_eq!(Pin::of_compose(&compose("")), Err(PinError::Missing));
        let with = |id: &str, pk: &str| Pin::of_compose(&compose(&format!(r#""dstack_kms":{{"cluster_id":"{id}","pk_prf":"{pk}"}},"#)));
        let id = "11".repeat(32);
        assert_eq!(with("11", PK), Err(PinError::Hex { field: "cluster_id", got: "11".to_owned() }));
        assert_eq!(with(&id, &PK[2..]), Err(PinError::Hex { field: "pk_prf", got: PK[2..].to_owned() }));
        assert_eq!(with(&id, &"00".repeat(32)), Err(PinError::PublicKey), "the identity");
        assert_eq!(with(&id, &"ff".repeat(32)), Err(PinError::PublicKey));
        assert!(with(&id, PK).is_ok());
        for member in [r#""dstack_kms":{},"#, r#""dstack_kms":[],"#, r#""dstack_kms":{"cluster_id":"","pk_prf":"","x":1},"#] {
            assert!(matches!(Pin::of_compose(&compose(member)), Err(PinError::Json { .. })), "{member}");
        }
        // A second member could hide another pin from a reader that takes the first.
        let twice = format!(r#""dstack_kms":{{"cluster_id":"{id}","pk_prf":"{PK}"}},"#).repeat(2);
        assert!(matches!(Pin::of_compose(&compose(&twice)), Err(PinError::Json { .. })));
        assert!(matches!(Pin::of_compose(b"services: {}"), Err(PinError::Json { .. })));
    }

    /// Root CA keys as upstream's tools name them: SubjectPublicKeyInfo of P-256 (dstack/kms-api.md §15) and Ed25519 (RFC 8410 §10.1).
    const P256_SPKI: &str = "3059301306072a8648ce3d020106082a8648ce3d0301070342000491f50522407ce29dce3ed7d31a15d80c1c42f13a23552d2b33a0ce09ee11e47b\
                             ce95936f3e7f80d195f879e28e1b144ef37ac9ab8e36a690cbf930b775897b27";
    const ED25519_SPKI: &str = "302a300506032b657003210019bf44096984cdfe8541bac167dc3b96c85086aa30b6b6cb0c5c38ad703166e1";

    #[test]
    fn dstacks_own_pin_names_the_same_cluster() {
        let id = "11".repeat(32);
        let with = |ca_pub: &str, provider: &str| {
            let pin =
                format!(r#""dstack_kms":{{"cluster_id":"{id}","pk_prf":"{PK}","ca_pub":"{ca_pub}"}},"key_provider_id":"{provider}","#);
            Pin::of_compose(&compose(&pin)).map(|pin| pin.ca_pub)
        };
        let p256 = format!("03{}", &P256_SPKI[54..118]);
        let ed25519 = &ED25519_SPKI[24..];
        for (ca_pub, spki) in [(p256.as_str(), P256_SPKI), (ed25519, ED25519_SPKI)] {
            let alone = with(ca_pub, "").unwrap();
            assert!(alone.is_some());
            assert_eq!(with(ca_pub, spki), Ok(alone), "both");
            assert_eq!(with("", spki), Ok(alone), "it stands for ca_pub");
            assert_eq!(with(ca_pub, &format!("0x{id}")), Ok(alone), "the cluster by its id");
        }
        for (ca_pub, provider) in [(p256.as_str(), ED25519_SPKI), (ed25519, P256_SPKI), (ed25519, "aa"), ("", "aa"), ("", &P256_SPKI[2..])]
        {
            assert!(matches!(with(ca_pub, provider), Err(PinError::TwoProviders { .. })), "{ca_pub} and {provider}");
        }
        assert_eq!(with("", "zz"), Err(PinError::KeyProviderId { got: "zz".to_owned() }));
        assert_eq!(key_provider_id(&compose(r#""key_provider_id":"0xaB","#)), Ok(vec![0xab]));
        assert_eq!(key_provider_id(&compose(r#""key_provider_id":null,"#)), Ok(Vec::new()));
        assert_eq!(key_provider_id(&compose("")), Ok(Vec::new()));
        assert!(matches!(key_provider_id(&compose(r#""key_provider_id":7,"#)), Err(PinError::Json { .. })));
    }

    proptest! {
        #[test]
        fn any_bytes_are_answered(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = Pin::of_compose(&bytes);
        }
    }
}
