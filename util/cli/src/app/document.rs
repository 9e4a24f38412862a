//! app-compose.json, the measured document of an app.
//!
//! Owns: writing it by dstack's convention (sorted keys, compact, unescaped UTF-8).

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use dstack_certificates::PublicKey;
use dstack_deploy::DeployError;
use dstack_deploy::compose::Compose;
use dstack_protocol::genesis::CaAlgorithm;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::failure::Failure;
use crate::{args, env_file, files, gpu_policy};

#[derive(Args)]
pub(crate) struct Options {
    /// Pin file from `cluster init`. It becomes the measured member `dstack_kms`, with the public keys of roots `ca` and `id`, and the
    /// default of `key_provider_id`.
    #[arg(long)]
    pub(crate) pin: Option<PathBuf>,
    /// Accept keys from any KMS that the guest's host names. The host can then read and write the app's disk.
    #[arg(long, conflicts_with_all = ["pin", "key_provider_id"])]
    pub(super) unpinned: bool,
    /// Name of the app [default: the name of the folder or file]
    #[arg(long)]
    name: Option<String>,
    /// Where the app's disk key comes from.
    #[arg(long, value_enum, default_value = "kms")]
    key_provider: KeyProvider,
    /// Hex id that the key provider must have.
    #[arg(long, default_value = "")]
    key_provider_id: String,
    /// Environment variables that may be set after measuring; repeat or separate by commas. An entry with a rule for the value,
    /// such as 'PORT: int(1..=65535)' or 'MODE: /dev|prod/?', needs a flag of its own.
    #[arg(long = "allowed-env")]
    allowed_envs: Vec<String>,
    /// Start the app even if the host supplies no environment file.
    #[arg(long, requires = "allowed_envs")]
    env_optional: bool,
    /// Serve the app's logs to anyone.
    #[arg(long)]
    public_logs: bool,
    /// Serve system information to anyone.
    #[arg(long)]
    public_sysinfo: bool,
    /// Reach the app through a gateway.
    #[arg(long)]
    gateway: bool,
    /// Give all instances one identity: no instance id, and so no per-instance disk key.
    #[arg(long)]
    no_instance_id: bool,
    /// Stop the boot, before any key is requested, unless it attests at least this many GPUs.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..), conflicts_with = "gpu_policy")]
    pub(super) gpus: Option<u8>,
    /// JSON file with a GPU policy of your own, in dstack's form.
    #[arg(long)]
    pub(super) gpu_policy: Option<PathBuf>,
}

#[derive(Clone, Copy, ValueEnum, PartialEq, Eq)]
enum KeyProvider {
    None,
    Kms,
    Local,
    Tpm,
    SevSnp,
}

impl KeyProvider {
    fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Kms => "kms",
            Self::Local => "local",
            Self::Tpm => "tpm",
            Self::SevSnp => "sev-snp",
        }
    }
}

pub(crate) const FILE_BYTES_MAX: usize = 4 * 1024 * 1024;

pub(super) fn not_a_compose(path: &Path, why: &str) -> Failure {
    Failure::wrong(format!("{}: {why}", path.display()), "give a docker-compose YAML file or an app-compose.json")
}

/// Refuses a document that pins no key provider, unless that is explicitly allowed.
pub(super) fn require_pinned(document: &Value, unpinned: bool) -> Result<(), Failure> {
    let is = |name: &str| document.get(name).and_then(Value::as_bool) == Some(true);
    let provider = match document.get("key_provider").and_then(Value::as_str) {
        Some(provider) => provider,
        None if is("kms_enabled") => "kms",
        None if is("local_key_provider_enabled") => "local",
        None => "none",
    };
    let has_id = document.get("key_provider_id").and_then(Value::as_str).is_some_and(|id| !id.is_empty());
    let what =
        "the document names no KMS that its keys have to come from: the guest's host may give them itself, and read and write the disk";
    match provider {
        "kms" if !(has_id || unpinned || is(ALLOW_UNPINNED) || document.get(PIN_MEMBER).is_some_and(Value::is_object)) => {
            Err(Failure::wrong(what, "pin the cluster with --pin pin.json, which `dstack cluster init` wrote; or say --unpinned"))
        }
        "local" if !has_id => {
            let what = "the document names no key provider beside the machine: any SGX enclave may give the keys";
            Err(Failure::wrong(what, "give the MRENCLAVE of the one that you trust with --key-provider-id"))
        }
        _ => Ok(()),
    }
}

