//! Parser and validation of app-compose.json.
//!
//! The compose hash is always over the file's bytes, never over this parsed form.
//! Source: dstack/util-and-deploy.md §7; dstack/0.6.7.md §11.

use dstack_env::{AllowedEnvs, EnvironmentError};
use serde::Deserialize;
use serde::de::{Deserializer, Error as _};

use crate::files::json_object;
use dstack_env::members::{self, MemberError};

pub const MANIFEST_VERSION_MAX: u32 = 3;
pub const INIT_SCRIPTS_MAX: usize = 5;

/// An invalid app-compose.json. Its author has to correct it and register the new hash.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ComposeError {
    /// The file is not a JSON object of the documented form.
    #[error("app-compose.json: {reason}")]
    Form { reason: String },
    /// A member is out of its range.
    #[error("app-compose.json: {member} is {got}, expected {expected}")]
    Member { member: &'static str, expected: &'static str, got: String },
    /// A member would be ignored.
    #[error("app-compose.json: {0}")]
    Ignored(#[from] MemberError),
    #[error("app-compose.json: {0}")]
    AllowedEnvs(#[from] EnvironmentError),
    /// A member that this version does not have.
    #[error("app-compose.json: {member} needs manifest_version \"3\", this file has {version}")]
    Version {
        member: &'static str,
        /// The file's version.
        version: u32,
    },
}

/// Kind of key provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProviderKind {
    /// Random keys at each boot.
    None,
    Kms,
    /// An SGX enclave on the same host.
    Local,
    Tpm,
}

impl ProviderKind {
    /// As event `key-provider` names it.
    #[must_use]
    pub const fn event_name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Kms => "kms",
            Self::Local => "local-sgx",
            Self::Tpm => "tpm",
        }
    }

    /// As app-compose.json and MrConfig name it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            other => other.event_name(),
        }
    }
}

/// A file system of the data disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageFs {
    Zfs,
    Ext4,
}

impl StorageFs {
    /// As event `storage-fs` names it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Zfs => "zfs",
            Self::Ext4 => "ext4",
        }
    }
}

