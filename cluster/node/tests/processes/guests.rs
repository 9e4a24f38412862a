//! Attacks on an app's keys by the guest's host and by one of its containers.

use dstack_protocol::release::KeyClass;
use dstack_protocol::{ClusterId, RefusalCode};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_testkit::cluster::process::run;
use dstack_testkit::cluster::{Agent, AgentSpec, App, Cluster, MachineKind, value};
use dstack_testkit::guest_image;
use serde_json::{Value, json};

use crate::dstack::{Guests, permitted, soon, spec};
use crate::workload::{Workload, compose_file, key_request, runtime};

#[test]
fn g1_g3_neither_a_guests_host_nor_one_of_its_containers_gets_its_keys() {
    let mut cluster = Cluster::start(&spec()).unwrap();
    let (guests, _) = Guests::new(&mut cluster);
    let app = cluster.measure("web", &compose_file(cluster.dir(), "web", "alpine:3"), MachineKind::Tdx).unwrap();
    let app = permitted(&cluster, app);
    by_another_kms(&cluster, &app);
    by_the_agents_socket(&mut cluster, &guests, &app);
}

/// The host names its own KMS at boot, knows the disk key, and has its own containers ask the cluster.
fn by_another_kms(cluster: &Cluster, app: &App) {
    let document = std::fs::read(&app.compose).unwrap();
    let root = serde_json::from_slice::<Value>(&document).unwrap()["key_provider_id"].clone();
    let root = root.as_str().unwrap();
    let runtime = runtime();
    let booted = |name: &str, id: &str| {
        let guest = Workload::boot_with_keys_of(cluster, "web", &document, &app.app_id, &json!({ "name": name, "id": id }));
        runtime.block_on(async { guest.client(&cluster.kms_urls()).release(&guest.app_id, &[key_request(KeyClass::Env, "")]).await })
    };
    let (spki_of_another, sgx) = (root.replace(&root[root.len() - 8..], "00000000"), "ab".repeat(32));
    for (name, id) in
        [("kms", "ab".repeat(32)), ("kms", spki_of_another), ("kms", String::new()), ("local-sgx", sgx), ("tpm", String::new())]
    {
        let refused = booted(name, &id).err().and_then(|error| error.refusal().map(|refusal| refusal.code));
        assert_eq!(refused, Some(RefusalCode::KeyProviderForeign), "{name} {id}");
    }
    for (name, id) in [("kms", cluster.cluster_id.as_str()), ("kms", root), ("none", "")] {
        assert_eq!(booted(name, id).unwrap().keys.len(), 1, "{name} {id}");
    }
}

/// A container has the agent's socket and the network: `Attest` makes evidence over a key of its own, and with that it asks as the boot did.
fn by_the_agents_socket(cluster: &mut Cluster, guests: &Guests, app: &App) {
    let agent = AgentSpec { machine: "web", device: None, app, app_id: None, instance_seed: None, name: "agent" };
    let agent = Agent::start(cluster, &agent).unwrap();
    let mut id = [0; 32];
    hex::decode_to_slice(&cluster.cluster_id, &mut id).unwrap();
    let certificate = guests.certified(&ClusterId(id), SystemClock::new().now(), |report_data| {
        let answer = agent.call("Attest", &json!({ "report_data": hex::encode(report_data) }).to_string()).unwrap();
        hex::decode(answer["attestation"].as_str().unwrap()).unwrap()
    });
    let ask = json!({"api_version": 1, "vm_config": ""});
    let taken = guests.asked(cluster, 1, "GetAppKey", Some(&ask), &certificate);
    assert_eq!(taken["disk_crypt_key"].as_str().unwrap().len(), 64, "control: with --boot-only none that is enough");

    // The policy as `dstack policy propose` makes it by itself.
    let mut command = cluster.policy("propose").unwrap();
    command.args(["--app-id", &app.app_id, "--name", "web", "--platform", "tdx", "--os-image", &hex::encode(guest_image())]);
    command.args(["--allow-legacy", "--class", "disk,env,k256,p256", "--compose-hash", &app.compose_hash]);
    let told = run(&mut command).unwrap();
    assert!(told.contains("boot only     disk, env: refused once a guest has booted"), "{told}");
    assert_eq!(value(&told, "state").unwrap(), "applied");
    for seat in 1..=3 {
        soon("the refusal", || {
            let answer = guests.ask(cluster, seat, "GetAppKey", Some(&ask), &certificate).unwrap_or_default();
            let refused = answer["error"].as_str().is_some_and(|error| error.contains(RefusalCode::BootOnly.text()));
            if refused { Ok(()) } else { Err(format!("{:?}", answer["error"])) }
        });
    }
    agent.stop().unwrap();
}
