//! `dstack app`, and its command `measure`: compose hash and app id.
//!
//! Never: hashes anything but the exact bytes that are deployed.

pub(crate) mod activity;
mod add_version;
pub(crate) mod document;
mod list;
pub(crate) mod lock;
mod show;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use dstack_protocol::codec::sha256;
use serde_json::Value;

use self::document::{FILE_BYTES_MAX, Options, compose, not_a_compose, require_pinned};
pub(crate) use self::show::named;
use crate::failure::{CommandResult, Failure};
use crate::{env_file, files, gpu_policy};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Compute the compose hash and the app id of an app.
    #[command(after_help = HELP)]
    Measure(Measure),
    /// Write the digest behind each image tag of a compose file.
    #[command(after_help = lock::HELP)]
    Lock(lock::Arguments),
    /// Allow a new version of a registered app, which keeps its id and its keys.
    #[command(after_help = add_version::HELP)]
    AddVersion(add_version::Arguments),
    /// List the registered apps, with their releases and refusals of the last hour.
    #[command(after_help = list::HELP)]
    List(list::Arguments),
    /// Show an app's policy, its pending changes, and why its guests were refused.
    #[command(after_help = show::HELP)]
    Show(show::Arguments),
}

const HELP: &str = "Given a docker-compose YAML file, this writes app-compose.json to the current folder or to --out (sorted keys, compact,
manifest_version 2). Given an app-compose.json, it hashes the bytes unchanged. app_id is the first 20 bytes of
the compose hash, and counts for a first version only: see `dstack app add-version`.

The host chooses the KMS that a guest contacts at boot, so the file must pin the KMS: --pin writes
`dstack_kms` for guests of this project and `key_provider_id` for dstack's own. Without a pin the host can
supply the keys itself, and read and write the disk.

--gpus and --gpu-policy write `requirements.gpu_policy` and manifest_version 3, for GPU images of dstack 0.6.
For a document with a GPU policy, gpu_policy_hash is the value for `dstack policy propose --gpu-policy-hash`.

The emulated Nitro of tests measures its own image: `dstack-emulator measure --platform nitro --compose app-compose.json`.

Examples: dstack app measure docker-compose.yml --pin pin.json --name shop
          dstack app measure app-compose.json";

#[derive(Args)]
pub(crate) struct Measure {
    /// docker-compose YAML or app-compose.json.
    file: PathBuf,
    /// Where to write app-compose.json.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Overwrite the output file if it is an app-compose document.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    document: Options,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(command: Command) -> CommandResult {
    let measure = match command {
        Command::Measure(measure) => measure,
        Command::Lock(arguments) => return lock::run(&arguments),
        Command::AddVersion(arguments) => return add_version::run(&arguments),
        Command::List(arguments) => return list::run(&arguments),
        Command::Show(arguments) => return show::run(&arguments),
    };
    let bytes = files::read(&measure.file, FILE_BYTES_MAX)?;
    // JSON is valid YAML, so JSON is tried first unless the file has a YAML extension.
    let named_yaml = measure.file.extension().is_some_and(|extension| extension == "yml" || extension == "yaml");
    let document: Option<Value> = if named_yaml { None } else { serde_json::from_slice(&bytes).ok() };
    match document {
        Some(document) => {
            if measure.document.pin.is_some()
                || measure.out.is_some()
                || measure.document.gpus.is_some()
                || measure.document.gpu_policy.is_some()
            {
                let hint = "give --pin, --out and GPU options with the docker-compose YAML, from which app-compose.json is made";
                return Err(Failure::usage("an app-compose.json is measured as it is", hint));
            }
            check_app_compose(&document).map_err(|why| not_a_compose(&measure.file, &why))?;
            env_file::allowed_envs(&document)?;
            require_pinned(&document, measure.document.unpinned)?;
            report(&bytes, &measure.file, measure.json)
        }
        None => {
            let composed = compose(&measure.document, &measure.file, &bytes)?;
            let out = measure.out.clone().unwrap_or_else(|| PathBuf::from("app-compose.json"));
            let report = report(&composed, &out, measure.json)?;
            let same = std::fs::read(&out).is_ok_and(|old| old == composed);
            if measure.force {
                let is_document = |old: &[u8]| serde_json::from_slice::<Value>(old).is_ok_and(|old| old.get("manifest_version").is_some());
                files::overwrite(&out, &composed, is_document)?;
            } else if !same {
                files::write_new(&out, &composed)?;
            }
            Ok(report)
        }
    }
}

fn report(bytes: &[u8], path: &Path, as_json: bool) -> CommandResult {
    let hash = sha256(&[bytes]);
    let compose_hash = hex::encode(hash);
    // dstack: an app id is the first 20 bytes of the first compose hash.
    let app_id: String = compose_hash.chars().take(40).collect();
    let mut fields = vec![("app_compose", path.display().to_string()), ("compose_hash", compose_hash), ("app_id", app_id)];
    let document: Value = serde_json::from_slice(bytes).map_err(|error| not_a_compose(path, &error.to_string()))?;
    // Only a warning, because dstack's own guests know other members, and ignore unknown ones.
    if let Some(Err(error)) = document.as_object().map(dstack_env::members::require_known) {
        eprintln!("warning: `dstack-util setup` will refuse to boot this file: {error}");
    }
    if let Some(policy) = document.pointer("/requirements/gpu_policy").filter(|policy| !policy.is_null()) {
        let hash = gpu_policy::hash(policy)?;
        fields.extend([("gpu_policy_hash", hex::encode(hash)), ("gpu_policy", gpu_policy::effect(&hash))]);
    }
    if as_json {
        return Ok(format!("{}\n", Value::from_iter(fields)));
    }
    Ok(fields.iter().map(|(name, value)| format!("{name}={value}\n")).collect())
}

fn check_app_compose(document: &Value) -> Result<(), String> {
    let members = document.as_object().ok_or("not a JSON object")?;
    for name in ["name", "runner"] {
        if !members.get(name).is_some_and(Value::is_string) {
            return Err(format!("app-compose.json needs a text member {name}"));
        }
    }
    let versioned = members.get("manifest_version").is_some_and(|version| version.is_u64() || version.is_string());
    if versioned { Ok(()) } else { Err("app-compose.json needs manifest_version".to_owned()) }
}
