//! Requirements of app-compose.json on the machine.
//!
//! A requirement that cannot be checked fails.
//! Source: dstack/util-and-deploy.md §3 step 2, §7; ADR 0021 for the grammar of `os_version`.

use std::cmp::Ordering;
use std::path::Path;
use std::{fs, io};

use dstack_attest::wire::TdxEvent;
use dstack_protocol::codec::sha256;
use serde_json::Value;

use super::compose::Requirements;

pub const LAUNCH_TOKEN_BYTES_MIN: usize = 32;
/// Type of the firmware's ACPI events.
const ACPI_EVENT_TYPE: u32 = 10;

/// An unmet requirement. Use another machine, or change the compose file.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequirementError {
    /// The image is of another version.
    #[error("requirements.os_version is {wanted:?}, this image is {got:?}")]
    OsVersion { wanted: String, got: String },
    #[error("requirements.platforms has {wanted:?}, this is {got}")]
    Platform { wanted: Vec<String>, got: &'static str },
    /// ACPI tables are to be measured and are not, or the other way round.
    #[error("requirements.tdx_measure_acpi_tables is {wanted}, the firmware's log has {got} ACPI events")]
    Acpi {
        wanted: bool,
        /// Number of ACPI events.
        got: usize,
    },
    /// The deployer does not know the token.
    #[error("requirements.launch_token_hash: {why}")]
    LaunchToken { why: &'static str },
    /// GPU attestation is required but not supported here.
    #[error("requirements.gpu_policy.attest_gpu: this build cannot attest the attached GPU; use dstack's GPU image, or set it to false")]
    Gpu,
}

/// Properties of the machine.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    /// `VERSION_ID` of the image.
    pub os_version: &'a str,
    /// As evidence names the platform.
    pub platform: &'static str,
    /// The whole event log.
    pub event_log: &'a [TdxEvent],
    /// `.user-config`.
    pub user_config: Option<&'a [u8]>,
}

/// Checks all requirements and returns the first failure.
pub fn check(requirements: &Requirements, facts: Facts<'_>) -> Result<(), RequirementError> {
    if let Some(wanted) = requirements.os_version.as_ref().filter(|wanted| !version_fits(wanted, facts.os_version)) {
        return Err(RequirementError::OsVersion { wanted: wanted.clone(), got: facts.os_version.to_owned() });
    }
    if let Some(wanted) = requirements.platforms.as_ref().filter(|wanted| !wanted.iter().any(|name| name == facts.platform)) {
        return Err(RequirementError::Platform { wanted: wanted.clone(), got: facts.platform });
    }
    if let Some(wanted) = requirements.tdx_measure_acpi_tables {
        let got = facts.event_log.iter().filter(|event| event.event_type == ACPI_EVENT_TYPE && event.event_payload == b"ACPI DATA").count();
        if wanted != (got == 3) {
            return Err(RequirementError::Acpi { wanted, got });
        }
    }
    if let Some(hash) = &requirements.launch_token_hash {
        launch_token(hash, facts.user_config)?;
    }
    Ok(())
}

/// Refuses a GPU that would have to be attested, since a KMS concludes from `gpu-policy-hash` that the policy was enforced (ADR 0050).
///
/// `pci_devices`: the folder of sysfs; `None` under a software TEE, which has no devices.
pub fn check_gpu(policy: Option<&Value>, pci_devices: Option<&Path>) -> Result<(), RequirementError> {
    let attests = policy.and_then(|policy| policy.get("attest_gpu")) != Some(&Value::Bool(false));
    // A bus that cannot be read may hide a GPU.
    if attests && pci_devices.is_some_and(|folder| has_nvidia_device(folder).unwrap_or(true)) { Err(RequirementError::Gpu) } else { Ok(()) }
}

fn has_nvidia_device(pci_devices: &Path) -> io::Result<bool> {
    if !pci_devices.try_exists()? {
        return Ok(false);
    }
    fs::read_dir(pci_devices)?
        .try_fold(false, |found, device| Ok(found || fs::read_to_string(device?.path().join("vendor"))?.trim() == "0x10de"))
}

