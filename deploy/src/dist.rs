//! A whole build: the files of each target, the identities, and the policy that allows them.

use std::collections::BTreeMap;

use dstack_init::plan::CLUSTER_FILES;
use serde::Serialize;
use serde_json::json;

use crate::compose::Compose;
use crate::gcp::{self, Firmware, GuestOs, Placement};
use crate::image::{Digest, Source};
use crate::nitro::{self, Kernel, Programs};
use crate::secrets::Sealing;
use crate::{DeployError, OutputFile};

pub const IDENTITY_FILE: &str = "identity.json";
const UNSAFE_IMAGE_ID: &str =
    "the policy lists an unsafe image id, so anybody with a TDX host can get the app's keys (docs/boot-guests.md)";
const OLD_STUB: &str = "the policy allows no OS on Google Cloud, because this OS lets its host replace the kernel's arguments unnoticed: \
                        give one with systemd-stub 257 (docs/boot-guests.md)";
const NO_SANDBOX: &str = "the policy allows no OS on Google Cloud yet, because no AML sandbox was found in the kernel: give --firmware, or \
                          propose it with --os-evidence of a boot that you trust";

/// The choices of a build. `identity.json` records them, so that it can be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Settings {
    /// 40 hex digits in lower case.
    pub app_id: String,
    /// `host:port` of the nodes.
    pub nodes: Vec<String>,
    /// `host:port` of their dstack listeners.
    pub dstack_nodes: Vec<String>,
    pub nitro: Option<nitro::Size>,
    pub gcp: Option<Placement>,
    /// Whether the policy lists the image id even if anybody with a TDX host can run other code under it (ADR 0078).
    pub dangerous_allow_image_id: bool,
}

/// The measured document of an app, and the members of it that a build needs.
#[derive(Clone, Copy)]
pub struct App<'a> {
    pub app_compose: &'a [u8],
    pub name: &'a str,
    pub docker_compose: &'a str,
    /// Whether `allowed_envs` lists a variable.
    pub allows_variable: &'a dyn Fn(&str) -> bool,
}

/// The other inputs of a build. Those of a target that is not built may be missing.
pub struct Inputs<'a> {
    pub images: &'a Source,
    pub enclave: Option<(Kernel, Programs)>,
    pub os: Option<GuestOs>,
    /// With it, the policy names the OS together with the type of machine.
    pub firmware: Option<Firmware>,
    /// The cluster's software roots, DER; none in production.
    pub software_roots: Vec<Vec<u8>>,
    /// Collateral, genesis document and roster, in the order of [`CLUSTER_FILES`]. They are not measured.
    pub cluster_files: [Vec<u8>; 3],
    /// It is not measured either.
    pub sealed_env: Option<Vec<u8>>,
    /// Present exactly if the measured document lists secrets.
    pub sealing: Option<Sealing>,
}

/// The result of a build.
#[derive(Debug)]
pub struct Dist {
    /// [`IDENTITY_FILE`] is the last.
    pub files: Vec<OutputFile>,
    pub nitro: Option<nitro::Identity>,
    pub gcp: Option<gcp::Identity>,
    pub warnings: Vec<String>,
}

/// The part of the policy that allows the OS on Google Cloud.
#[derive(Default)]
struct AllowedOs {
    names: Vec<String>,
    accepts_unmeasured_arguments: bool,
    warning: Option<&'static str>,
}

impl AllowedOs {
    /// A host has two ways into a guest that RTMR1 does not show. Against a boot option only RTMR2 helps, because `BootNext` is not in
    /// RTMR0. Against code in the ACPI tables either RTMR0 or the kernel's sandbox does.
    fn of(os: &GuestOs, identity: &gcp::Identity, settings: &Settings) -> Self {
        let by_image_id = Self { names: vec![identity.image_id.clone()], ..Self::default() };
        if settings.dangerous_allow_image_id {
            let warning = (!os.measures_arguments() || !os.has_aml_sandbox).then_some(UNSAFE_IMAGE_ID);
            Self { accepts_unmeasured_arguments: !os.measures_arguments(), warning, ..by_image_id }
        } else if !os.measures_arguments() {
            Self { warning: Some(OLD_STUB), ..Self::default() }
        } else if !identity.boot_ids.is_empty() {
            Self { names: identity.boot_ids.clone(), ..Self::default() }
        } else if os.has_aml_sandbox {
            by_image_id
        } else {
            Self { warning: Some(NO_SANDBOX), ..Self::default() }
        }
    }
}

