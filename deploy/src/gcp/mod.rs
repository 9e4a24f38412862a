//! The target Google Cloud: the disks of a confidential VM with dstack's guest OS, and the scripts that make and remove it.
//!
//! Docker runs the compose file there, so all of its specification holds.
//! Source: dstack/util-and-deploy.md §8 and §11; ADR 0067.

pub(crate) mod authenticode;
pub(crate) mod disk;
mod firmware;
mod os;
pub(crate) mod registers;
mod secrets;
pub(crate) mod terraform;
mod uki;

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};

pub use firmware::Firmware;
pub use os::GuestOs;
pub(crate) use secrets::user_config;
pub use secrets::{pre_launch_script, replace_files};

use crate::compose::{Compose, Port, entries};
use crate::output::fill;
use crate::{DeployError, OutputFile};

/// Leaves room for suffixes within Google's 63 characters.
const NAME_BYTES_MAX: usize = 36;
const SHARED_LABEL: [u8; 11] = *b"DSTACKSHR  ";

/// Where the machine is made, and how large it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Placement {
    pub project: String,
    pub zone: String,
    pub machine_type: String,
    pub data_gb: u32,
}

/// What the host gives to the machine.
pub(crate) struct Machine<'a> {
    pub(crate) name: &'a str,
    pub(crate) app_id: &'a str,
    pub(crate) app_compose: &'a [u8],
    /// `host:port` of the nodes' dstack listeners.
    pub(crate) listeners: &'a [String],
    pub(crate) sealed_env: Option<&'a [u8]>,
    /// The `.user-config` of an app with secrets.
    pub(crate) user_config: Option<Vec<u8>>,
    pub(crate) placement: &'a Placement,
    pub(crate) os: &'a GuestOs,
    pub(crate) firmware: Option<&'a Firmware>,
}

/// The member `gcp` of `identity.json`, in hex.
#[derive(Debug, Clone, Serialize)]
pub struct Identity {
    /// The name of the OS on any machine.
    pub image_id: String,
    /// Its names on this type of machine, by the values of `rtmr0`. There are none without the firmware.
    pub boot_ids: Vec<String>,
    pub rtmr0: Vec<String>,
    pub rtmr1: String,
    pub rtmr2: String,
    /// dstack's own name of the OS. Only the host's TPM attests it.
    pub os_image_hash: String,
}

impl Placement {
    /// Refuses what gcloud would refuse by its form.
    pub(crate) fn check(&self) -> Result<(), DeployError> {
        let zone: Vec<&str> = self.zone.split('-').collect();
        let is_zone = matches!(zone[..], [_, region, letter] if region.ends_with(|c: char| c.is_ascii_digit()) && letter.len() == 1);
        let rules = [
            ("project", &self.project, self.project.len() >= 6 && is_name(&self.project, 30), "give its id, such as my-project-123"),
            ("zone", &self.zone, is_zone && is_name(&self.zone, 63), "give a zone such as us-central1-a"),
            ("machine type", &self.machine_type, is_name(&self.machine_type, 63), "give a type with TDX, such as c3-standard-4"),
            ("size of the data disk", &self.data_gb.to_string(), (10..=65_536).contains(&self.data_gb), "give 10 to 65536 GB"),
        ];
        let broken = rules.into_iter().find(|(.., holds, _)| !holds);
        broken.map_or(Ok(()), |(what, got, _, fix)| Err(DeployError::input(what, format!("Google Cloud does not accept {got:?}"), fix)))
    }
}

/// Whether `name` can begin the names of an app's resources, on either cloud.
pub(crate) fn is_app_name(name: &str) -> bool {
    is_name(name, NAME_BYTES_MAX)
}

/// A label of RFC 1035 in lower case.
pub(crate) fn is_name(name: &str, bytes_max: usize) -> bool {
    let is_part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    name.len() <= bytes_max && name.starts_with(|c: char| c.is_ascii_lowercase()) && !name.ends_with('-') && name.chars().all(is_part)
}