fn launch_token(hash: &str, user_config: Option<&[u8]>) -> Result<(), RequirementError> {
    let wrong = |why| RequirementError::LaunchToken { why };
    let config: serde_json::Value = user_config
        .and_then(|bytes| serde_json::from_slice(bytes).ok())
        .ok_or(wrong("there is no user config, or it is no JSON: the token stands there at dstack.launch_token"))?;
    let token = config.pointer("/dstack/launch_token").and_then(serde_json::Value::as_str);
    let token = token.ok_or(wrong("the user config has no text at dstack.launch_token"))?;
    if token.len() < LAUNCH_TOKEN_BYTES_MIN {
        return Err(wrong("the token has fewer than 32 bytes"));
    }
    let own = hex::encode(sha256(&[b"dstack-launch-token/v1:", token.as_bytes()]));
    if hash.eq_ignore_ascii_case(&own) { Ok(()) } else { Err(wrong("the token is another one")) }
}

/// Comparisons joined by commas, all of which must hold: `>=0.5.6, <0.7`. Without an operator: equal.
fn version_fits(wanted: &str, got: &str) -> bool {
    let Some(got) = numbers(got) else { return false };
    wanted.split(',').map(str::trim).all(|one| {
        let operator = one.chars().take_while(|c| "<>=^~".contains(*c)).count();
        let (operator, version) = one.split_at_checked(operator).unwrap_or_default();
        let Some(version) = numbers(version.trim()) else { return false };
        let length = got.len().max(version.len());
        let padded = |numbers: &[u64]| numbers.iter().copied().chain(std::iter::repeat(0)).take(length).collect::<Vec<_>>();
        let order = padded(&got).cmp(&padded(&version));
        match operator {
            "" | "=" | "==" => order == Ordering::Equal,
            ">" => order == Ordering::Greater,
            ">=" => order != Ordering::Less,
            "<" => order == Ordering::Less,
            "<=" => order != Ordering::Greater,
            _ => false,
        }
    })
}

fn numbers(text: &str) -> Option<Vec<u64>> {
    let text = text.trim().trim_start_matches('v');
    let text = text.split(['-', '+']).next().unwrap_or_default();
    text.split('.').map(|part| part.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_number() {
        for (wanted, got, fits) in [
            ("0.6.0", "0.6.0", true),
            ("0.6", "v0.6.0-rc1", true),
            (">=0.5.6, <0.7", "0.6.1", true),
            (">=0.5.6, <0.7", "0.10.0", false),
            ("<=0.5", "0.5.1", false),
            (">0.5", "0.5.1", true),
            ("^0.5", "0.5.1", false),
            ("", "0.5.1", false),
            ("0.5", "", false),
        ] {
            assert_eq!(version_fits(wanted, got), fits, "{wanted:?} and {got:?}");
        }
    }

    #[test]
    fn each_requirement_is_checked() {
        let token = "t".repeat(32);
        let config = serde_json::json!({ "dstack": { "launch_token": token } }).to_string();
        let facts = Facts { os_version: "0.6.0", platform: "dstack-tdx", event_log: &[], user_config: Some(config.as_bytes()) };
        let checked = |requirements: serde_json::Value| check(&serde_json::from_value(requirements).unwrap(), facts);
        assert_eq!(checked(serde_json::json!({})), Ok(()));
        assert_eq!(checked(serde_json::json!({ "platforms": ["dstack-tdx"], "tdx_measure_acpi_tables": false })), Ok(()));
        assert!(matches!(checked(serde_json::json!({ "platforms": [] })), Err(RequirementError::Platform { .. })));
        assert_eq!(checked(serde_json::json!({ "tdx_measure_acpi_tables": true })), Err(RequirementError::Acpi { wanted: true, got: 0 }));
        let hash = hex::encode(sha256(&[format!("dstack-launch-token/v1:{token}").as_bytes()]));
        assert_eq!(checked(serde_json::json!({ "launch_token_hash": hash })), Ok(()));
        let other = checked(serde_json::json!({ "launch_token_hash": "00" })).unwrap_err();
        assert!(other.to_string().contains("another"));
    }

    #[test]
    fn no_gpu_policy_is_measured_that_was_not_enforced() {
        let bus = tempfile::tempdir().unwrap();
        let attach = |name: &str, vendor: &str| {
            fs::create_dir(bus.path().join(name)).unwrap();
            fs::write(bus.path().join(name).join("vendor"), vendor).unwrap();
        };
        let checked = |policy: &str| check_gpu(serde_json::from_str::<Option<Value>>(policy).unwrap().as_ref(), Some(bus.path()));
        attach("virtio", "0x1af4\n");
        assert_eq!((checked("null"), checked(r#"{"attest_gpu":true,"allow_debug":false}"#)), (Ok(()), Ok(())));
        attach("gpu", "0x10de\n");
        assert_eq!((checked("null"), checked(r#"{"attest_gpu":false}"#)), (Err(RequirementError::Gpu), Ok(())));
    }
}
