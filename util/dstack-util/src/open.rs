//! `open` and `open-secrets`: sealed files, in client mode.
//!
//! A build puts this program into a folder together with the measured app-compose.json and the addresses of the nodes. It finds them beside
//! itself, so a service that mounts the folder needs no settings.
//!
//! Never: gives an output its name before the whole file has verified; starts with a part of the secrets.
//! Source: docs/spec/sealed-files.md.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read as _};
use std::path::Path;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dstack_client::sealed::{Expected, Opening};
use dstack_client::{ClientError, Pin};
use dstack_env::dotenv::{self, Variables};
use dstack_env::secrets::{self, BUNDLE_MEMBER, Entry, FILE_BYTES_MAX, MANIFEST_MEMBER, Manifest, NODES_FILE};
use dstack_protocol::file::check_name;
use dstack_ratls::Now;
use dstack_secret::SecretBytes;
use serde_json::Value;

use crate::cli::{Open, OpenSecrets, given};
use crate::config::Config;
use crate::files::{self, Draft};
use crate::get_keys::Guest;
use crate::progress::Progress;
use crate::setup::host_shared::LARGE_BYTES_MAX;

const SIGNATURE_BYTES_MAX: u64 = 1024;
const SOFTWARE_ROOTS_MAX: usize = 16;

/// The settings that the files in `folder` stand for, as keys with TOML values. Empty if no build has made that folder.
pub fn settings_in(folder: &Path) -> Vec<(&'static str, String)> {
    let Ok(nodes) = fs::read_to_string(folder.join(NODES_FILE)) else { return Vec::new() };
    let existing = |name: &str| Some(folder.join(name)).filter(|path| path.exists()).map(|path| path.to_string_lossy().into_owned());
    let roots: Vec<String> = (0..SOFTWARE_ROOTS_MAX).map_while(|number| existing(&secrets::software_root_file(number))).collect();
    given([
        ("kms_urls", Some(Vec::from_iter(nodes.lines().map(|address| format!("https://{address}"))).into())),
        ("device", Some("agent".into())),
        ("compose", existing("app-compose.json").map(Into::into)),
        ("cluster_dir", existing("").map(Into::into)),
        ("trust.collateral", existing("collateral.json").map(Into::into)),
        ("trust.software_roots", Some(roots.into())),
        ("proxy", fs::read_to_string(folder.join(dstack_init::plan::PROXY_FILE)).ok().map(Into::into)),
    ])
}

/// Opens one file of any size, in constant memory.
pub async fn file(arguments: &Open, config: &Config, now: Now) -> anyhow::Result<()> {
    let is_piped = arguments.input == Path::new("-");
    let beside = (!is_piped).then(|| arguments.input.with_added_extension("sig"));
    let signature = match arguments.signature.as_ref().or(beside.as_ref()).map(File::open) {
        Some(Ok(file)) => {
            Some(BufReader::new(file).take(SIGNATURE_BYTES_MAX).bytes().collect::<io::Result<Vec<u8>>>().context("the signature")?)
        }
        Some(Err(_)) | None => None,
    };
    let input: Box<dyn BufRead> = match is_piped {
        true => Box::new(io::stdin().lock()),
        false => {
            Box::new(BufReader::new(File::open(&arguments.input).with_context(|| format!("cannot read {}", arguments.input.display()))?))
        }
    };
    if arguments.output.metadata().is_ok_and(|old| old.is_file() && old.len() > 0) {
        bail!("{} exists, and its content would be lost; remove it, or name another output", arguments.output.display());
    }
    let mut draft = Draft::of(&arguments.output)?;
    if !draft.is_in_memory() {
        tracing::warn!(output = %arguments.output.display(), "the plaintext goes to a disk; name a file in a tmpfs, such as /dev/shm");
    }

    let guest = guest(config, now).await?;
    let (cluster_id, app_id) = (guest.client.pin().cluster_id, guest.app_id);
    let expected = Expected { cluster_id, app_id, name: &arguments.name, signer: arguments.signer, min_version: arguments.min_version };
    let open = async {
        let opening = Opening::begin(input, signature.as_deref(), &expected)?;
        let released = guest.client.release_file_key(opening.wrapped_key()).await?;
        let key = released.keys.first().expect("one key was requested");
        let mut output = Progress::new(&arguments.name, opening.size_bytes(), &mut draft);
        Ok::<_, ClientError>(opening.decrypt(key.bytes(), &mut output)?)
    };
    open.await.with_context(|| format!("the sealed file `{}`", arguments.name))?;
    Ok(draft.publish()?)
}

