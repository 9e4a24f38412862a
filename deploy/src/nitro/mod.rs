//! The target AWS Nitro: an enclave image, and the units and scripts of its parent.
//!
//! The first ramdisk has `dstack-init` and the kernel's modules. The second has the agent, the services and their plan. Collateral is in
//! neither, because it expires within a month: the parent supplies it.
//! Source: ADR 0067.

pub mod eif;
mod kernel;
mod service;
mod subset;

use std::collections::BTreeSet;

use dstack_init::machine::MODULES;
use dstack_init::plan::{self, CLUSTER_FOLDER, Condition, FILES_PORT, PROXY_PORT, Plan};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use kernel::{COMMAND_LINE, Kernel, Programs};
pub(crate) use subset::is_address;

use self::subset::Subset;
use crate::compose::Compose;
use crate::image::Source;
use crate::output::fill;
use crate::secrets::{self, Sealing};
use crate::tree::Tree;
use crate::{DeployError, OutputFile};

/// The enclave's address on its parent's vsock.
const CID: u32 = 16;
/// Limit on the files of all services together.
const RAMDISK_BYTES_MAX: u64 = 4 << 30;

/// What an enclave takes of its parent. It is not measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Size {
    pub cpus: u16,
    /// Memory for the services, beyond four times the image, which AWS demands.
    pub memory_mib: u32,
}

/// What goes into an enclave besides its services.
pub(crate) struct Enclave<'a> {
    pub(crate) name: &'a str,
    pub(crate) app_id: &'a str,
    pub(crate) app_compose: &'a [u8],
    /// `host:port` of the nodes, and of their dstack listeners.
    pub(crate) nodes: [&'a [String]; 2],
    pub(crate) software_roots: &'a [Vec<u8>],
    pub(crate) kernel: &'a Kernel,
    pub(crate) programs: &'a Programs,
    pub(crate) size: Size,
    pub(crate) sealing: Option<&'a Sealing>,
}

/// The member `nitro` of `identity.json`: the measurements in hex, and what a parent must provide.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Identity {
    pub pcr0: String,
    pub pcr1: String,
    pub pcr2: String,
    /// What a policy lists, both as compose hash and as OS image.
    pub image_hash: String,
    pub memory_mib: u64,
    /// Each `host:port` that the enclave connects to.
    pub allow: BTreeSet<String>,
    /// The address on the parent and the port in the enclave of each published port.
    pub publish: Vec<(String, u16)>,
}

/// The checked part of a compose file that an enclave runs.
pub(crate) struct Services<'a>(&'a Compose<'a>, Subset);

impl<'a> Services<'a> {
    pub(crate) fn of(compose: &'a Compose<'a>) -> Result<Self, DeployError> {
        Ok(Self(compose, Subset::of(compose)?))
    }

    pub(crate) fn build(
        &self,
        enclave: &Enclave<'_>,
        source: &Source,
        progress: &mut dyn FnMut(String),
    ) -> Result<(Identity, Vec<OutputFile>), DeployError> {
        let Self(_, subset) = self;
        let mut app = self.ramdisk(enclave.sealing, source, progress)?;
        app.add(plan::AGENT, 0o755, enclave.programs.agent.clone());
        app.add("dstack/app-compose.json", 0o644, enclave.app_compose.to_vec());
        add_agent_config(&mut app, enclave);
        if let Some(sealing) = enclave.sealing {
            let mut add = |name: &str, mode, content| app.add(&format!("{}/{name}", plan::UTIL_FOLDER), mode, content);
            add("dstack-util", 0o755, sealing.program.clone());
            add("app-compose.json", 0o644, enclave.app_compose.to_vec());
            secrets::cluster_files(enclave.nodes[0], enclave.software_roots).for_each(|(name, content)| add(&name, 0o644, content));
        }
        app.add(plan::LAST_FILE, 0o644, plan::LAST_FILE.into());
        let mut boot = Tree::default();
        boot.add("init", 0o755, enclave.programs.init.clone());
        boot.add_folder(MODULES.trim_start_matches('/').as_bytes());
        enclave.kernel.modules.iter().for_each(|(name, module)| boot.add(&format!("{MODULES}/{name}"), 0o644, module.clone()));

        let build = json!({"BuildTime": "1970-01-01T00:00:00Z", "BuildTool": "dstack", "BuildToolVersion": "1", "OperatingSystem": "Linux", "KernelVersion": ""});
        let metadata =
            json!({"ImageName": enclave.name, "ImageVersion": "1", "BuildMetadata": build, "DockerInfo": {}, "CustomMetadata": {}});
        let image = eif::Image {
            kernel: enclave.kernel.image.clone(),
            command_line: enclave.kernel.command_line.clone(),
            metadata: metadata.to_string(),
            ramdisks: [boot, app].map(|tree| tree.ramdisk()).into(),
        };
        let (pcrs, file) = (image.pcrs(), image.to_bytes());
        let identity = Identity {
            pcr0: hex::encode(pcrs.pcr0),
            pcr1: hex::encode(pcrs.pcr1),
            pcr2: hex::encode(pcrs.pcr2),
            image_hash: hex::encode(pcrs.image_hash()),
            memory_mib: (((file.len() as u64 * 4) >> 20) + u64::from(enclave.size.memory_mib)).next_multiple_of(256),
            allow: enclave.nodes.into_iter().flatten().chain(&subset.egress).cloned().collect(),
            publish: subset.ports.iter().map(|port| (format!("{}:{}", port.address, port.published), port.target)).collect(),
        };
        let files = [OutputFile::new("nitro/app.eif", file)].into_iter().chain(parent_files(enclave, &identity)).collect();
        Ok((identity, files))
    }

