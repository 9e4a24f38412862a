//! Secrets on dstack's own OS, which knows nothing of sealed files.
//!
//! The OS runs the measured `pre_launch_script` before Docker Compose, and hands it the host's `.user-config`. The host puts `dstack-util`
//! and the sealed files there. The script verifies the program by its hash, and the program verifies the files.
//!
//! Source: dstack/util-and-deploy.md §3, §5; ADR 0082.

use std::collections::BTreeMap;
use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dstack_env::secrets::{BUNDLE_MEMBER, Manifest};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::{SHARED_LABEL, disk};
use crate::DeployError;
use crate::compose::Compose;
use crate::output::fill;
use crate::secrets::{DOTENV, Project, Sealing, cluster_files, entry_at};

pub(super) const USER_CONFIG: &str = ".user-config";
/// dstack's limit, in its decimal megabytes.
const USER_CONFIG_BYTES_MAX: usize = 50_000_000;
/// The other files of a shared disk. The last is optional.
const OTHER_FILES: [&str; 4] = ["app-compose.json", ".sys-config.json", ".instance_info", ".sealed-env"];

const ON_DISK: &str = "on Google Cloud, Docker would store its sealed variables on the data disk, where the host can read them, unlogged, \
                       with the help of the node that served the boot or of any later version of the app";
const OFF_DISK: &str = "use `secrets`, which stay in memory; or give --key-provider none if the app keeps no data; or accept it with \
                        --allow-variables-on-disk";

/// The `pre_launch_script` that opens the secrets in `manifest` with `program`.
///
/// Docker stores the variables of a container on the data disk. `may_store` says that nobody else has its key, or that the user accepts it.
///
/// # Errors
/// [`DeployError::Compose`], also for a sealed variable without `may_store`.
pub fn pre_launch_script(project: &Project<'_>, manifest: &Manifest, program: &[u8], may_store: bool) -> Result<String, DeployError> {
    let parsed = Compose::parse(project.docker_compose)?;
    let project_name = parsed.document().get("name").cloned();
    let compose = parsed.with_secrets(manifest).checked(project.allows_variable)?;
    let values = [("SHA256", &*hex::encode(Sha256::digest(program))), ("MEMBER", BUNDLE_MEMBER)];
    let mut script = fill(include_str!("templates/pre-launch.sh"), &values);

    let guard = json!([{
        "type": "bind", "source": "./util/opened", "target": "/run/dstack-secrets-opened", "read_only": true,
        "bind": {"create_host_path": false},
    }]);
    let guarded: Map<_, _> = compose.services_with_sealed_variables().map(|name| (name.to_owned(), json!({"volumes": guard}))).collect();
    if let Some(service) = guarded.keys().next() {
        if !may_store {
            return Err(compose.refuse(&["services", service], ON_DISK.to_owned(), OFF_DISK));
        }
        let mut whole = Map::from_iter(project_name.map(|name| ("name".to_owned(), name)));
        whole.insert("include".to_owned(), json!([{"path": ["docker-compose.yaml", "util/guard.json"]}]));
        let variables = entry_at(manifest, DOTENV).and_then(|(_, entry)| entry.variables.as_ref()).into_iter().flatten();
        let unexport = String::from_iter(variables.filter(|name| !(project.allows_variable)(name)).map(|name| format!(" {name}")));
        let quoted = |value: Value| format!("'{}'", value.to_string().replace('\'', "'\\''"));
        let values = [("GUARD", &*quoted(json!({"services": guarded}))), ("WHOLE", &quoted(whole.into())), ("NAMES", &unexport)];
        script += &fill(include_str!("templates/pre-launch-variables.sh"), &values);
    }
    Ok(script)
}

/// The `.user-config` of a build.
pub(crate) fn user_config(sealing: &Sealing, nodes: &[String], software_roots: &[Vec<u8>]) -> Result<Vec<u8>, DeployError> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let program = encoder.write_all(&sealing.program).and_then(|()| encoder.finish()).expect("writing to memory does not fail");
    let files = cluster_files(nodes, software_roots).chain([("dstack-util.gz".to_owned(), program)]).chain(sealing.files.clone());
    bundled(json!({ BUNDLE_MEMBER: {} }), &files.collect())
}

/// Puts `files` into the shared disk of a build, in place of those of the same names. Returns the new disk and its `.user-config`.
///
/// # Errors
/// [`DeployError::Input`] if the disk is not that of a build with secrets, or the files do not fit.
pub fn replace_files(shared: &[u8], files: &BTreeMap<String, Vec<u8>>) -> Result<(Vec<u8>, Vec<u8>), DeployError> {
    let old = disk::read_fat(shared, USER_CONFIG).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let user_config = bundled(old.unwrap_or_default(), files)?;
    let others = Vec::from_iter(OTHER_FILES.into_iter().filter_map(|name| Some((name, disk::read_fat(shared, name).ok()?))));
    let all = Vec::from_iter(others.iter().map(|(name, bytes)| (*name, bytes.as_slice())).chain([(USER_CONFIG, user_config.as_slice())]));
    let shared = disk::fat(SHARED_LABEL, &all).map_err(|error| DeployError::input("the shared disk", error, "build again"))?;
    Ok((shared, user_config))
}

fn bundled(mut user_config: Value, files: &BTreeMap<String, Vec<u8>>) -> Result<Vec<u8>, DeployError> {
    let members = user_config.get_mut(BUNDLE_MEMBER).and_then(Value::as_object_mut);
    let members = members.ok_or_else(|| DeployError::input("the shared disk", "is not that of a build with secrets", "build again"))?;
    members.extend(files.iter().map(|(name, bytes)| (name.clone(), STANDARD.encode(bytes).into())));
    let text = user_config.to_string();
    if text.len() > USER_CONFIG_BYTES_MAX {
        let why = format!("take {} bytes together with dstack-util, and dstack's OS accepts {USER_CONFIG_BYTES_MAX}", text.len());
        return Err(DeployError::input("the secrets", why, "have the app open the large ones itself, with `dstack-util open`"));
    }
    Ok(text.into_bytes())
}