/// Conditions on the machine (manifest version 3).
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct Requirements {
    /// Constraint on the image's version.
    pub os_version: Option<String>,
    /// Platforms that it may run on.
    pub platforms: Option<Vec<String>>,
    /// Whether ACPI tables have to be measured.
    pub tdx_measure_acpi_tables: Option<bool>,
    /// Hash of a token that the deployer must know.
    pub launch_token_hash: Option<String>,
    /// Requirements for GPU attestation.
    pub gpu_policy: Option<serde_json::Value>,
    /// Whether a gateway routes only to healthy instances.
    #[serde(deserialize_with = "or_default")]
    pub health_check: bool,
    /// File in which the app reports its health to the guest agent.
    pub health_status_file: Option<String>,
    /// Whether the data disk is formatted at each boot.
    #[serde(deserialize_with = "or_default")]
    pub ephemeral_data_disk: bool,
    /// Whether a data disk that was left at older epochs may be re-keyed.
    #[serde(deserialize_with = "or_default")]
    pub unsafe_allow_disk_migration: bool,
    /// All other members, which must be `null`.
    #[serde(flatten)]
    unknown: serde_json::Map<String, serde_json::Value>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Compose {
    /// 1 to 3.
    pub manifest_version: u32,
    /// Display name of the app.
    pub name: String,
    pub key_provider: ProviderKind,
    /// Id of the pinned provider; empty if there is none.
    pub key_provider_id: Vec<u8>,
    /// Whether it pins a cluster by our member `dstack_kms`.
    pub pins_cluster: bool,
    /// `docker-compose`, `nerdctl-compose`, `bash` or empty.
    pub runner: String,
    /// The containers, YAML.
    pub docker_compose_file: String,
    /// Environment variables that may come from outside.
    pub allowed_envs: AllowedEnvs,
    /// Whether the app starts even if the host supplies no environment.
    pub allow_missing_env: bool,
    /// Whether all instances share one identity.
    pub no_instance_id: bool,
    /// Whether the clock must be independent of the host, and synchronized before anything is measured.
    pub secure_time: bool,
    /// File system of the data disk; the default is the machine's.
    pub storage_fs: Option<StorageFs>,
    /// Whether unused blocks of the data disk are trimmed, which shows the host which ones they are.
    pub storage_discard: bool,
    /// Swap, bytes; 0 for none.
    pub swap_bytes: u64,
    /// 1 or 2.
    pub event_log_version: u8,
    /// Scripts that are measured one by one.
    pub init_scripts: Vec<String>,
    pub requirements: Requirements,
    /// Canonical text of `requirements.gpu_policy`, `{}` without one.
    pub gpu_policy: Vec<u8>,
}

#[derive(Deserialize)]
struct Raw {
    manifest_version: ManifestVersion,
    #[serde(default, deserialize_with = "or_default")]
    name: String,
    #[serde(default, deserialize_with = "or_default")]
    runner: String,
    #[serde(default)]
    snapshotter: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    kms_enabled: bool,
    #[serde(default, deserialize_with = "or_default")]
    local_key_provider_enabled: bool,
    #[serde(default)]
    key_provider: Option<String>,
    #[serde(default)]
    dstack_kms: Option<serde::de::IgnoredAny>,
    #[serde(default)]
    docker_compose_file: Option<String>,
    #[serde(default)]
    allowed_envs: Option<Vec<String>>,
    #[serde(default, deserialize_with = "or_default")]
    allow_missing_env: bool,
    #[serde(default, deserialize_with = "or_default")]
    no_instance_id: bool,
    #[serde(default)]
    secure_time: Option<bool>,
    #[serde(default)]
    storage_fs: Option<String>,
    #[serde(default)]
    storage_discard: Option<bool>,
    #[serde(default)]
    swap_size: Option<Size>,
    #[serde(default)]
    event_log_version: Option<u8>,
    #[serde(default)]
    init_script: Option<Scripts>,
    #[serde(default)]
    requirements: Option<Requirements>,
}

/// Treats `null` as absent, since some tools write every member.
fn or_default<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

#[derive(Deserialize)]
#[serde(untagged)]
enum ManifestVersion {
    Number(u32),
    Text(String),
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Scripts {
    One(String),
    Several(Vec<String>),
}

struct Size(u64);

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Text {
            Number(u64),
            Text(String),
        }
        match Text::deserialize(deserializer)? {
            Text::Number(bytes) => Ok(Self(bytes)),
            Text::Text(text) => size_of(&text).map(Self).ok_or_else(|| D::Error::custom("a size is a number, or one with K, M, G or T")),
        }
    }
}

fn size_of(text: &str) -> Option<u64> {
    let text = text.trim().trim_end_matches(['b', 'B']).trim_end_matches('i');
    let (digits, shift) = match text.char_indices().last()? {
        (at, 'k' | 'K') => (text.get(..at)?, 10),
        (at, 'm' | 'M') => (text.get(..at)?, 20),
        (at, 'g' | 'G') => (text.get(..at)?, 30),
        (at, 't' | 'T') => (text.get(..at)?, 40),
        _ => (text, 0),
    };
    digits.trim().parse::<u64>().ok()?.checked_mul(1 << shift)
}

