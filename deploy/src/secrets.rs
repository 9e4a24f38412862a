//! The secrets of a compose project: `secrets`, `env_file`, and the variables of `.env`.
//!
//! The compose file stays as it was written. The build only lists these files in the measured document, each with its signer, and adds
//! `dstack-util` to the guest. At each start that program opens them, and puts the plaintexts where the compose file expects them.
//!
//! Never: sees a value; lets a ciphertext into a measurement.
//! Source: ADR 0082.

use std::collections::{BTreeMap, BTreeSet};

use dstack_env::secrets::{Entry, FILES_MAX, Manifest, NODES_FILE, software_root_file};
use dstack_init::plan::UTIL_FOLDER;
use serde_json::Value;

use crate::DeployError;
use crate::compose::{Compose, EXTENSION, entries};

/// The file from which Docker Compose takes the values of `${VARIABLE}`.
pub(crate) const DOTENV: &str = ".env";
/// What dstack's OS keeps beside the compose file. `persistent` is the data disk.
const RESERVED: [&str; 8] =
    [".host-shared", "agent.json", "app-compose.json", "docker-compose.yaml", "persistent", "user_config", "util", "runtime_events.log"];
const NAME_SIGNER: &str = "give your key as --key, which also seals the files, or name its owner once: x-dstack: {signer: HEX}";

/// The names of the variables in the file at a path of the project; `None` if there is no such file.
pub type NamesIn<'a> = &'a dyn Fn(&str) -> Result<Option<BTreeSet<String>>, DeployError>;

/// A compose file with its surroundings.
#[derive(Clone, Copy)]
pub struct Project<'a> {
    pub docker_compose: &'a str,
    /// Whether `allowed_envs` lists a variable. Such a one comes from dstack's own environment file, and not from a sealed one.
    pub allows_variable: &'a dyn Fn(&str) -> bool,
    /// The signer of the files for which the compose file names none.
    pub signer: Option<[u8; 32]>,
    pub names_in: NamesIn<'a>,
}

/// What a guest needs to open its secrets.
#[derive(Debug, Clone, Default)]
pub struct Sealing {
    pub manifest: Manifest,
    /// `dstack-util`, linked statically.
    pub program: Vec<u8>,
    /// The sealed files and their signatures, by file name. They are not measured, and some may still be missing.
    pub files: BTreeMap<String, Vec<u8>>,
}

impl Project<'_> {
    /// Lists the project's secrets. `None` if it has none, and no service mounts the folder of `dstack-util`.
    ///
    /// # Errors
    /// [`DeployError::Compose`] for a secret without a signer or a usable path; those of `names_in`.
    pub fn manifest(&self) -> Result<Option<Manifest>, DeployError> {
        let compose = Compose::parse(self.docker_compose)?;
        let mut list = List { compose: &compose, signer: self.signer, manifest: Manifest::new() };
        for (name, secret) in compose.document().get("secrets").and_then(Value::as_object).into_iter().flatten() {
            if secret.get("environment").and_then(Value::as_str).is_some_and(|variable| !(self.allows_variable)(variable)) {
                let why = "Docker copies a secret from a variable into the container's disk".to_owned();
                return Err(compose.refuse(&["secrets", name], why, "put it into a file, and name that as `file`"));
            }
            // Docker on dstack's OS may know what to do with any other secret.
            if let Some(path) = secret.get("file").and_then(Value::as_str).filter(|path| !path.starts_with('/')) {
                list.add(&["secrets", name], Some(name), path, secret.get(EXTENSION), None)?;
            }
        }
        for (service, definition) in compose.services() {
            let keys = ["services", service, "env_file"];
            if entries(definition.get("env_file")).any(|entry| entry.get("format").is_some()) {
                return Err(compose.refuse(&keys, "a sealed file has only Docker's default format".to_owned(), "remove `format`"));
            }
            for (path, is_required) in env_files(definition).filter(|(path, _)| !path.starts_with('/')) {
                match (self.names_in)(&plain_path(&compose, &keys, path)?)? {
                    Some(names) => list.add(&keys, None, path, None, Some(names))?,
                    None if is_required => {
                        return Err(compose.refuse(&keys, format!("there is no {path}"), "supply it; only the names in it are measured"));
                    }
                    None => {}
                }
            }
        }

        // Of `.env`, only the variables that the file uses leave this machine.
        let used: BTreeSet<String> = compose.variables().into_iter().filter(|name| !(self.allows_variable)(name)).collect();
        if !used.is_empty() && entry_at(&list.manifest, DOTENV).is_none() {
            let names = &(self.names_in)(DOTENV)?.unwrap_or_default() & &used;
            if !names.is_empty() {
                list.add(&[], None, DOTENV, None, Some(names))?;
            }
        }
        Ok((!list.manifest.is_empty() || mounts_util(&compose)).then_some(list.manifest))
    }
}

struct List<'a> {
    compose: &'a Compose<'a>,
    signer: Option<[u8; 32]>,
    manifest: Manifest,
}