/// Builds every target of `settings`. `progress` is told what is being fetched.
///
/// # Errors
/// The first input that is at fault. The compose file is checked before any image is fetched.
pub fn build(app: &App<'_>, settings: &Settings, inputs: &Inputs<'_>, progress: &mut dyn FnMut(String)) -> Result<Dist, DeployError> {
    let (App { name, app_compose, .. }, Settings { app_id, nodes, dstack_nodes, .. }) = (*app, settings);
    check(name, settings)?;
    let compose = Compose::parse(app.docker_compose)?;
    let mut dist =
        Dist { files: vec![OutputFile::new("app-compose.json", app_compose)], nitro: None, gcp: None, warnings: compose.warnings() };
    let sealing = inputs.sealing.as_ref();
    let compose = compose.with_secrets(sealing.map_or(&Default::default(), |sealing| &sealing.manifest)).checked(app.allows_variable)?;
    if let Some(node) = nodes.iter().chain(dstack_nodes).find(|node| node.starts_with("127.") || node.starts_with("localhost:")) {
        dist.warnings.push(format!("no cloud reaches the node {node}; for a real deployment give --node and --dstack-node"));
    }
    let mut recorded = BTreeMap::new();
    if let Some(Sealing { program, files, .. }) = sealing {
        dist.files.extend(files.iter().map(|(name, content)| OutputFile::new(&format!("cluster/{name}"), content.clone())));
        recorded.insert("dstack-util", hex::encode(Digest::of(program).0));
    }
    if let Some(size) = settings.nitro {
        let services = nitro::Services::of(&compose)?;
        let (kernel, programs) = inputs.enclave.as_ref().ok_or_else(|| missing("nitro", "give --kernel and --programs"))?;
        let software_roots = &inputs.software_roots;
        let enclave =
            nitro::Enclave { name, app_id, app_compose, nodes: [nodes, dstack_nodes], software_roots, kernel, programs, size, sealing };
        let (identity, files) = services.build(&enclave, inputs.images, progress)?;
        let supplied = CLUSTER_FILES.iter().zip(&inputs.cluster_files);
        dist.files.extend(supplied.map(|(name, content)| OutputFile::new(&format!("cluster/{name}"), content.clone())));
        dist.files.extend(files);
        dist.nitro = Some(identity);
        let parts = [("kernel", &kernel.image), ("dstack-init", &programs.init), ("dstack-agent", &programs.agent)];
        let parts = parts.into_iter().chain(kernel.modules.iter().map(|(name, module)| (name.as_str(), module)));
        recorded.extend(parts.map(|(name, bytes)| (name, hex::encode(Digest::of(bytes).0))));
    }
    let mut allowed_os = AllowedOs::default();
    if let Some(placement) = &settings.gcp {
        let (os, sealed_env) = (inputs.os.as_ref().ok_or_else(|| missing("gcp", "give --os"))?, inputs.sealed_env.as_deref());
        let firmware = inputs.firmware.as_ref();
        let user_config = sealing.map(|sealing| gcp::user_config(sealing, nodes, &inputs.software_roots)).transpose()?;
        let machine = gcp::Machine { name, app_id, app_compose, listeners: dstack_nodes, sealed_env, user_config, placement, os, firmware };
        let (identity, files) = gcp::build(&compose, &machine, &mut dist.warnings)?;
        allowed_os = AllowedOs::of(os, &identity, settings);
        dist.warnings.extend(allowed_os.warning.map(str::to_owned));
        dist.files.extend(files);
        dist.gcp = Some(identity);
        recorded.insert("os", os.package_sha256.clone());
        recorded.extend(firmware.into_iter().flat_map(|firmware| ["firmware", "machines"].into_iter().zip(firmware.inputs_sha256.clone())));
    }
    let compose_hash = hex::encode(Digest::of(app_compose).0);
    let identity = json!({
        "name": name,
        "app_id": app_id,
        "compose_hash": compose_hash,
        "nitro": dist.nitro,
        "gcp": dist.gcp,
        "inputs": recorded,
        "settings": settings,
    });
    dist.files.push(OutputFile::new("policy.toml", policy(name, settings, &compose_hash, &dist, &allowed_os)));
    dist.files.push(OutputFile::new(IDENTITY_FILE, format!("{identity:#}\n")));
    Ok(dist)
}