impl Compose {
    /// Parses and validates the file. Unlike dstack, it refuses members that it does not know.
    pub fn parse(bytes: &[u8]) -> Result<Self, ComposeError> {
        let malformed = |error: serde_json::Error| ComposeError::Form { reason: error.to_string() };
        let raw: Raw = json_object(bytes).map_err(malformed)?;
        let version = version_of(&raw.manifest_version)?;
        members::require_known(&json_object(bytes).map_err(malformed)?)?;
        let needs_3 = |member: &'static str| if version >= 3 { Ok(()) } else { Err(ComposeError::Version { member, version }) };
        let requirements = match raw.requirements {
            None => Requirements::default(),
            Some(requirements) => {
                needs_3("requirements")?;
                members::require_absent("requirements", &requirements.unknown)?;
                if requirements.health_status_file.is_some() && !requirements.health_check {
                    return Err(wrong("requirements.health_check", "true, or health_status_file would have no effect", false));
                }
                requirements
            }
        };
        let init_scripts = match raw.init_script {
            None => Vec::new(),
            Some(Scripts::One(script)) => vec![script],
            Some(Scripts::Several(scripts)) => {
                if scripts.len() > 1 {
                    needs_3("more than one init_script")?;
                }
                if scripts.len() > INIT_SCRIPTS_MAX {
                    return Err(wrong("init_script", "at most 5 scripts", scripts.len()));
                }
                scripts
            }
        };
        match raw.runner.as_str() {
            "nerdctl-compose" => needs_3("runner nerdctl-compose")?,
            "" | "docker-compose" | "bash" => {}
            other => return Err(wrong("runner", "docker-compose, nerdctl-compose or bash", other)),
        }
        match raw.snapshotter.as_deref() {
            None | Some("overlayfs" | "stargz") if raw.snapshotter.is_none() || raw.runner == "nerdctl-compose" => {}
            Some(other) => return Err(wrong("snapshotter", "overlayfs or stargz, and with runner nerdctl-compose alone", other)),
            None => {}
        }
        let allowed_envs = AllowedEnvs::parse(&raw.allowed_envs.unwrap_or_default())?;
        let by_flags = match (raw.kms_enabled, raw.local_key_provider_enabled) {
            (true, _) => ProviderKind::Kms,
            (false, true) => ProviderKind::Local,
            (false, false) => ProviderKind::None,
        };
        let key_provider = raw.key_provider.as_deref().map_or(Ok(by_flags), provider_of)?;
        let storage_fs = match raw.storage_fs.as_deref() {
            None | Some("") => None,
            Some("zfs") => Some(StorageFs::Zfs),
            Some("ext4") => Some(StorageFs::Ext4),
            Some(other) => return Err(wrong("storage_fs", "zfs or ext4", other)),
        };
        let key_provider_id = dstack_client::key_provider_id(bytes).map_err(|error| ComposeError::Form { reason: error.to_string() })?;
        let event_log_version = raw.event_log_version.unwrap_or(1);
        if !(1..=2).contains(&event_log_version) {
            return Err(wrong("event_log_version", "1 or 2", event_log_version));
        }
        let policy = requirements.gpu_policy.clone().unwrap_or_else(|| serde_json::Value::Object(serde_json::Map::default()));
        members::require_known_gpu_policy(&policy)?;
        let gpu_policy =
            serde_jcs::to_vec(&policy).map_err(|error| wrong("requirements.gpu_policy", "JSON with a canonical form", error))?;
        Ok(Self {
            manifest_version: version,
            name: raw.name,
            key_provider,
            key_provider_id,
            pins_cluster: raw.dstack_kms.is_some(),
            runner: raw.runner,
            docker_compose_file: raw.docker_compose_file.unwrap_or_default(),
            allowed_envs,
            allow_missing_env: raw.allow_missing_env,
            no_instance_id: raw.no_instance_id,
            secure_time: raw.secure_time.unwrap_or(true),
            storage_fs,
            storage_discard: raw.storage_discard.unwrap_or(true),
            swap_bytes: raw.swap_size.map_or(0, |Size(bytes)| bytes),
            event_log_version,
            init_scripts,
            requirements,
            gpu_policy,
        })
    }
}