/// Copies what the host of dstack's OS has supplied into `folder`. Only names that the measured `compose` implies are taken.
pub fn unpack(user_config: &Path, compose: &Path, folder: &Path) -> anyhow::Result<()> {
    let compose = files::read(compose, LARGE_BYTES_MAX)?;
    let bundle: Value = serde_json::from_slice(&files::read(user_config, LARGE_BYTES_MAX)?).context("the user config is no JSON")?;
    let sealed = Vec::from_iter(manifest_of(&compose)?.keys().flat_map(|name| secrets::file_names(name)));
    let roots = (0..SOFTWARE_ROOTS_MAX).map(secrets::software_root_file);
    for name in sealed.into_iter().chain(roots).chain([NODES_FILE.to_owned()]) {
        if let Some(text) = bundle.get(BUNDLE_MEMBER).and_then(|files| files.get(&name)?.as_str()) {
            let bytes = STANDARD.decode(text).with_context(|| format!("{name} in the user config is no Base64"))?;
            files::write(&folder.join(name), &bytes, 0o644)?;
        }
    }
    Ok(files::write(&folder.join("app-compose.json"), &compose, 0o644)?)
}

/// Opens every file that the measured document lists, from `folder`, and writes the plaintexts.
pub async fn secrets(arguments: &OpenSecrets, folder: &Path, config: &Config, now: Now) -> anyhow::Result<()> {
    let guest = guest(config, now).await?;
    let mut opened = Vec::new();
    for (name, entry) in manifest_of(&guest.compose)? {
        let plaintext = open_entry(&guest, folder, &name, &entry).await.with_context(|| format!("the secret `{name}`"))?;
        opened.push((name, entry, plaintext));
    }

    // As in Docker, a service reads its secrets under any user id. Only the mounts decide which service sees a file.
    let write = |path: &Path, bytes: &SecretBytes| {
        files::make_folder_of(path).and_then(|()| bytes.expose(|bytes| files::write(path, bytes, 0o444)))
    };
    for (name, entry, plaintext) in opened {
        match (plaintext, arguments.user_config.is_some()) {
            (Plaintext::File(bytes), true) => write(&arguments.into.join(entry.path), &bytes)?,
            (Plaintext::Variables(variables), true) => write(&arguments.into.join(entry.path), &dotenv::write(&variables))?,
            (Plaintext::File(bytes), false) => write(&arguments.into.join(name), &bytes)?,
            (Plaintext::Variables(variables), false) => {
                variables.iter().try_for_each(|(variable, value)| write(&arguments.into.join(&name).join(variable), value))?;
            }
        }
    }
    Ok(())
}

enum Plaintext {
    File(SecretBytes),
    Variables(Variables),
}

async fn open_entry(guest: &Guest, folder: &Path, name: &str, entry: &Entry) -> anyhow::Result<Plaintext> {
    let [file, signature] = secrets::file_names(name).map(|name| folder.join(name));
    let file = files::read_if_there(&file, FILE_BYTES_MAX as u64)?;
    let file =
        file.with_context(|| format!("the host has not supplied it; run `dstack secret seal {name} --dist DIR`, and deploy again"))?;
    let signature = files::read_if_there(&signature, SIGNATURE_BYTES_MAX)?;
    let signer = entry.signer.as_deref().map(crate::cli::public_key).transpose().map_err(anyhow::Error::msg)?;
    let expected =
        Expected { cluster_id: guest.client.pin().cluster_id, app_id: guest.app_id, name, signer, min_version: entry.min_version };
    let plaintext = guest.client.open_secret(&file, signature.as_deref(), &expected).await?;

    let Some(names) = &entry.variables else { return Ok(Plaintext::File(plaintext)) };
    let mut variables = plaintext.expose(dotenv::parse)?;
    variables.retain(|name, _| names.contains(name));
    if let Some(missing) = names.iter().find(|name| !variables.contains_key(*name)) {
        bail!("it lacks the variable {missing}");
    }
    Ok(Plaintext::Variables(variables))
}

fn manifest_of(compose: &[u8]) -> anyhow::Result<Manifest> {
    let mut compose: Value = serde_json::from_slice(compose).context("app-compose.json")?;
    let manifest =
        compose.get_mut(MANIFEST_MEMBER).with_context(|| format!("app-compose.json has no {MANIFEST_MEMBER}; use `dstack build`"))?;
    let manifest: Manifest = serde_json::from_value(manifest.take()).context(MANIFEST_MEMBER)?;
    manifest.keys().try_for_each(|name| check_name(name))?;
    Ok(manifest)
}

async fn guest(config: &Config, now: Now) -> anyhow::Result<Guest> {
    let file = config.compose.as_ref().context("give --compose: the measured file whose member dstack_kms pins the cluster")?;
    let compose = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let pin = Pin::of_compose(&compose).with_context(|| format!("no pin in {}", file.display()))?;
    Guest::connect(config, now, compose, pin).await
}