pub(crate) fn build(
    compose: &Compose<'_>,
    machine: &Machine<'_>,
    warnings: &mut Vec<String>,
) -> Result<(Identity, Vec<OutputFile>), DeployError> {
    let Machine { name, placement, os, .. } = machine;
    let mut ports = BTreeSet::new();
    for (service, definition) in compose.services() {
        for entry in entries(definition.get("ports")) {
            match Port::parse(entry) {
                Some(port) => ports.extend((!port.address.is_loopback()).then_some(port.published)),
                None => warnings.push(format!("up.sh opens no firewall for the port {entry} of service {service}")),
            }
        }
    }
    // Resources are named after the disk without its secrets, so that a rotation is no other build.
    let mut shared = shared_disk(machine, None)?;
    let rules = Vec::from_iter(ports.iter().map(|port| format!("tcp:{port}"))).join(",");
    let (os_id, shared_sha256) = (short(&os.package_sha256), hex::encode(Sha256::digest(&shared)));
    let values = [
        ("NAME", *name),
        ("PROJECT", &placement.project),
        ("ZONE", &placement.zone),
        ("MACHINE_TYPE", &placement.machine_type),
        ("DATA_GB", &placement.data_gb.to_string()),
        ("PACKAGE_SHA256", &os.package_sha256),
        ("DISK_PATH", &os.disk_path),
        ("OS", os_id),
        ("SHARED", short(&shared_sha256)),
        ("RULES", &rules),
    ];
    let mut files = Vec::new();
    if let Some(user_config) = machine.user_config.clone() {
        shared = shared_disk(machine, Some(&user_config))?;
        files.push(OutputFile::new("gcp/user-config.json", user_config));
        files.push(OutputFile::new("gcp/rotate.sh", script(include_str!("templates/rotate.sh"), &values)));
    }
    files.extend([
        OutputFile::new("gcp/shared.raw", shared),
        OutputFile::new("gcp/data.raw", disk::empty_disk("dstack-data")),
        OutputFile::new("gcp/up.sh", script(include_str!("templates/up.sh"), &values)),
        OutputFile::new("gcp/down.sh", script(include_str!("templates/down.sh"), &values)),
        resources(machine, [os_id, short(&shared_sha256)], ports),
    ]);
    let rtmr0 = machine.firmware.map(|firmware| firmware.rtmr0s(&placement.machine_type)).transpose()?.unwrap_or_default();
    let boot_ids = BTreeSet::from_iter(rtmr0.iter().map(|rtmr0| dstack_attest::gcp::boot_id(rtmr0, &os.rtmr1(), &os.rtmr2)));
    let identity = Identity {
        image_id: hex::encode(os.image_id()),
        boot_ids: boot_ids.iter().map(hex::encode).collect(),
        rtmr0: rtmr0.iter().map(hex::encode).collect(),
        rtmr1: hex::encode(os.rtmr1()),
        rtmr2: hex::encode(os.rtmr2),
        os_image_hash: os.os_image_hash.clone(),
    };
    Ok((identity, files))
}

/// The part of a hash that is in the names of resources.
pub(crate) fn short(hash: &str) -> &str {
    hash.get(..12).unwrap_or(hash)
}

/// Fills a template, whose line `@COMMON@` stands for the functions that the scripts for Google Cloud share.
pub(crate) fn script(template: &str, values: &[(&str, &str)]) -> String {
    fill(&template.replace("@COMMON@\n", include_str!("templates/common.sh")), values)
}

