//! The replacement of the roots in a cluster of processes (ADR 0059).

use std::path::Path;
use std::process::Command;

use dstack_client::{KmsClient, Pin};
use dstack_fixtures::pages;
use dstack_processes::process::{outcome, run};
use dstack_processes::{Agent, AgentSpec, App, Cluster, ClusterSpec, ENDING, FORMING, MachineKind};
use dstack_protocol::release::WANTS_CURRENT;
use dstack_protocol::{Generation, RefusalCode};
use dstack_traffic::load::{Load, await_all, await_epoch_after};
use dstack_traffic::sealed::{SealedFile, label};
use serde_json::{Value, json};

use crate::dstack::{Guests, csr, permitted, soon, spec};
use crate::releases::audit_verifies;
use crate::workload::{Workload, check_values, compose_file, key_requests, registered, runtime};

pub(crate) fn await_stages(cluster: &mut Cluster, stages: &[&str]) {
    let has_them = |rows: &Vec<Value>| rows.iter().map(|row| &row["stage"]).eq(stages);
    await_all(cluster, "the generations", |status| status["generations"].as_array().is_some_and(has_them));
}

/// Has the nodes generate generation 1, and returns the file with its pin.
pub(crate) fn begin(cluster: &mut Cluster) -> std::path::PathBuf {
    await_all(cluster, "format 2", |status| status["state"]["format"].as_u64() >= Some(2));
    cluster.apply(&mut cluster.generation("new", 1).unwrap()).unwrap();
    let file = cluster.dir().join("pin-1.json");
    run(cluster.with_genesis(["cluster", "init"]).unwrap().args(["--generation", "1", "--pin-out"]).arg(&file)).unwrap();
    await_stages(cluster, &["current", "new"]);
    file
}

#[track_caller]
fn is_premature(cluster: &Cluster, what: &str, generation: u32, expected: &str) {
    let (status, _, stderr) = outcome(&mut cluster.generation(what, generation).unwrap()).unwrap();
    assert!(!status.success() && stderr.contains(expected), "{stderr}");
}

fn pull(cluster: &Cluster, out: &Path) -> String {
    run(cluster.with_genesis(["backup", "pull"]).unwrap().arg("--out").arg(out)).unwrap()
}

/// The generation and the keys of a boot of this guest.
fn boot(cluster: &Cluster, guest: &Workload, earlier: Option<u32>) -> Result<(u32, Vec<String>), Option<RefusalCode>> {
    let release = async |client: KmsClient| match earlier {
        None => client.release(&guest.app_id, &key_requests()).await,
        Some(generation) => client.release_of(Generation(generation), &guest.app_id, &key_requests()).await,
    };
    let released = runtime().block_on(async { release(guest.client(&cluster.kms_urls()).following_generations()).await });
    released.map(|released| (released.generation.0, check_values(&released))).map_err(|error| error.refusal().map(|refusal| refusal.code))
}

fn boot_on(cluster: &Cluster, guest: &Workload, generation: u32) -> Vec<String> {
    soon("a boot", || boot(cluster, guest, None).ok().filter(|(got, _)| *got == generation).ok_or("another generation".to_owned())).1
}

