//! `show`: the device's description and dstack's `AppInfo`, as one line of JSON.
//!
//! The output is unverified.

use dstack_protocol::Platform;
use dstack_protocol::codec::sha256;
use serde_json::json;

use crate::commands::app_info;
use crate::machine::Machine;

pub fn run(machine: &Machine) -> anyhow::Result<String> {
    let device = machine.device();
    let description = device.describe()?;
    let measurement = &description.measurement;
    let mut shown = json!({
        "platform": device.platform().name(),
        "software": device.is_software(),
        "measurement": hex::encode(measurement),
        "platform_identity": hex::encode(&description.platform_identity),
    });
    if let Some(members) = shown.as_object_mut() {
        if device.platform() == Platform::Nitro {
            // For an enclave, a policy lists this hash both as OS image and as compose hash.
            members.insert("image_hash".to_owned(), hex::encode(sha256(&[measurement])).into());
        }
        members.extend(app_info::of_evidence(&device.evidence([0; 64])?)?);
    }
    Ok(shown.to_string())
}
