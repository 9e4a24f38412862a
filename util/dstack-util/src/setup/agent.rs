//! Configuration files for the guest agent and the container engine.
//!
//! They contain no secrets.
//! Source: dstack/util-and-deploy.md §8 (agent.json), §3 step 11.

use std::path::Path;

use serde_json::{Map, Value, json};

use crate::files::{self, FileError};
use crate::setup::host_shared::SysConfig;
use crate::setup::images::Mirror;

/// Largest configuration of a container engine that is read.
const ENGINE_BYTES_MAX: u64 = 1 << 20;

#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentError {
    #[error("{0}")]
    File(#[from] FileError),
    /// The engine's configuration is not a JSON object. Operator's to fix.
    #[error("{file} is no JSON object")]
    Engine { file: String },
}

#[must_use]
pub fn agent_json(config: &SysConfig, mount_point: Option<&Path>) -> String {
    let mut disks = vec!["/".to_owned()];
    disks.extend(mount_point.map(|path| path.display().to_string()));
    let mut core = Map::new();
    core.extend(config.pccs().map(|url| ("pccs_url".to_owned(), Value::from(url))));
    core.insert("data_disks".to_owned(), Value::from(disks));
    json!({ "default": { "core": core } }).to_string()
}

/// Writes `agent.json` into the work directory.
pub fn write(work_dir: &Path, config: &SysConfig, mount_point: Option<&Path>) -> Result<(), AgentError> {
    Ok(files::write(&work_dir.join("agent.json"), agent_json(config, mount_point).as_bytes(), 0o644)?)
}

/// Adds the mirror, if there is one, to the engine's configuration.
pub fn registry_mirror(file: &Path, mirror: Option<&Mirror>) -> Result<(), AgentError> {
    let Some(mirror) = mirror else { return Ok(()) };
    let not_json = || AgentError::Engine { file: file.display().to_string() };
    let mut settings = match files::read_if_there(file, ENGINE_BYTES_MAX)? {
        None => Map::new(),
        Some(bytes) => serde_json::from_slice(&bytes).map_err(|_| not_json())?,
    };
    settings.insert("registry-mirrors".to_owned(), json!([mirror.url()]));
    if let Some(folder) = file.parent() {
        std::fs::create_dir_all(folder).map_err(|error| FileError::system("make", folder, &error))?;
    }
    Ok(files::write(file, Value::Object(settings).to_string().as_bytes(), 0o644)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::compose::Compose;

    #[test]
    fn both_documents() {
        let config = SysConfig { pccs_url: "https://p".into(), ..SysConfig::default() };
        let expected = r#"{"default":{"core":{"pccs_url":"https://p","data_disks":["/","/data"]}}}"#;
        assert_eq!(agent_json(&config, Some(Path::new("/data"))), expected);
        assert_eq!(agent_json(&SysConfig::default(), None), r#"{"default":{"core":{"data_disks":["/"]}}}"#);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("docker/daemon.json");
        let compose = Compose::parse(br#"{"manifest_version":2,"docker_compose_file":"services: {}"}"#).unwrap();
        let mirror = Mirror::of_host("https://m", &compose).unwrap();
        registry_mirror(&file, None).unwrap();
        assert!(!file.exists());
        registry_mirror(&file, mirror.as_ref()).unwrap();
        std::fs::write(&file, r#"{"log-driver":"journald","registry-mirrors":["old"]}"#).unwrap();
        registry_mirror(&file, mirror.as_ref()).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), r#"{"log-driver":"journald","registry-mirrors":["https://m"]}"#);
        std::fs::write(&file, "[]").unwrap();
        assert!(matches!(registry_mirror(&file, mirror.as_ref()), Err(AgentError::Engine { .. })));
    }
}