#[test]
fn the_roots_are_replaced_under_load_and_the_new_ones_survive_restarts_and_a_total_loss() {
    let mut cluster = Cluster::start(&ClusterSpec { platform_key: false, ..ClusterSpec::default() }).unwrap();
    let (mut guest, custodians) = (Load::guest(&mut cluster), cluster.proven_custodians(2, 2).unwrap());
    let (old_pin, old_keys, load) = (guest.pin, boot_on(&cluster, &guest, 0), Load::of(&guest, &[cluster.kms_urls()], 10));
    let old_copy = cluster.dir().join("old-copy");
    pull(&cluster, &old_copy);

    let pins = [cluster.pin().unwrap().to_owned(), begin(&mut cluster)];
    let files = pins.each_ref().map(|pin| SealedFile::new(&label(pin, guest.app_id)));
    let refusals = |cluster: &Cluster, guest: &Workload| files.each_ref().map(|file| file.refusal(guest, &cluster.kms_urls()));
    let pin = std::fs::read_to_string(&pins[1]).unwrap();
    let new_pin = Pin::of_compose(format!(r#"{{"dstack_kms":{pin}}}"#).as_bytes()).unwrap();
    assert!(new_pin.pk_prf != old_pin.pk_prf && new_pin.ca_pub != old_pin.ca_pub && new_pin.id_pub != old_pin.id_pub);
    guest.pin = new_pin;
    assert_eq!(boot(&cluster, &guest, None), Err(Some(RefusalCode::GenerationAhead)));
    guest.pin = old_pin;
    is_premature(&cluster, "move", 1, "custodian prove");
    let (_, _, mistyped) = outcome(cluster.generation("move", 1).unwrap().args(["--pinned", &"ab".repeat(20)])).unwrap();
    assert!(mistyped.contains("no app has the pinned id abab"), "{mistyped}");
    soon("the proofs", || {
        custodians.iter().for_each(|custodian| _ = cluster.custodian_prove(custodian));
        cluster
            .apply(cluster.generation("move", 1).unwrap().args(["--pinned", &guest.app_id.to_string()]))
            .map_err(|error| error.to_string())
    });
    await_stages(&mut cluster, &["old", "current"]);
    assert_eq!(boot_on(&cluster, &guest, 0), old_keys, "a pinned app");
    cluster.apply(&mut cluster.generation("move", 1).unwrap()).unwrap();
    let new_keys = boot_on(&cluster, &guest, 1);
    assert!(new_keys.iter().all(|key| !old_keys.contains(key)));
    assert_eq!(boot(&cluster, &guest, Some(0)), Ok((0, old_keys)));
    is_premature(&cluster, "destroy", 0, "at once");
    assert_eq!(refusals(&cluster, &guest), [None, None]);
    runtime().block_on(async {
        // Nodes or the host have told a booting guest that its app has not moved.
        let session = guest.session(cluster.node(1).address).await;
        let mut request = session.request();
        request.nonce[..WANTS_CURRENT.len()].copy_from_slice(&WANTS_CURRENT);
        assert_eq!(session.ask(&session.signed(request)).await.err().map(|refusal| refusal.code), Some(RefusalCode::GenerationBehind));
    });

    // One resharing gives a restarted node the shares of both generations.
    guest.pin = new_pin;
    let (new_load, epoch) = (Load::of(&guest, &[cluster.kms_urls()], 5), await_epoch_after(&mut cluster, 0));
    cluster.node(2).kill();
    cluster.node(2).start().unwrap();
    let epoch = await_epoch_after(&mut cluster, epoch);
    load.stop();

    soon("the move at once", || cluster.apply(cluster.generation("move", 1).unwrap().arg("--at-once")).map_err(|error| error.to_string()));
    assert_eq!(refusals(&cluster, &guest), [None, None], "after a resharing and a move at once");
    is_premature(&cluster, "destroy", 0, "api-key");
    cluster.apply(cluster.generation("destroy", 0).unwrap().args(["--accept", "sealed-files"])).unwrap();
    await_epoch_after(&mut cluster, epoch);
    await_stages(&mut cluster, &["destroyed", "current"]);
    new_load.stop();
    guest.pin = old_pin;
    assert_eq!(boot(&cluster, &guest, Some(0)), Err(Some(RefusalCode::GenerationRetired)));
    assert_eq!(boot_on(&cluster, &guest, 1), new_keys, "the first pin still leads to the cluster");
    audit_verifies(&mut cluster);

    let disk = cluster.destroy(1).unwrap();
    let (status, _, refusal) = outcome(cluster.with_genesis(["backup", "verify"]).unwrap().arg("--data").arg(&old_copy)).unwrap();
    assert!(!status.success() && refusal.contains("LOSES FOR EVER the roots of any later generation"), "{refusal}");
    cluster.recover(&disk, &custodians).unwrap();
    assert_eq!(boot_on(&cluster, &guest, 1), new_keys);
    assert_eq!(refusals(&cluster, &guest), [Some(RefusalCode::GenerationRetired), None]);
    assert!(pull(&cluster, &old_copy).contains("the copy from before the recovery is kept in"));
    assert_eq!(boot(&cluster, &guest, Some(0)), Err(Some(RefusalCode::GenerationRetired)));
}

#[test]
fn a_backup_from_between_the_move_and_the_destruction_recovers_both_generations() {
    let mut cluster = Cluster::start(&ClusterSpec::default()).unwrap();
    let (guest, custodians) = (Load::guest(&mut cluster), cluster.proven_custodians(2, 2).unwrap());
    let old_keys = boot_on(&cluster, &guest, 0);
    begin(&mut cluster);
    soon("the proofs", || {
        custodians.iter().for_each(|custodian| _ = cluster.custodian_prove(custodian));
        cluster.apply(&mut cluster.generation("move", 1).unwrap()).map_err(|error| error.to_string())
    });
    let (new_keys, copy) = (boot_on(&cluster, &guest, 1), cluster.dir().join("copy"));
    pull(&cluster, &copy);

    // The old head stands for an export whose count of actions an attacker has raised. The revocation is missed all the same.
    let (head, mistake) = (cluster.genesis().join("head.bin"), "ab".repeat(20));
    let old_head = std::fs::read(&head).unwrap();
    cluster.apply(cluster.policy("revoke").unwrap().args(["--app-id", &mistake])).unwrap();
    std::fs::write(&head, old_head).unwrap();
    let refusal = cluster.plan_recovery(&copy, &[]).unwrap_err().to_string();
    assert!(refusal.contains(&format!("saw applied: REVOKE at once app {mistake}")), "{refusal}");

    cluster.destroy(1).unwrap();
    cluster.use_recovery(&cluster.plan_recovery(&copy, &["--accept-older"]).unwrap());
    cluster.start_all().unwrap();
    cluster.complete_recovery(&custodians).unwrap();
    assert_eq!(boot_on(&cluster, &guest, 1), new_keys);
    assert_eq!(boot(&cluster, &guest, Some(0)), Ok((0, old_keys)));

    // After another total loss the nodes wait for the same recovery, which lacks this revocation.
    cluster.apply(cluster.policy("revoke").unwrap().args(["--app-id", &mistake])).unwrap();
    cluster.wipe().unwrap();
    cluster.start_all().unwrap();
    let refusal = cluster.recovery_deals(&custodians).unwrap_err().to_string();
    assert!(refusal.contains("this recovery was completed before"), "{refusal}");
}

#[test]
fn the_runbook_replaces_the_roots_while_guests_of_dstack_keep_their_older_keys() {
    let mut cluster = Cluster::start(&ClusterSpec { approvals: 1, ..spec() }).unwrap();
    let (dir, (guests, old_meta)) = (cluster.dir().to_owned(), Guests::new(&mut cluster));
    let app = permitted(&cluster, cluster.measure("web", &compose_file(&dir, "web", "alpine:3"), MachineKind::Tdx).unwrap());
    let workload = Workload::boot(&cluster, "web", &app);
    let certificate = guests.certificate(&workload.pin.cluster_id, &workload);
    let (current, earlier) = (json!({"api_version": 1}), json!({"api_version": 1, "root_epoch": 0}));
    let old = guests.asked(&mut cluster, 1, "GetAppKey", Some(&current), &certificate);
    std::fs::copy(&cluster.operators[0].key, dir.join("alice.key")).unwrap();

    pages::follow("generations.md", "Make new roots", &dir, &[]);
    await_stages(&mut cluster, &["current", "new"]);
    assert_eq!(guests.asked(&mut cluster, 2, "GetAppKey", Some(&current), &certificate), old);
    pages::follow("generations.md", "Move the apps", &dir, &[]);
    await_stages(&mut cluster, &["old", "current"]);
    let new = guests.asked(&mut cluster, 3, "GetAppKey", Some(&current), &certificate);
    assert_eq!((&new["root_epoch"], &new["ca_cert"]), (&json!(1), &old["ca_cert"]));
    assert!(["disk_crypt_key", "env_crypt_key", "k256_key", "sealed_env_key"].iter().all(|name| new[name] != old[name]));
    assert_eq!(guests.asked(&mut cluster, 1, "GetAppKey", Some(&earlier), &certificate), old);
    let sealed = guests.asked(&mut cluster, 2, "GetSealedEnvPubKey", Some(&json!({"app_id": app.app_id})), &[]);
    assert_eq!((&sealed["root_epoch"], &sealed["public_key"]), (&json!(1), &public_key(&new["sealed_env_key"])));
    guests.asked(&mut cluster, 1, "SignCert", Some(&csr(&workload)), &[]);

    // One node presents the new root CA early, for guests that already pin it.
    cluster.node(1).terminate(ENDING).unwrap();
    cluster.node(1).reconfigure("[dstack]\n", "[dstack]\nnewest_ca = true\n").unwrap();
    cluster.node(1).start().unwrap();
    let early = soon("the new root CA", || {
        let meta = guests.ask(&mut cluster, 1, "GetMeta", None, &["-k".to_owned()]).unwrap_or_default();
        Some(meta["ca_cert"].clone()).filter(|ca| ca.is_string() && *ca != old_meta["ca_cert"]).ok_or_else(|| meta.to_string())
    });
    assert_eq!(guests.ask(&mut cluster, 1, "GetMeta", None, &[]), None, "the old root CA no longer verifies this node");

    // A running guest gets its older signing key, but none of the keys that are for the boot alone.
    let mut boot_only = cluster.policy("propose").unwrap();
    boot_only.args(["--app-id", &app.app_id, "--name", "web", "--platform", "tdx", "--allow-legacy", "--compose-hash", &app.compose_hash]);
    cluster.apply(boot_only.args(["--class", "disk,env,k256,p256", "--os-image", &hex::encode(dstack_emulator::guest_image())])).unwrap();
    let running = soon("the new policy", || {
        Some(guests.asked(&mut cluster, 2, "GetAppKey", Some(&earlier), &certificate)).filter(|keys| *keys != old).ok_or_else(String::new)
    });
    assert_eq!([&running["k256_key"], &running["disk_crypt_key"], &running["sealed_env_key"]], [&old["k256_key"], &json!(""), &json!("")]);
    permitted(&cluster, app);

    pages::follow("generations.md", "Destroy the old roots", &dir, &[]);
    await_stages(&mut cluster, &["destroyed", "current"]);
    let (guests, new_meta) = soon("the new root CA", || {
        Some(Guests::new(&mut cluster)).filter(|(_, meta)| meta["ca_cert"] != old_meta["ca_cert"]).ok_or_else(String::new)
    });
    assert!(new_meta["k256_pubkey"] != old_meta["k256_pubkey"] && new_meta["ca_cert"] == early);
    assert_eq!(guests.asked(&mut cluster, 3, "GetAppKey", Some(&current), &certificate)["disk_crypt_key"], new["disk_crypt_key"]);
    let refused = guests.ask(&mut cluster, 3, "GetAppKey", Some(&earlier), &certificate).unwrap();
    assert!(refused.to_string().contains("GENERATION_RETIRED"), "{refused}");
    guests.asked(&mut cluster, 1, "SignCert", Some(&csr(&workload)), &[]);
    cluster.apply(&mut cluster.generation("new", 2).unwrap()).unwrap();
    await_stages(&mut cluster, &["destroyed", "current", "new"]);
    audit_verifies(&mut cluster);
}

#[test]
fn our_agent_and_dstack_util_give_the_keys_of_the_older_generation_on_request() {
    let mut cluster = Cluster::start(&ClusterSpec::default()).unwrap();
    let (web, signer) = (registered(&cluster, "web", MachineKind::Tdx), registered(&cluster, "signer", MachineKind::Nitro));
    let agent = AgentSpec { machine: "web", device: None, app: &web, app_id: None, instance_seed: None, name: "agent" };
    let agent = Agent::start(&cluster, &agent).unwrap();
    let get_key = |agent: &Agent, root_epoch: Option<u32>| {
        let answer = agent.call("GetKey", &json!({"path": "wallet", "root_epoch": root_epoch}).to_string());
        answer.map(|answer| answer["key"].clone()).map_err(|error| error.to_string())
    };
    let get_keys = |cluster: &Cluster, arguments: &[&str]| {
        let mut fetcher = cluster.key_fetcher("signer", &signer, "signer").unwrap();
        run(fetcher.command.args(arguments)).unwrap();
        let keys: Value = serde_json::from_slice(&std::fs::read(cluster.dir().join("signer.keys.json")).unwrap()).unwrap();
        keys["k256_key"].as_str().unwrap().to_owned()
    };
    let (old_key, old_keys) = (get_key(&agent, None).unwrap(), get_keys(&cluster, &[]));

    begin(&mut cluster);
    cluster.apply(&mut cluster.generation("move", 1).unwrap()).unwrap();
    await_stages(&mut cluster, &["old", "current"]);
    assert!(get_key(&agent, Some(1)).unwrap_err().contains("restart it after a rotation"));
    agent.stop().unwrap();
    let agent = Agent::start_configured(&cluster, "agent", &[]).unwrap();
    assert_ne!(get_key(&agent, None).unwrap(), old_key);
    assert_eq!(get_key(&agent, Some(0)), Ok(old_key));
    assert_ne!(get_keys(&cluster, &[]), old_keys);
    assert_eq!(get_keys(&cluster, &["--root-epoch", "0"]), old_keys);
}

/// The X25519 public key of a secret in hex.
pub(crate) fn public_key(secret: &Value) -> Value {
    let secret: [u8; 32] = hex::decode(secret.as_str().unwrap()).unwrap().try_into().unwrap();
    json!(hex::encode(x25519_dalek::x25519(secret, x25519_dalek::X25519_BASEPOINT_BYTES)))
}

/// Runs `dstack-util setup`, and returns its keys file and its log. With a disk it fails in the end, for want of a mount point.
fn set_up(cluster: &Cluster, name: &str, has_disk: bool) -> (Value, String) {
    let (dir, mut command) = (cluster.dir(), Command::new(cluster.binaries.path("dstack-util").unwrap()));
    command.args(["setup", "--tee", &cluster.device.text("web"), "--patience-s", &FORMING.as_secs().to_string()]);
    for (flag, file) in [("--work-dir", name), ("--host-shared", "share"), ("--engine-config", "daemon.json")] {
        command.arg(flag).arg(dir.join(file));
    }
    cluster.device.roots().iter().for_each(|root| _ = command.arg("--software-root").arg(root));
    command.arg("--collateral").arg(cluster.device.collateral());
    if has_disk {
        command.arg("--device").arg(dir.join("disk")).args(["--mount-point", "/proc/never"]);
    }
    let (_, _, log) = outcome(&mut command).unwrap();
    let keys = std::fs::read(dir.join(name).join(".host-shared/.appkeys.json")).unwrap_or_else(|_| panic!("{log}"));
    (serde_json::from_slice(&keys).unwrap(), log)
}

#[test]
fn a_guest_with_the_first_pin_rewraps_its_disk_and_opens_its_older_environment() {
    if std::fs::File::open("/dev/mapper/control").is_ok() {
        return eprintln!("skipped: this test would leave a mapping in the device-mapper of this machine");
    }
    let mut cluster = Cluster::start(&ClusterSpec::default()).unwrap();
    let (dir, app) = (cluster.dir().to_owned(), registered(&cluster, "web", MachineKind::Tdx));
    let mut compose: Value = serde_json::from_slice(&std::fs::read(&app.compose).unwrap()).unwrap();
    (compose["manifest_version"], compose["requirements"]) = (json!("3"), json!({"unsafe_allow_disk_migration": true}));
    (compose["allowed_envs"], compose["storage_fs"], compose["secure_time"]) = (json!(["TOKEN"]), json!("ext4"), json!(false));
    let compose_hash = hex::encode(dstack_protocol::codec::sha256(&[compose.to_string().as_bytes()]));
    let app = App { compose_hash, ..app };
    assert_eq!(cluster.register(&app, &[&app.compose_hash]).unwrap(), "applied");
    std::fs::create_dir(dir.join("share")).unwrap();
    let share = |name: &str, content: Value| std::fs::write(dir.join("share").join(name), content.to_string()).unwrap();
    share("app-compose.json", compose);
    share(".sys-config.json", json!({"kms_urls": cluster.kms_urls().split(',').collect::<Vec<_>>()}));
    share(".instance_info", json!({"instance_id_seed": "01".repeat(20), "app_id": app.app_id}));
    std::fs::write(dir.join("app.env"), "TOKEN=secret\n").unwrap();
    soon("the sealed environment", || {
        let mut seal = cluster.with_genesis(["env", "seal"]).unwrap();
        seal.arg("--compose").arg(dir.join("share/app-compose.json"));
        run(seal.arg(&app.app_id).arg("--env-file").arg(dir.join("app.env")).arg("--out").arg(dir.join("share/.sealed-env")))
            .map_err(|error| error.to_string())
    });
    let disk = std::fs::File::create(dir.join("disk")).unwrap();
    disk.set_len(32 << 20).unwrap();
    let opens = |keys: &Value| {
        std::fs::write(dir.join("passphrase"), keys["disk_crypt_key"].as_str().unwrap()).unwrap();
        let mut test = Command::new("cryptsetup");
        run(test.args(["open", "--test-passphrase", "--key-file"]).arg(dir.join("passphrase")).arg(dir.join("disk"))).is_ok()
    };
    let (old, log) = set_up(&cluster, "first", true);
    assert!(opens(&old), "{log}");
    std::os::unix::fs::FileExt::write_all_at(&disk, b"ciphertext", 16 << 20).unwrap();

    begin(&mut cluster);
    cluster.apply(cluster.generation("move", 1).unwrap().arg("--at-once")).unwrap();
    await_stages(&mut cluster, &["old", "current"]);
    let (new, log) = set_up(&cluster, "second", true);
    assert!(log.contains("the data disk has a new key") && opens(&new) && !opens(&old), "{log}");
    assert!(new["ca_cert"] != old["ca_cert"] && new["k256_signature"] != "", "{log}");
    let (_, log) = set_up(&cluster, "third", false);
    assert_eq!(std::fs::read_to_string(dir.join("third/.host-shared/.decrypted-env")).ok().as_deref(), Some("TOKEN=secret\n"), "{log}");
}
