//! The scripts, units and Terraform configuration that make and remove the machines.
//!
//! Never: includes a value that [`Deployment`] has not checked.

use std::collections::BTreeMap;

use serde_json::json;

use super::{Cloud, Deployment, Measured, Node};
use crate::OutputFile;
use crate::gcp::{script, short, terraform};
use crate::output::fill;

pub(super) fn files(deployment: &Deployment, images: &BTreeMap<Cloud, Measured>) -> Vec<OutputFile> {
    let data_gb = deployment.data_gb.to_string();
    let common = [("NAME", deployment.name.as_str()), ("DATA_GB", &data_gb)];
    let step = |node: &Node| {
        let (Node { name, zone, .. }, cloud) = (node, deployment.cloud_of(node));
        format!("    [ \"${{only:-{name}}}\" != {name} ] || sh \"$here/{cloud}/node.sh\" \"$1\" {name} {zone}\n")
    };
    let (forwards, backwards) =
        (String::from_iter(deployment.nodes.iter().map(step)), String::from_iter(deployment.nodes.iter().rev().map(step)));
    let names = Vec::from_iter(deployment.nodes.iter().map(|node| node.name.as_str())).join(" | ");
    let mut files = Vec::new();
    for (path, template, each) in [
        ("up.sh", include_str!("templates/up.sh"), &forwards),
        ("down.sh", include_str!("templates/down.sh"), &backwards),
        ("upgrade.sh", include_str!("templates/upgrade.sh"), &forwards),
    ] {
        files.push(OutputFile::new(path, fill(template, &[&common[..], &[("EACH", each), ("NAMES", &names)]].concat())));
    }
    let projects = deployment.nodes_on(Cloud::Gcp).map(|node| format!("{}) project={} ;;\n", node.name, deployment.project_of(node)));
    let profile = |node: &Node| Some(format!("{}) export AWS_PROFILE={} ;;\n", node.name, node.profile.as_ref()?));
    let (projects, profiles) = (String::from_iter(projects), String::from_iter(deployment.nodes_on(Cloud::Aws).filter_map(profile)));
    for (cloud, image) in images {
        let values = [
            ("BUILD", short(&image.disk_sha256)),
            ("DISK_SHA256", &image.disk_sha256),
            ("PROJECT", &deployment.gcp.project),
            ("PROJECTS", &projects),
            ("PROFILES", &profiles),
            ("MACHINE_TYPE", &deployment.gcp.machine_type),
            ("INSTANCE_TYPE", &deployment.aws.instance_type),
        ];
        let template = match cloud {
            Cloud::Gcp => include_str!("templates/gcp.sh"),
            Cloud::Aws => include_str!("templates/aws.sh"),
            Cloud::Tdx => include_str!("templates/tdx.sh"),
        };
        files.push(OutputFile::new(&format!("{cloud}/node.sh"), script(template, &[&common[..], &values].concat())));
    }
    for node in deployment.nodes_on(Cloud::Tdx) {
        let port = node.address.as_deref().and_then(|address| address.rsplit(':').next()).unwrap_or_default();
        let unit = fill(include_str!("templates/tdx.service"), &[("NODE", &node.name), ("PORT", port), ("DATA_GB", &data_gb)]);
        files.push(OutputFile::new(&format!("tdx/dstack-kms-{}.service", node.name), unit));
    }
    files.extend(images.get(&Cloud::Gcp).map(|image| resources(deployment, short(&image.disk_sha256))));
    files
}

/// What `gcp/node.sh up` makes. A seat belongs to an instance, so Terraform must never replace one, or undo what the scripts change.
fn resources(deployment: &Deployment, build: &str) -> OutputFile {
    let (name, mut all) = (&deployment.name, Vec::new());
    for machine @ Node { name: node, zone, .. } in deployment.nodes_on(Cloud::Gcp) {
        let region = zone.rsplit_once('-').map(|(region, _)| region);
        let mut own = vec![terraform::firewall(&format!("{name}-nodes"), name, [7001, 8000])];
        own.push(("google_compute_address", json!({"name": node, "region": region})));
        own.push(terraform::data_disk(&format!("{node}-data"), zone, deployment.data_gb, None));
        let mut instance = terraform::instance(node, zone, &deployment.gcp.machine_type, name, &format!("{name}-{build}"));
        let address = format!("${{google_compute_address.{node}.address}}");
        instance.extend([
            ("labels".to_owned(), json!({"dstack-cluster": name, "dstack-build": build, "dstack-stage": "trial"})),
            ("network_interface".to_owned(), json!({"network": "default", "nic_type": "GVNIC", "access_config": {"nat_ip": address}})),
            ("lifecycle".to_owned(), json!({"prevent_destroy": true, "ignore_changes": "all"})),
        ]);
        own.push(("google_compute_instance", instance.into()));
        all.extend(own.into_iter().map(|resource| terraform::in_project(resource, deployment.project_of(machine))));
    }
    let first_project = deployment.nodes_on(Cloud::Gcp).next().map(|node| deployment.project_of(node));
    terraform::file(first_project.unwrap_or_default(), all)
}
