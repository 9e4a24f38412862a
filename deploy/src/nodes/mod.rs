//! From `nodes.toml` to the machines of a cluster: a disk image for each cloud, the names that its nodes will prove, and scripts.
//!
//! The nodes' configuration is a file of the image, so the names cover it. The list of machines is not, so adding one changes no name.
//! Source: ADR 0068; `docs/deploy.md` is the guide.

mod deployment;
mod image;
mod scripts;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::json;

pub use deployment::{Cloud, Deployment, Node, Operators};
pub use image::Parts;

use crate::{DeployError, IDENTITY_FILE, OutputFile};

/// The content of `identity.json`: all that `dstack cluster form` needs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Identity {
    pub ca_algorithm: String,
    pub timelock_s: u64,
    pub operators: Operators,
    /// Paths in the output folder.
    pub software_roots: Vec<String>,
    pub nodes: Vec<Expected>,
    /// The image of each cloud that has a node.
    pub images: BTreeMap<Cloud, Measured>,
    /// SHA-256 of each part, in hex.
    pub inputs: BTreeMap<String, String>,
}

/// What a machine must prove.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Expected {
    pub name: String,
    pub cloud: Cloud,
    /// The cluster's name, the cloud, its project and the zone, by which the scripts find the machine.
    pub place: String,
    /// Its image name, in hex.
    pub measurement: String,
    /// Further names of its dstack listener.
    pub hosts: Vec<String>,
    /// `HOST:PORT PLATFORM_IDENTITY` on a host of one's own. For a cloud, `up.sh` writes this line to `machines/NAME`.
    pub machine: Option<String>,
}

/// What the boot of an image leaves behind, in hex.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Measured {
    pub disk_sha256: String,
    /// SHA-384 of the partition table, the loader with its sections, the kernel, the kernel's arguments, and the ramdisk.
    pub digests: [String; 5],
    /// RTMR1 and RTMR2, or on AWS PCR2 and PCR4.
    pub registers: [String; 2],
    /// On Google Cloud, PCR2 of the vTPM's SHA-256 bank.
    pub vtpm_pcr2: Option<String>,
}

/// The result of [`build`].
#[derive(Debug)]
pub struct Built {
    pub files: Vec<OutputFile>,
    pub identity: Identity,
    pub warnings: Vec<String>,
}

/// Builds the images and scripts of `deployment`. `software_roots` are the DER files that it names.
///
/// # Errors
/// [`DeployError::Input`] names the part that is at fault.
pub fn build(deployment: &Deployment, parts: &Parts, software_roots: &[Vec<u8>]) -> Result<Built, DeployError> {
    let root_paths = Vec::from_iter((0..software_roots.len()).map(|number| format!("roots/software-root-{number}.der")));
    let roots = Vec::from_iter(root_paths.iter().zip(software_roots).map(|(path, der)| OutputFile::new(path, der.clone())));
    let (mut files, mut images, mut ids) = (roots.clone(), BTreeMap::new(), BTreeMap::new());
    for cloud in BTreeSet::from_iter(deployment.nodes.iter().map(|node| deployment.cloud_of(node))) {
        let image = image::build(deployment, cloud, parts, &roots)?;
        ids.insert(cloud, hex::encode(image.id));
        images.insert(cloud, image.measured);
        files.push(OutputFile::new(&format!("{cloud}/node.toml"), image.config));
        files.push(OutputFile::new(&format!("{cloud}/disk.raw"), image.disk));
    }
    let expected = |node: &Node| {
        let (cloud, id) = (deployment.cloud_of(node), ids.get(&deployment.cloud_of(node)).cloned().unwrap_or_default());
        let project = if cloud == Cloud::Gcp { deployment.project_of(node) } else { "-" };
        let suffix = node.mrtd.as_deref().or_else(|| images.get(&cloud)?.vtpm_pcr2.as_deref()).unwrap_or_default();
        Expected {
            name: node.name.clone(),
            cloud,
            place: format!("{}/{cloud}/{project}/{}", deployment.name, node.zone),
            // The image measures no compose hash.
            measurement: format!("{id}{}{}", "00".repeat(32), suffix.to_ascii_lowercase()),
            hosts: node.hosts.clone(),
            machine: node.address.as_ref().zip(node.platform_identity.as_ref()).map(|(address, identity)| format!("{address} {identity}")),
        }
    };
    files.extend(scripts::files(deployment, &images));
    let identity = Identity {
        ca_algorithm: deployment.ca_algorithm.clone(),
        timelock_s: deployment.timelock_s,
        operators: deployment.operators.clone(),
        software_roots: root_paths,
        nodes: deployment.nodes.iter().map(expected).collect(),
        images,
        inputs: parts.hashes(),
    };
    files.push(OutputFile::new(IDENTITY_FILE, format!("{:#}\n", json!(identity))));
    Ok(Built { files, identity, warnings: deployment.warnings() })
}
