//! The members of app-compose.json that `dstack-util setup` knows.
//!
//! A verifier who sees the compose hash assumes that the whole document is in force. A member that is unknown, or that demands something
//! which is not implemented, therefore stops the boot.
//! Source: dstack/util-and-deploy.md §7; dstack/0.6.7.md §11; ADR 0049.

use serde_json::{Map, Value};

/// Members that `setup` or the guest agent acts on.
const APPLIED: &[&str] = &[
    "allow_missing_env",
    "allow_unpinned_kms",
    "allowed_envs",
    "dstack_kms",
    "event_log_version",
    "gateway_enabled",
    "key_provider",
    "key_provider_id",
    "kms_enabled",
    "local_key_provider_enabled",
    "manifest_version",
    "name",
    "no_instance_id",
    "public_logs",
    "public_sysinfo",
    "public_tcbinfo",
    "requirements",
    "secure_time",
    "storage_discard",
    "storage_fs",
    "swap_size",
    "tproxy_enabled",
];
/// Members that the image's scripts, or the app's own, read after `setup`.
const FOR_SCRIPTS: &[&str] =
    &["bash_script", "docker_compose_file", "init_script", "launch_token_hash", "pre_launch_script", "runner", "snapshotter"];
/// Members that deployment tools write and that no current guest reads.
const INERT: &[&str] = &["default_gateway_domain", "docker_config", "salt", "version"];
/// Prefix of an app's own members, as in Docker's compose files.
const OWN_PREFIX: &str = "x-";

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    #[error(
        "member {name:?} is unknown and would have no effect: correct it or use a later guest image; an app's own members belong at the \
         top level and begin with {OWN_PREFIX:?}"
    )]
    Unknown { name: String },
    #[error("member {name} is not supported: {why}")]
    Unsupported { name: &'static str, why: &'static str },
}

/// Refuses the first member that would be ignored. A member that is `null` counts as absent.
pub fn require_known(document: &Map<String, Value>) -> Result<(), MemberError> {
    let has = |names: [&str; 2]| present(document).any(|(name, _)| names.contains(&name));
    // A feature is an old spelling of a switch. Tools write both, and the switch decides.
    let is_superseded = |feature: &Value| match feature.as_str() {
        Some("kms") => has(["kms_enabled", "key_provider"]),
        Some("tproxy-net") => has(["gateway_enabled", "tproxy_enabled"]),
        _ => false,
    };
    present(document).try_for_each(|(name, value)| match name {
        "features" if !value.as_array().is_some_and(|features| features.iter().all(is_superseded)) => {
            unsupported("features", "it may list only kms beside kms_enabled, and tproxy-net beside gateway_enabled")
        }
        "verity_volumes" if !value.as_array().is_some_and(Vec::is_empty) => {
            unsupported("verity_volumes", "this guest mounts no dm-verity volumes")
        }
        "port_policy" => require_known_port_policy(value),
        "features" | "verity_volumes" => Ok(()),
        _ if name.starts_with(OWN_PREFIX) || [APPLIED, FOR_SCRIPTS, INERT].iter().any(|names| names.contains(&name)) => Ok(()),
        _ => unknown(name),
    })
}

/// Refuses the members that a parser has left over of the object at `path`.
pub fn require_absent(path: &str, members: &Map<String, Value>) -> Result<(), MemberError> {
    present(members).try_for_each(|(name, _)| unknown(&format!("{path}.{name}")))
}

/// As [`require_known`], for `requirements.gpu_policy`.
pub fn require_known_gpu_policy(policy: &Value) -> Result<(), MemberError> {
    let malformed = || unsupported("requirements.gpu_policy", "it must be an object whose switches are true or false");
    let Some(policy) = policy.as_object() else { return malformed() };
    present(policy).try_for_each(|(name, value)| match name {
        "attest_gpu" | "allow_devtools" | "allow_debug" | "allow_insecure_boot" => {
            if value.is_boolean() {
                Ok(())
            } else {
                malformed()
            }
        }
        "rego" => unsupported("requirements.gpu_policy.rego", "this guest evaluates no Rego"),
        _ => unknown(&format!("requirements.gpu_policy.{name}")),
    })
}

/// The policy is parsed into an RPC message, which would drop unknown members.
fn require_known_port_policy(policy: &Value) -> Result<(), MemberError> {
    let only = |object: &Value, path: &str, known: [&str; 2]| {
        let other = object.as_object().into_iter().flat_map(present).find(|(name, _)| !known.contains(name));
        other.map_or(Ok(()), |(name, _)| unknown(&format!("{path}.{name}")))
    };
    only(policy, "port_policy", ["ports", "restrict_mode"])?;
    policy.get("ports").and_then(Value::as_array).into_iter().flatten().try_for_each(|port| only(port, "port_policy.ports", ["port", "pp"]))
}

fn present(members: &Map<String, Value>) -> impl Iterator<Item = (&str, &Value)> {
    members.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| (name.as_str(), value))
}

fn unknown(name: &str) -> Result<(), MemberError> {
    Err(MemberError::Unknown { name: name.chars().take(80).collect() })
}

const fn unsupported(name: &'static str, why: &'static str) -> Result<(), MemberError> {
    Err(MemberError::Unsupported { name, why })
}