    /// The services' files and their plan.
    fn ramdisk(&self, sealing: Option<&Sealing>, source: &Source, progress: &mut dyn FnMut(String)) -> Result<Tree, DeployError> {
        let (Self(compose, subset), mut tree) = (self, Tree::default());
        let ports: BTreeSet<u16> = subset.ports.iter().map(|port| port.target).collect();
        let sealed_files = sealing.map(|sealing| sealing.manifest.keys().flat_map(|name| dstack_env::secrets::file_names(name)).collect());
        let mut plan = Plan {
            services: Default::default(),
            ports: ports.into_iter().collect(),
            egress: subset.egress.iter().cloned().collect(),
            sealed_files,
        };
        let names: Vec<&str> = subset.services.keys().map(String::as_str).collect();
        for (name, definition) in &subset.services {
            let (reference, digest) = compose.locked_image(name)?;
            progress(format!("image {reference}"));
            let service = service::install(&mut tree, name, &names, definition, source.unpack(&reference, digest)?);
            let service = service.map_err(|why| compose.refuse(&["services", name], why, "compare the service with its image"))?;
            if tree.size_bytes() > RAMDISK_BYTES_MAX {
                return Err(compose.refuse(&["services", name], "the services have more than 4 GiB of files", "use smaller images"));
            }
            plan.services.insert(name.clone(), service);
        }
        for (name, service) in &plan.services {
            let lacks_check = |other: &String| plan.services.get(other).is_some_and(|other| other.health_check.is_none());
            if let Some((other, _)) = service.depends_on.iter().find(|(other, when)| **when == Condition::Healthy && lacks_check(other)) {
                return Err(compose.refuse(&["services", name, "depends_on"], format!("{other} has no health check"), "give it one"));
            }
        }
        tree.add(plan::PLAN, 0o644, json!(plan).to_string().into_bytes());
        Ok(tree)
    }
}

/// A JSON list of plain strings is valid TOML.
fn add_agent_config(tree: &mut Tree, enclave: &Enclave<'_>) {
    let mut roots = Vec::new();
    for (number, der) in enclave.software_roots.iter().enumerate() {
        let path = format!("/dstack/software-root-{number}.der");
        tree.add(&path, 0o644, der.clone());
        roots.push(path);
    }
    let [nodes, listeners] = enclave.nodes.map(|addresses| json!(Vec::from_iter(addresses.iter().map(|one| format!("https://{one}")))));
    let values = [
        ("NODES", &*nodes.to_string()),
        ("LISTENERS", &listeners.to_string()),
        ("CLUSTER", CLUSTER_FOLDER),
        ("SOCKET", plan::SOCKET),
        ("APP_ID", enclave.app_id),
        ("ROOTS", &json!(roots).to_string()),
    ];
    tree.add(plan::AGENT_CONFIG, 0o644, fill(include_str!("templates/agent.toml"), &values).into_bytes());
}

fn parent_files(enclave: &Enclave<'_>, identity: &Identity) -> [OutputFile; 5] {
    let allow = identity.allow.iter().map(|target| format!(" --allow {target}"));
    let publish = identity.publish.iter().map(|(address, port)| format!(" --publish tcp:{address}=vsock:{CID}:{port}"));
    let forward = format!("--listen vsock:{PROXY_PORT}{} --share vsock:{FILES_PORT}=", String::from_iter(allow.chain(publish)));
    let values = [
        ("NAME", enclave.name),
        ("FORWARD", &forward),
        ("CID", &CID.to_string()),
        ("MEMORY", &identity.memory_mib.to_string()),
        ("CPUS", &enclave.size.cpus.to_string()),
        ("PCR0", &identity.pcr0),
    ];
    [
        ("nitro/up.sh", include_str!("templates/up.sh")),
        ("nitro/down.sh", include_str!("templates/down.sh")),
        ("nitro/allocator.yaml", include_str!("templates/allocator.yaml")),
        ("nitro/dstack-forward.service", include_str!("templates/dstack-forward.service")),
        ("nitro/dstack-enclave.service", include_str!("templates/dstack-enclave.service")),
    ]
    .map(|(path, template)| OutputFile::new(path, fill(template, &values)))
}