fn provider_of(name: &str) -> Result<ProviderKind, ComposeError> {
    let expected = match name {
        "sev-snp" => "kms, local, tpm or none: this guest boots on Intel TDX alone, and derives no keys from an AMD processor",
        _ => "kms, local, tpm or none",
    };
    let kinds = [ProviderKind::Kms, ProviderKind::Local, ProviderKind::Tpm, ProviderKind::None];
    kinds.into_iter().find(|kind| kind.name() == name).ok_or_else(|| wrong("key_provider", expected, name))
}

/// Versions up to 2 are integers or canonical strings. Later ones must be strings, so that older guests refuse the file.
fn version_of(version: &ManifestVersion) -> Result<u32, ComposeError> {
    let expected = "1 or 2 as a number, or \"1\" to \"3\" as text";
    let (number, got) = match version {
        ManifestVersion::Number(number @ 1..=2) => return Ok(*number),
        ManifestVersion::Number(number) => (None, number.to_string()),
        ManifestVersion::Text(text) => (text.parse::<u32>().ok().filter(|number| number.to_string() == *text), format!("{text:?}")),
    };
    number.filter(|number| (1..=MANIFEST_VERSION_MAX).contains(number)).ok_or_else(|| wrong("manifest_version", expected, got))
}

fn wrong(member: &'static str, expected: &'static str, got: impl ToString) -> ComposeError {
    ComposeError::Member { member, expected, got: got.to_string().chars().take(200).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(json: &str) -> String {
        Compose::parse(json.as_bytes()).unwrap_err().to_string()
    }

    #[test]
    fn defaults_and_derived_members() {
        let plain = Compose::parse(br#"{"manifest_version":2,"name":"a","x-own":[1],"dstack_kms":{}}"#).unwrap();
        assert_eq!((plain.key_provider, plain.secure_time, plain.event_log_version), (ProviderKind::None, true, 1));
        assert_eq!(plain.gpu_policy, b"{}");
        let kms = Compose::parse(br#"{"manifest_version":1,"kms_enabled":true,"local_key_provider_enabled":true}"#).unwrap();
        assert_eq!(kms.key_provider, ProviderKind::Kms);
        let named = Compose::parse(br#"{"manifest_version":"2","kms_enabled":true,"key_provider":"tpm","swap_size":"2G"}"#).unwrap();
        assert_eq!((named.key_provider, named.swap_bytes), (ProviderKind::Tpm, 2 << 30));
        let nulls = [
            "name",
            "runner",
            "snapshotter",
            "kms_enabled",
            "key_provider",
            "key_provider_id",
            "allowed_envs",
            "allow_missing_env",
            "no_instance_id",
            "secure_time",
        ];
        let nulls: String = nulls.iter().map(|name| format!(r#","{name}":null"#)).collect();
        let nulls = Compose::parse(format!(r#"{{"manifest_version":2{nulls}}}"#).as_bytes()).unwrap();
        assert_eq!(nulls, Compose::parse(br#"{"manifest_version":2}"#).unwrap(), "null is as good as missing");
        let health = br#"{"manifest_version":"3","name":"a","requirements":{"health_check":true,"health_status_file":"/run/h"}}"#;
        assert!(Compose::parse(health).is_ok());
        let third = br#"{"manifest_version":"3","init_script":["a","b"],"requirements":{"gpu_policy":{"attest_gpu":false,"allow_debug":true},"health_check":true}}"#;
        let third = Compose::parse(third).unwrap();
        assert_eq!((third.init_scripts.len(), third.gpu_policy.as_slice()), (2, &br#"{"allow_debug":true,"attest_gpu":false}"#[..]));
    }

    #[test]
    fn members_that_would_be_ignored_are_refused_by_name() {
        for (members, name) in [
            (r#""secure_tmie":false"#, "secure_tmie"),
            (r#""key_provider":"sev-snp""#, "key_provider is sev-snp"),
            (r#""features":["kms"]"#, "features"),
            (r#""features":["later"],"kms_enabled":true"#, "features"),
            (r#""requirements":{"later":false}"#, "requirements.later"),
            (r#""requirements":{"health_status_file":"/h"}"#, "health_status_file"),
            (r#""verity_volumes":[{}]"#, "verity_volumes"),
            (r#""port_policy":{"restricted":true}"#, "port_policy.restricted"),
            (r#""port_policy":{"ports":[{"port":1,"tls":true}]}"#, "port_policy.ports.tls"),
            (r#""requirements":{"gpu_policy":{"rego":"package p"}}"#, "gpu_policy.rego"),
            (r#""requirements":{"gpu_policy":{"attest_gpus":true}}"#, "gpu_policy.attest_gpus"),
            (r#""requirements":{"gpu_policy":{"attest_gpu":"true"}}"#, "gpu_policy"),
        ] {
            assert!(refused(&format!(r#"{{"manifest_version":"3",{members}}}"#)).contains(name), "{members}");
        }
    }

    #[test]
    fn members_of_hosted_platforms_and_of_0_6_7_are_known() {
        let hosted = br#"{"manifest_version":2,"features":["kms","tproxy-net"],"kms_enabled":true,"tproxy_enabled":true,"salt":"5a",
            "docker_config":{},"init_script":[],"storage_fs":"","later":null,"verity_volumes":[],"port_policy":{"ports":[]}}"#;
        let hosted = Compose::parse(hosted).unwrap();
        assert!(hosted.storage_discard && !hosted.requirements.ephemeral_data_disk);
        let new = br#"{"manifest_version":"3","storage_discard":false,
            "requirements":{"ephemeral_data_disk":true,"unsafe_allow_disk_migration":true,"health_check":null,"later":null}}"#;
        let new = Compose::parse(new).unwrap();
        assert!(!new.storage_discard && new.requirements.ephemeral_data_disk && new.requirements.unsafe_allow_disk_migration);
    }

    #[test]
    fn rules_between_members() {
        assert!(refused(r#"{"manifest_version":3}"#).contains("manifest_version is 3"));
        assert!(refused(r#"{"manifest_version":"03"}"#).contains("manifest_version"));
        assert!(refused(r#"{"manifest_version":"4"}"#).contains("\"4\""));
        assert!(refused(r#"{"manifest_version":2,"requirements":{}}"#).contains("needs manifest_version \"3\""));
        assert!(refused(r#"{"manifest_version":"3","requirements":{"unknown":1}}"#).contains("unknown"));
        assert!(refused(r#"{"manifest_version":2,"runner":"nerdctl-compose"}"#).contains("nerdctl-compose"));
        assert!(refused(r#"{"manifest_version":"3","init_script":["","","","","",""]}"#).contains("at most 5"));
        assert!(refused(r#"{"manifest_version":2,"snapshotter":"stargz"}"#).contains("snapshotter"));
        assert!(refused(r#"{"manifest_version":2,"key_provider":"sgx"}"#).contains("sgx"));
        assert!(refused(r#"{"manifest_version":2,"key_provider":"kms","key_provider":"none"}"#).contains("duplicate"));
        assert!(refused(r#"{"manifest_version":2,"allowed_envs":["A","PORT: int(1..65535)"]}"#).contains("invalid rule for PORT"));
        assert!(refused(r#"{"manifest_version":2,"allowed_envs":["PORT","PORT : int?"]}"#).contains("\"PORT \""));
        assert!(refused(r#"{"name":"a"}"#).contains("manifest_version"));
        assert!(refused("[2]").contains("object"));
        let deep = "[".repeat(1_000_000);
        assert!(refused(&format!(r#"{{"manifest_version":2,"unknown":{deep}"#)).contains("EOF"), "and no stack is used up");
        assert!(refused(&format!(r#"{{"manifest_version":"3","requirements":{{"gpu_policy":{deep}"#)).contains("recursion"));
    }
}