/// Builds app-compose.json from a docker-compose file.
pub(crate) fn compose(options: &Options, file: &Path, yaml: &[u8]) -> Result<Vec<u8>, Failure> {
    let wrong = |why: &str| not_a_compose(file, why);
    let text = std::str::from_utf8(yaml).map_err(|_| wrong("not UTF-8"))?;
    Compose::parse(text).map_err(|error| match error {
        DeployError::Compose { why, .. } => wrong(&why),
        other => other.into(),
    })?;
    let name = options.name.clone().or_else(|| default_name(file));
    let name = name.ok_or_else(|| Failure::usage("the app has no name", "give --name"))?;
    if !options.key_provider_id.is_empty() {
        args::hex_bytes(&options.key_provider_id).map_err(|why| Failure::usage(format!("--key-provider-id: {why}"), "give hex digits"))?;
    }
    // A comma in a rule, as in `/x{1,8}/`, separates nothing.
    let allowed_envs: Vec<&str> =
        options.allowed_envs.iter().flat_map(|flag| flag.split(move |c| c == ',' && !flag.contains(':'))).collect();
    let mut members = json!({
        "manifest_version": 2,
        "name": name,
        "runner": "docker-compose",
        "docker_compose_file": text,
        "kms_enabled": options.key_provider == KeyProvider::Kms,
        "local_key_provider_enabled": options.key_provider == KeyProvider::Local,
        "key_provider": options.key_provider.name(),
        "key_provider_id": options.key_provider_id,
        "gateway_enabled": options.gateway,
        "public_logs": options.public_logs,
        "public_sysinfo": options.public_sysinfo,
        "allowed_envs": allowed_envs,
        "no_instance_id": options.no_instance_id,
        "secure_time": true,
    });
    let mut insert = |name: &str, value: Value| members.as_object_mut().and_then(|members| members.insert(name.to_owned(), value));
    if let Some(path) = &options.pin {
        let pin = Pin::load(path)?;
        if options.key_provider == KeyProvider::Kms && options.key_provider_id.is_empty() {
            insert("key_provider_id", pin.provider_id(path)?.into());
        }
        insert(PIN_MEMBER, pin.measured());
    }
    let gpu_policy = match &options.gpu_policy {
        Some(path) => {
            let wrong = |error| Failure::wrong(format!("{}: {error}", path.display()), "give the GPU policy as a JSON object");
            Some(serde_json::from_slice(&files::read(path, FILE_BYTES_MAX)?).map_err(wrong)?)
        }
        None => options.gpus.map(gpu_policy::requiring),
    };
    if let Some(policy) = gpu_policy {
        insert("manifest_version", "3".into());
        insert("requirements", json!({"gpu_policy": policy}));
    }
    // `dstack-util setup` refuses both cases unless a measured member allows them.
    for (allowed, name) in [(options.unpinned, ALLOW_UNPINNED), (options.env_optional, "allow_missing_env")] {
        if allowed {
            insert(name, true.into());
        }
    }
    env_file::allowed_envs(&members)?;
    require_pinned(&members, options.unpinned)?;
    Ok(sorted(members).to_string().into_bytes())
}