impl List<'_> {
    /// Adds the file that the compose file names at `keys`. A file of variables is named after its path.
    fn add(
        &mut self,
        keys: &[&str],
        name: Option<&str>,
        path: &str,
        options: Option<&Value>,
        variables: Option<BTreeSet<String>>,
    ) -> Result<(), DeployError> {
        let refuse = |why: String, fix| Err(self.compose.refuse(keys, why, fix));
        let path = plain_path(self.compose, keys, path)?;
        let name = name.map_or_else(|| path.trim_start_matches('.').replace('/', "_"), str::to_owned);
        if let Err(error) = dstack_protocol::file::check_name(&name) {
            return refuse(error.to_string(), "choose another name");
        }
        // Docker Compose obeys these when they are in `.env`, and they choose the services that run.
        if let Some(own) = variables.iter().flatten().find(|variable| path == DOTENV && variable.starts_with("COMPOSE_")) {
            return refuse(format!("{own} in .env would configure Docker itself"), "remove it from that file");
        }

        let Ok(options) = serde_json::from_value::<Option<Options>>(options.cloned().unwrap_or_default()) else {
            return refuse("x-dstack has another member or type".to_owned(), "write signer: \"HEX\", min_version: N or unsigned: true");
        };
        let Options { signer, min_version, unsigned } = options.unwrap_or_default();
        let of_project = self.compose.document().get(EXTENSION).and_then(|extension| extension.get("signer"));
        let signer = match (unsigned, signer.as_ref().or(of_project)) {
            (true, _) if signer.is_some() => return refuse("is unsigned, and has a signer".to_owned(), "remove one of the two"),
            (true, _) => None,
            (false, Some(named)) => match named.as_str().and_then(|text| hex::FromHex::from_hex(text).ok()) {
                None => {
                    return refuse(
                        "the signer is not 64 hex digits".to_owned(),
                        "give what `dstack operator public-key` prints, in quotes",
                    );
                }
                key => key,
            },
            (false, None) if self.signer.is_none() => {
                return refuse(format!("{path} has no signer, so any host could replace it"), NAME_SIGNER);
            }
            (false, None) => self.signer,
        };

        let entry = Entry { path, signer: signer.map(hex::encode), min_version, variables };
        let clashes = |(other_name, other): (&String, &Entry)| {
            (*other_name == name || other.path == entry.path) && (other_name, other) != (&name, &entry)
        };
        if let Some((other, _)) = self.manifest.iter().find(|other| clashes(*other)) {
            return refuse(format!("{} has the name or the file of the secret {other}", entry.path), "give each its own");
        }
        self.manifest.insert(name, entry);
        if self.manifest.len() > FILES_MAX {
            return refuse(format!("more than {FILES_MAX} secrets"), "put several into one file");
        }
        Ok(())
    }
}

/// The extension `x-dstack` of a secret.
#[derive(Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Options {
    signer: Option<Value>,
    min_version: u64,
    unsigned: bool,
}

/// `path` without `./`. On dstack's OS the plaintext is written there, below a folder in memory, and must not leave that folder.
fn plain_path(compose: &Compose<'_>, keys: &[&str], path: &str) -> Result<String, DeployError> {
    let plain = normalized(path);
    let is_part = |part: &str| !matches!(part, "" | "..") && part.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    if plain.split('/').all(is_part) && !plain.split('/').next().is_some_and(|first| RESERVED.contains(&first)) {
        return Ok(plain);
    }
    Err(compose.refuse(keys, format!("{path:?} cannot hold a secret in the guest"), "move it below the compose file, as ./secrets/NAME"))
}

fn normalized(path: &str) -> String {
    Vec::from_iter(path.split('/').filter(|part| *part != ".")).join("/")
}

/// The name and the entry of the file at `path`.
pub(crate) fn entry_at<'m>(manifest: &'m Manifest, path: &str) -> Option<(&'m String, &'m Entry)> {
    manifest.iter().find(|(_, entry)| entry.path == normalized(path))
}

/// The paths in a service's `env_file`, and whether each must exist.
pub(crate) fn env_files(service: &Value) -> impl Iterator<Item = (&str, bool)> {
    entries(service.get("env_file").filter(|value| !value.is_null())).map(|entry| {
        let path = entry.get("path").unwrap_or(entry).as_str().unwrap_or_default();
        (path, entry.get("required").is_none_or(|required| required != false))
    })
}

fn mounts_util(compose: &Compose<'_>) -> bool {
    let mut volumes = compose.services().flat_map(|(_, service)| entries(service.get("volumes")));
    volumes.any(|volume| volume.get("source").unwrap_or(volume).as_str().and_then(|text| text.split(':').next()) == Some(UTIL_FOLDER))
}

/// The files beside `dstack-util` by which it finds and verifies the nodes. No secret depends on them.
pub(crate) fn cluster_files(nodes: &[String], software_roots: &[Vec<u8>]) -> impl Iterator<Item = (String, Vec<u8>)> {
    let roots = software_roots.iter().enumerate().map(|(number, der)| (software_root_file(number), der.clone()));
    [(NODES_FILE.to_owned(), String::from_iter(nodes.iter().map(|node| format!("{node}\n"))).into_bytes())].into_iter().chain(roots)
}

#[cfg(test)]
mod tests;
