//! Attacks on an app's keys by the guest's host and by one of its containers.

use dstack_emulator::eventlog::RuntimeEvent;
use dstack_emulator::{Machine, Measured, SoftwareRoots, guest_image};
use dstack_processes::process::run;
use dstack_processes::{Agent, AgentSpec, App, Cluster, MachineKind, value};
use dstack_protocol::release::KeyClass;
use dstack_protocol::{ClusterId, RefusalCode};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_tee::Device as _;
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
    by_withholding_gpus(&mut cluster, &guests);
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

/// The host attaches too few GPUs, and a container measures the missing event. The logs are in the order of dstack 0.6.7.
fn by_withholding_gpus(cluster: &mut Cluster, guests: &Guests) {
    let mut command = cluster.dstack().unwrap();
    command.args(["app", "measure", "--gpus", "2", "--pin"]).arg(cluster.pin().unwrap()).arg("--out").arg(cluster.dir().join("model.json"));
    let measured = run(command.arg(compose_file(cluster.dir(), "model", "alpine:3"))).unwrap();
    let [app_id, compose_hash, gpu_policy] = ["app_id", "compose_hash", "gpu_policy_hash"].map(|name| value(&measured, name).unwrap());
    let mut command = cluster.policy("propose").unwrap();
    command.args(["--app-id", &app_id, "--name", "model", "--platform", "tdx", "--os-image", &hex::encode(guest_image()), "--gpus", "2"]);
    let told =
        run(command.args(["--allow-legacy", "--class", "disk,env,k256", "--boot-only", "none", "--compose-hash", &compose_hash])).unwrap();
    assert!(told.contains("the boot stops unless it attests 2 or more GPUs") && told.contains("2 or more in gpu-attestation"), "{told}");
    let shown = soon("the policy", || {
        run(cluster.dstack().unwrap().args(["policy", "show", "--json", &app_id, "--genesis"]).arg(cluster.genesis()))
            .map_err(|error| error.to_string())
    });
    assert!(shown.contains(&gpu_policy) && shown.contains(r#""gpus": 2"#), "{shown}");

    let event = |name: &str, payload: &str| RuntimeEvent::new(name, hex::decode(payload).unwrap());
    let booting = |gpu_policy: &str| {
        let events = [
            ("system-preparing", ""),
            ("app-id", &app_id),
            ("compose-hash", &compose_hash),
            ("gpu-policy-hash", gpu_policy),
            ("instance-id", ""),
            ("boot-mr-done", ""),
        ];
        events.map(|(name, payload)| event(name, payload)).to_vec()
    };
    let attested = |devices: u32| {
        let payload = json!({
            "version": 3, "provider": "nvidia", "devices": devices, "cc_mode": "on", "devtools": false, "dbgstat": "disabled",
            "secboot": true, "evidence_sha256": "00".repeat(32),
        });
        vec![RuntimeEvent::new("gpu-attestation", payload.to_string())]
    };
    let provider = RuntimeEvent::new("key-provider", json!({"name": "kms", "id": cluster.cluster_id}).to_string());
    let ready = || vec![provider.clone(), event("app-epoch", "00000000"), event("storage-encrypted", "31"), event("system-ready", "")];
    let roots = SoftwareRoots::load(cluster.device.roots()[0].parent().unwrap()).unwrap();
    let id = ClusterId(hex::decode(&cluster.cluster_id).unwrap().try_into().unwrap());
    for (events, expected) in [
        (booting(&gpu_policy), "disk_crypt_key"),
        ([booting(&gpu_policy), attested(2), ready()].concat(), "disk_crypt_key"),
        (booting(&"00".repeat(32)), RefusalCode::GpuPolicyNotAllowed.text()),
        ([booting(&gpu_policy), attested(1), ready()].concat(), RefusalCode::GpuNotAttested.text()),
        ([booting(&gpu_policy), ready(), attested(2)].concat(), RefusalCode::GpuNotAttested.text()),
    ] {
        let machine = Machine::tdx("model", &roots).unwrap().running(Measured::Started(events));
        let certificate = guests.certified(&id, SystemClock::new().now(), |report_data| machine.evidence(report_data).unwrap());
        soon(expected, || {
            let answer = guests.ask(cluster, 1, "GetAppKey", Some(&json!({"api_version": 1})), &certificate).unwrap_or_default();
            if answer.to_string().contains(expected) { Ok(()) } else { Err(answer["error"].to_string()) }
        });
    }
}