/// Adds members to a document that [`compose`] has made.
pub(crate) fn with_members(mut document: Value, members: impl IntoIterator<Item = (&'static str, Value)>) -> Vec<u8> {
    if let Some(object) = document.as_object_mut() {
        object.extend(members.into_iter().map(|(name, value)| (name.to_owned(), value)));
    }
    sorted(document).to_string().into_bytes()
}

/// The folder's name, as in docker compose, or else the file's name.
fn default_name(file: &Path) -> Option<String> {
    let folder = file.canonicalize().ok()?.parent()?.file_name()?.to_str().map(str::to_owned);
    folder.or_else(|| file.file_stem()?.to_str().map(str::to_owned))
}

/// The measured member that pins a cluster.
const PIN_MEMBER: &str = "dstack_kms";
/// The measured member that allows `dstack-util setup` to use an unpinned KMS.
const ALLOW_UNPINNED: &str = "allow_unpinned_kms";

/// A pin as `cluster init` prints it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Pin {
    cluster_id: String,
    pk_prf: String,
    generation: u32,
    /// Public key of root `ca`, against which a guest checks the root certificate.
    #[serde(default)]
    ca_pub: Option<String>,
    /// Public key of root `id`, which signs app keys.
    #[serde(default)]
    id_pub: Option<String>,
    /// Public key of root `enc`. It is not measured, because a guest finds it in the signed label of each file.
    #[serde(default, rename = "pk_enc")]
    _pk_enc: Option<String>,
}

impl Pin {
    fn load(path: &Path) -> Result<Self, Failure> {
        let bad = |why: String| Failure::wrong(format!("{}: {why}", path.display()), "use the pin that `dstack cluster init` wrote");
        let pin: Self = serde_json::from_slice(&files::read(path, 4096)?).map_err(|error| bad(error.to_string()))?;
        for value in [&pin.cluster_id, &pin.pk_prf] {
            args::hash(value).map_err(&bad)?;
        }
        for (name, key, lengths) in [("ca_pub", &pin.ca_pub, [64, 66].as_slice()), ("id_pub", &pin.id_pub, &[66])] {
            if key.as_ref().is_some_and(|key| !lengths.contains(&key.len()) || hex::decode(key).is_err()) {
                return Err(bad(format!("{name} is no public key")));
            }
        }
        if pin.generation != 0 {
            return Err(bad(format!("generation {} is not one that this build pins", pin.generation)));
        }
        Ok(pin)
    }

    /// dstack's id of a KMS: the SubjectPublicKeyInfo of its root CA, in hex. Empty if the pin lacks that key.
    fn provider_id(&self, path: &Path) -> Result<String, Failure> {
        let Some(key) = &self.ca_pub else { return Ok(String::new()) };
        let algorithm = if key.len() == 64 { CaAlgorithm::Ed25519 } else { CaAlgorithm::P256 };
        let key = hex::decode(key).ok().and_then(|key| PublicKey::root(algorithm, &key).ok());
        let wrong =
            || Failure::wrong(format!("{}: ca_pub is no public key", path.display()), "use the pin that `dstack cluster init` wrote");
        key.map(|key| hex::encode(key.spki())).ok_or_else(wrong)
    }

    /// The value of `dstack_kms`, in lower case so that a pin has only one hash.
    fn measured(&self) -> Value {
        let members = [
            ("cluster_id", Some(&self.cluster_id)),
            ("pk_prf", Some(&self.pk_prf)),
            ("ca_pub", self.ca_pub.as_ref()),
            ("id_pub", self.id_pub.as_ref()),
        ];
        let named = members.into_iter().filter_map(|(name, value)| Some((name.to_owned(), Value::from(value?.to_lowercase()))));
        Value::Object(named.collect())
    }
}

/// Sorts the keys of every object.
fn sorted(value: Value) -> Value {
    match value {
        Value::Object(members) => {
            let mut members: Vec<(String, Value)> = members.into_iter().map(|(name, value)| (name, sorted(value))).collect();
            members.sort_by(|a, b| a.0.cmp(&b.0));
            Value::Object(members.into_iter().collect::<Map<_, _>>())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(sorted).collect()),
        other => other,
    }
}