/// What `up.sh` makes after the images, for Terraform. Like the script it does not replace the machine, whose TPM may hold the disk's key.
fn resources(machine: &Machine<'_>, [os, shared]: [&str; 2], ports: BTreeSet<u16>) -> OutputFile {
    let Machine { name, placement: Placement { project, zone, machine_type, data_gb }, .. } = machine;
    let disks = ["data", "shared"].map(|disk| format!("{name}-{disk}"));
    let mut instance = terraform::instance(name, zone, machine_type, name, &format!("{name}-os-{os}"));
    instance.insert("attached_disk".to_owned(), json!(disks.each_ref().map(|disk| terraform::attached(disk))));
    instance.insert("labels".to_owned(), json!({"dstack-build": format!("{os}-{shared}")}));
    instance.insert("lifecycle".to_owned(), json!({"prevent_destroy": true}));
    let [data_disk, shared_disk] = &disks;
    let mut all = vec![
        terraform::data_disk(data_disk, zone, *data_gb, Some(data_disk)),
        terraform::data_disk(shared_disk, zone, 10, Some(&format!("{shared_disk}-{shared}"))),
        ("google_compute_instance", instance.into()),
    ];
    all.extend((!ports.is_empty()).then(|| terraform::firewall(&format!("{name}-ports"), name, ports)));
    terraform::file(project, all)
}

fn shared_disk(machine: &Machine<'_>, user_config: Option<&[u8]>) -> Result<Vec<u8>, DeployError> {
    let Machine { name, app_id, placement, os, .. } = machine;
    let mut vm_config = json!({"spec_version": 2, "os_image_hash": os.os_image_hash});
    if let (Some(members), Some(measurement)) = (vm_config.as_object_mut(), &os.measurement) {
        members.insert("gcp_measurement".to_owned(), measurement.clone());
    }
    let urls = Vec::from_iter(machine.listeners.iter().map(|address| format!("https://{address}")));
    let config = json!({"kms_urls": urls, "gateway_urls": [], "vm_config": vm_config.to_string()}).to_string();
    // The disk key depends on the seed, so it must be the same in every build for this machine. The host knows it anyway.
    let seed = Sha256::digest(format!("DKMS-V1-INSTANCE {app_id} {} {name}", placement.project));
    let instance = json!({"instance_id_seed": hex::encode(seed.split_at(20).0), "app_id": app_id}).to_string();
    let files =
        [("app-compose.json", machine.app_compose), (".sys-config.json", config.as_bytes()), (".instance_info", instance.as_bytes())];
    let optional = [(".sealed-env", machine.sealed_env), (secrets::USER_CONFIG, user_config)];
    let files = Vec::from_iter(files.into_iter().chain(optional.into_iter().filter_map(|(name, bytes)| Some((name, bytes?)))));
    disk::fat(SHARED_LABEL, &files).map_err(|error| DeployError::input("the shared disk", error, "make the compose file smaller"))
}

/// A file of the vectors, or `None` where there are none.
#[cfg(test)]
fn vector(path: &str) -> Option<Vec<u8>> {
    let beside = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/vectors");
    let bytes = std::fs::read(std::env::var_os("DSTACK_VECTORS").map_or(beside, Into::into).join(path)).ok();
    if bytes.is_none() {
        assert!(std::env::var_os("CI").is_none(), "the vectors have to be there in CI: set DSTACK_VECTORS");
        println!("skipped: no vectors");
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_that_gcloud_would_refuse_is_named() {
        let placement = |project: &str, zone: &str| {
            Placement { project: project.to_owned(), zone: zone.to_owned(), machine_type: "c3-standard-4".to_owned(), data_gb: 20 }.check()
        };
        placement("my-project-1", "europe-west4-a").unwrap();
        for project in ["My Project", "abc", "1project", "project-", "p; rm -rf x"] {
            assert!(placement(project, "us-central1-a").unwrap_err().to_string().starts_with("project: Google Cloud does not accept"));
        }
        for zone in ["us-central1", "us-central-a", "US-central1-a", "us-central1-$"] {
            assert!(placement("my-project", zone).unwrap_err().to_string().starts_with("zone: "), "{zone}");
        }
    }
}