/// These values go into scripts and units.
fn check(name: &str, settings: &Settings) -> Result<(), DeployError> {
    if !gcp::is_app_name(name) {
        let fix = "give --name: a lower-case letter, and then up to 35 of them, digits and hyphens";
        return Err(DeployError::input("name", format!("{name:?} cannot name a cloud's resources"), fix));
    }
    if !hex::decode(&settings.app_id).is_ok_and(|bytes| bytes.len() == 20) {
        return Err(DeployError::input("app id", "is not 40 hex digits", "give the id that the first build printed"));
    }
    if let Some(node) = settings.nodes.iter().chain(&settings.dstack_nodes).find(|node| !nitro::is_address(node)) {
        return Err(DeployError::input("node", format!("{node:?} is no address"), "give HOST:PORT in lower case"));
    }
    match &settings.gcp {
        Some(_) if settings.dstack_nodes.is_empty() => Err(missing("gcp", "give --dstack-node for the [dstack] listener of each node")),
        Some(placement) => placement.check(),
        None if settings.nitro.is_some() => Ok(()),
        None => Err(DeployError::input("settings", "name no target", "give --target")),
    }
}

fn missing(target: &str, fix: &'static str) -> DeployError {
    DeployError::input(format!("target {target}"), "an input is missing", fix)
}

/// The file for `dstack policy propose`. A JSON list of plain strings is valid TOML.
fn policy(name: &str, settings: &Settings, compose_hash: &str, dist: &Dist, allowed_os: &AllowedOs) -> String {
    let enclave = dist.nitro.as_ref().map(|nitro| nitro.image_hash.as_str());
    let platforms = Vec::from_iter(enclave.map(|_| "nitro").into_iter().chain(dist.gcp.as_ref().map(|_| "gcp-tdx")));
    let compose_hashes = Vec::from_iter(enclave.into_iter().chain(dist.gcp.as_ref().map(|_| compose_hash)));
    let os_images = Vec::from_iter(enclave.into_iter().chain(allowed_os.names.iter().map(String::as_str)));
    let [platforms, compose_hashes, os_images] = [platforms, compose_hashes, os_images].map(|list| json!(list));
    // Only the dstack listeners certify keys.
    let classes = if settings.dstack_nodes.is_empty() { json!(["disk", "env", "k256"]) } else { json!(["disk", "env", "k256", "p256"]) };
    let mut text = format!(
        "# Made by `dstack build`. A proposal replaces the whole policy, so add the hashes of versions that still run.\n\
         app_id = \"{}\"\nname = \"{name}\"\nplatforms = {platforms}\ncompose_hashes = {compose_hashes}\nos_images = {os_images}\n\
         classes = {classes}\n",
        settings.app_id
    );
    if dist.gcp.is_some() {
        text += "# dstack's guest OS asks in legacy mode, in which the node that answers sees the keys.\nallow_legacy = true\n";
    }
    if allowed_os.accepts_unmeasured_arguments {
        text += "accept_unmeasured_arguments = true\n";
    }
    if let Some(warning) = allowed_os.warning {
        text += &format!("# Note: {warning}.\n");
    }
    text
}
