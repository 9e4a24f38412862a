//! Resources of Terraform's provider for Google Cloud, in its JSON syntax.
//!
//! They refer to images by name, because importing one needs an archive that `up.sh --images` makes.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::OutputFile;

/// The type of a resource, and its arguments. Its `name` is also its name in Terraform.
pub(crate) type Resource = (&'static str, Value);

const FIREWALL: &str = "google_compute_firewall";

pub(crate) fn file(project: &str, resources: Vec<Resource>) -> OutputFile {
    let mut by_type = BTreeMap::<_, Map<_, _>>::new();
    for (kind, arguments) in resources {
        let text = |key: &str| arguments.get(key).and_then(Value::as_str);
        let name = text("name").unwrap_or_default();
        // Each project has a firewall rule of the same name, to which no other resource refers.
        let label = match text("project") {
            Some(own) if kind == FIREWALL && own != project => format!("{name}-{own}"),
            _ => name.to_owned(),
        };
        by_type.entry(kind).or_default().insert(label, arguments);
    }
    let providers = json!({"google": {"source": "hashicorp/google", "version": ">= 6.0"}});
    let all = json!({"terraform": {"required_providers": providers}, "provider": {"google": {"project": project}}, "resource": by_type});
    OutputFile::new("main.tf.json", format!("{all:#}\n"))
}

pub(crate) fn in_project((kind, mut arguments): Resource, project: &str) -> Resource {
    if let Some(members) = arguments.as_object_mut() {
        members.insert("project".to_owned(), json!(project));
    }
    (kind, arguments)
}

/// Opens TCP ports of the machines with `tag` to everybody.
pub(crate) fn firewall(name: &str, tag: &str, ports: impl IntoIterator<Item = u16>) -> Resource {
    let allow = json!({"protocol": "tcp", "ports": Vec::from_iter(ports.into_iter().map(|port| port.to_string()))});
    (FIREWALL, json!({"name": name, "network": "default", "source_ranges": ["0.0.0.0/0"], "target_tags": [tag], "allow": allow}))
}

pub(crate) fn data_disk(name: &str, zone: &str, size_gb: u32, image: Option<&str>) -> Resource {
    let lifecycle = json!({"prevent_destroy": true});
    (
        "google_compute_disk",
        json!({"name": name, "zone": zone, "type": "pd-balanced", "size": size_gb, "image": image, "lifecycle": lifecycle}),
    )
}

/// The arguments of a TDX machine that boots `image`, and has the disk `NAME-data`.
pub(crate) fn instance(name: &str, zone: &str, machine_type: &str, tag: &str, image: &str) -> Map<String, Value> {
    let arguments = [
        ("name", json!(name)),
        ("zone", json!(zone)),
        ("machine_type", json!(machine_type)),
        ("tags", json!([tag])),
        ("confidential_instance_config", json!({"confidential_instance_type": "TDX"})),
        ("shielded_instance_config", json!({"enable_secure_boot": false, "enable_vtpm": true})),
        ("scheduling", json!({"on_host_maintenance": "TERMINATE", "automatic_restart": true})),
        ("boot_disk", json!({"device_name": "boot", "initialize_params": {"image": image, "size": 10, "type": "pd-balanced"}})),
        ("attached_disk", json!([attached(&format!("{name}-data"))])),
        ("network_interface", json!({"network": "default", "nic_type": "GVNIC", "access_config": {}})),
    ];
    arguments.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

pub(crate) fn attached(disk: &str) -> Value {
    json!({"source": format!("${{google_compute_disk.{disk}.id}}")})
}
