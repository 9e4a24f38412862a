//! Tests of the way back after the loss of all nodes, none of which can seal (threshold.md §7).

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use dstack_emulator::tdx::{CollateralSpec, bundle_json};
use dstack_emulator::{SoftwareRoots, Validity};
use dstack_processes::process::{outcome, run};
use dstack_processes::{Agent, AgentSpec, Cluster, ClusterError, ClusterSpec, Custodian, FORMING, MachineKind, free_port, until, value};
use dstack_protocol::ceremony::{DealBody, Message};
use dstack_protocol::codec::Reader;
use dstack_protocol::recovery::RecoveryFile;
use dstack_protocol::{ClusterId, RefusalCode, UnixMillis, Wire as _};
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_secret::Secret;
use dstack_threshold::custodian_key::CustodianKey;

use crate::releases::audit_verifies;
use crate::workload::{Workload, check_values, key_requests, registered, runtime};

fn keyless(guests: &[&str]) -> ClusterSpec {
    let guests = guests.iter().map(|name| ((*name).to_owned(), MachineKind::Tdx)).collect();
    ClusterSpec { platform_key: false, guests, ..ClusterSpec::default() }
}

fn key(seed: u8) -> CustodianKey {
    CustodianKey::new(&Secret::take(&mut [seed; 32]))
}

/// Five custodians with the keys of the seeds 0 to 4, so that the test can lie in their names.
fn known_custodians(cluster: &Cluster) -> [Custodian; 5] {
    let custodians = [0, 1, 2, 3, 4].map(|seed| {
        let (name, public) = (format!("custodian-{seed}"), hex::encode(key(seed).public().encode()));
        let path = cluster.dir().join(&name);
        std::fs::write(&path, format!("DSTACK-CUSTODIAN-KEY-1 {}\n", hex::encode([seed; 32]))).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        Custodian { name, key: path.clone(), identity: path, public }
    });
    cluster.name_custodians(3, &custodians).unwrap();
    custodians.iter().for_each(|custodian| drop(cluster.custodian_prove(custodian).unwrap()));
    custodians
}

/// Alters the Deal of root `prf` in the file of custodian `seed`, and signs it again.
fn lie(cluster_id: &ClusterId, file: &Path, seed: u8, alter: fn(&mut Vec<u8>)) {
    let bytes = std::fs::read(file).unwrap();
    let (header, deals) = bytes.split_at("DKMS-V1-DEALS".len() + 2);
    let mut r = Reader::new(deals);
    let mut deal = Message::read(&mut r).unwrap();
    alter(&mut deal.body);
    let deal = key(seed).signing.sign_message(cluster_id, deal.kind, deal.index, deal.inst, deal.body);
    std::fs::write(file, [header, &deal.encode(), r.rest()].concat()).unwrap();
}

#[track_caller]
pub(crate) fn refuses(command: &mut Command, reasons: &[&str]) {
    let (status, stdout, stderr) = outcome(command).unwrap();
    assert!(status.code() == Some(1) && reasons.iter().all(|reason| stderr.contains(reason)), "{status}\n{stdout}{stderr}");
}

#[track_caller]
fn state(command: &mut Command) -> String {
    value(&run(command).unwrap(), "state").unwrap()
}

fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    until(what, FORMING, || holds().then_some(()).ok_or(ClusterError::Unexpected { from: "test".into(), got: "not yet".into() })).unwrap();
}

fn assert_same_pin(cluster: &Cluster) {
    let refused = run(&mut cluster.with_genesis(["cluster", "init"]).unwrap()).unwrap_err();
    assert!(refused.to_string().contains("the roots were reshared"), "{refused}");
    let pin = run(cluster.with_genesis(["cluster", "init"]).unwrap().arg("--reshared")).unwrap();
    assert_eq!(pin, std::fs::read_to_string(cluster.pin().unwrap()).unwrap());
}

#[test]
fn one_disk_and_each_three_of_five_custodians_bring_everything_back() {
    // The next test recovers the signing roots too.
    let spec = ClusterSpec { ca_algorithm: "none", ..keyless(&["web", "revoked", "late", "agent"]) };
    let (mut cluster, runtime) = (Cluster::start(&spec).unwrap(), runtime());
    let apps = ["web", "revoked", "late"].map(|name| registered(&cluster, name, MachineKind::Tdx));
    let [web, revoked, late] = apps.each_ref().map(|app| Workload::boot(&cluster, &app.name, app));
    // One client lives through all recoveries.
    let (urls, client) = (cluster.kms_urls(), web.client(&cluster.kms_urls()));
    let release = || check_values(&runtime.block_on(client.release(&web.app_id, &key_requests())).unwrap());
    let agent = AgentSpec { machine: "agent", device: None, app: &apps[0], app_id: None, instance_seed: None, name: "agent" };
    let boot_keys = |cluster: &Cluster| Agent::start(cluster, &agent).unwrap().check_values().unwrap();
    let (keys, disk_keys, custodians) = (release(), boot_keys(&cluster), known_custodians(&cluster));
    let older = cluster.pull_backup().unwrap();
    assert_eq!(cluster.revoke(&apps[1].app_id).unwrap(), "applied");
    let disk = cluster.destroy(2).unwrap();

    let unwritten = cluster.dir().join("unwritten");
    let plan = |data: &Path| {
        let mut command = cluster.with_genesis(["recover", "plan"]).unwrap();
        command.arg("--data").arg(data).arg("--out").arg(&unwritten).args(["--yes", "--key"]).arg(&cluster.operators[0].key);
        command
    };
    refuses(&mut plan(&older), &["older than a head", "4 actions", "5 actions"]);
    let shown = run(plan(&disk).arg("--dry-run")).unwrap();
    assert!(shown.contains(&format!("REVOKE at once app {}", apps[1].app_id)) && !unwritten.exists(), "{shown}");
    let recovered = cluster.plan_recovery(&disk, &["--revoke-app", &apps[2].app_id]).unwrap();
    cluster.use_recovery(&recovered);
    cluster.start_all().unwrap();

    let deals = cluster.recovery_deals(&custodians[..4]).unwrap();
    let submit = || cluster.recover_submit().unwrap();
    refuses(submit().args(&deals[..2]).arg(&deals[0]), &["2 valid deals, and 3 are needed"]);
    // A file in the name of another custodian does not displace the genuine one.
    let forged = cluster.dir().join("forged.deal");
    std::fs::copy(&deals[2], &forged).unwrap();
    lie(&web.pin.cluster_id, &forged, 0, |_| {});
    let shown = run(submit().arg(&forged).args(&deals[..3]).arg(&forged).arg("--dry-run")).unwrap();
    assert!(shown.contains("did not sign this file") && shown.contains("state=dry-run"), "{shown}");
    // Anybody can see a wrong commitment, but only its recipient a wrong sub-share.
    lie(&web.pin.cluster_id, &deals[0], 0, |body| {
        let mut deal = DealBody::decode(body, 32).unwrap();
        deal.commitments.swap(0, 1);
        *body = deal.encode();
    });
    refuses(submit().args(&deals[..3]), &[&format!("custodian {} is proven to lie", custodians[0].public), "nothing was sent"]);
    lie(&web.pin.cluster_id, &deals[1], 1, |body| *body.last_mut().unwrap() ^= 1);
    refuses(submit().args(&deals), &[&format!("proven to lie: custodian {}\n", custodians[1].public)]);
    refuses(submit().args(&deals), &["dealt for another request"]);

    // The first triple has neither liar, and continues with the same nodes.
    for chosen in (0u8..32).rev().filter(|chosen| chosen.count_ones() == 3) {
        let triple: Vec<Custodian> = (0..5).filter(|place| (chosen >> place) & 1 == 1).map(|place| custodians[place].clone()).collect();
        if chosen != 0b11100 {
            cluster.wipe().unwrap();
            // The lineage is formed anew, so its remembered first nodes are gone.
            std::fs::remove_file(cluster.genesis().join("head.bin")).ok();
            cluster.start_all().unwrap();
        }
        cluster.complete_recovery(&triple).unwrap();
        assert_eq!(release(), keys, "{chosen:05b}");
    }
    assert_eq!(state(cluster.recover_submit().unwrap().args(&deals)), "recovered", "a second run");
    assert_same_pin(&cluster);
    assert_eq!(boot_keys(&cluster), disk_keys);
    for workload in [revoked, late] {
        assert_eq!(runtime.block_on(workload.refusal(&urls)).code, RefusalCode::AppRevoked);
    }
    audit_verifies(&mut cluster);
}

#[test]
fn a_new_lineage_moves_a_seat_refuses_old_nodes_repairs_itself_and_is_recovered_again() {
    let (dir, now_s) = (tempfile::Builder::new().prefix("dstack-").tempdir().unwrap(), SystemClock::new().now().0 / 1000);
    let (roots, path) = (SoftwareRoots::generate(UnixMillis(now_s * 1000)).unwrap(), |name: &str| dir.path().join(name));
    roots.save(&path("roots")).unwrap();
    let more_config = "log_kept_entries = 1".to_owned();
    let mut cluster =
        Cluster::start(&ClusterSpec { approvals: 2, dir: Some(dir.path().to_owned()), more_config, ..keyless(&["spare"]) }).unwrap();
    let custodians = cluster.proven_custodians(2, 3).unwrap();
    let copy = cluster.pull_backup().unwrap();
    [1, 3].into_iter().for_each(|seat| cluster.node(seat).kill());

    // Seat 3 moves to another machine and address, and the collateral is renewed.
    let old_address = cluster.node(3).address.to_string();
    cluster.node(3).address.set_port(free_port().unwrap());
    for (old, new) in [(old_address, cluster.node(3).address.to_string()), (cluster.device.text("node-3"), cluster.device.text("spare"))] {
        cluster.node(3).reconfigure(&old, &new).unwrap();
    }
    let seats = [(1, "node-1"), (2, "node-2"), (3, "spare")].map(|(seat, machine)| {
        let (address, identity) = (cluster.node(seat).address, cluster.device.identity(machine).unwrap());
        format!("[[seat]]\naddress = '{address}'\nplatform = 'tdx'\nplatform_identity = '{identity}'\n")
    });
    std::fs::write(path("seats.toml"), seats.concat()).unwrap();
    let newer = CollateralSpec { evaluation: 99, ..CollateralSpec::new(Validity { from_s: now_s - 1, until_s: now_s + 86_400 }) };
    std::fs::create_dir(path("fetched")).unwrap();
    std::fs::write(path("fetched/bundle.json"), bundle_json(&[roots.collateral(&newer).unwrap()])).unwrap();
    let mut plan = cluster.with_genesis(["recover", "plan"]).unwrap();
    plan.current_dir(&dir).args(["--seats", "seats.toml", "--collateral", "fetched", "--out", "recovered", "--yes", "--data"]).arg(&copy);
    let mut approve = cluster.with_genesis(["recover", "approve"]).unwrap();
    approve.current_dir(&dir).args(["--recovered", "recovered", "--yes", "--key"]).arg(&cluster.operators[1].key);
    assert_eq!([state(plan.arg("--key").arg(&cluster.operators[0].key)), state(&mut plan)], ["pending"; 2]);
    let memory = cluster.genesis().join("head.bin");
    std::fs::rename(&memory, path("head.bin")).unwrap();
    refuses(&mut approve, &["may be forged"]);
    std::fs::rename(path("head.bin"), &memory).unwrap();
    let planned = std::fs::read(path("recovered/recovery.bin")).unwrap();
    let mut postdated = RecoveryFile::decode(&planned).unwrap();
    postdated.signatures.clear();
    postdated.recover.made.0 += 7_200_000;
    std::fs::write(path("recovered/recovery.bin"), postdated.encode()).unwrap();
    refuses(&mut approve, &["dated in the future"]);
    std::fs::write(path("recovered/recovery.bin"), planned).unwrap();

    cluster.use_recovery(&path("recovered"));
    let mut fails_to_start = |reason: &str| {
        cluster.node(1).start().unwrap();
        assert!(!cluster.node(1).wait(FORMING).unwrap().unwrap().success() && cluster.node(1).log_text().contains(reason), "{reason}");
    };
    fails_to_start("1 of 2 operators have signed");
    assert_eq!([state(&mut approve), state(&mut plan)], ["approved"; 2]);
    fails_to_start("A recovery changes this id");

    // Node 2 of the old lineage still runs, on the machine and the address of its seat.
    for seat in [1, 3] {
        std::fs::remove_dir_all(cluster.node(seat).data_dir()).unwrap();
    }
    cluster.start_all().unwrap();
    wait_for("the old node to be refused", || cluster.node(1).metrics().is_ok_and(|metrics| metrics.contains("hello.cluster")));
    assert_eq!(cluster.node(1).status().unwrap()["state"]["formation"], "awaiting-genesis");
    cluster.node(2).kill();
    std::fs::remove_dir_all(cluster.node(2).data_dir()).unwrap();
    cluster.start_all().unwrap();
    cluster.complete_recovery(&custodians[..2]).unwrap();
    assert_eq!(cluster.node(3).status().unwrap()["collateral"]["platforms"][0]["tcb_evaluation"], 99);

    // Node 3 restarts from its sealed files, and node 1 from a snapshot and a repair.
    cluster.pull_backup().unwrap();
    wait_for("snapshots", || cluster.nodes().iter_mut().all(|node| !node.status().unwrap()["raft"]["snapshot_index"].is_null()));
    for seat in [3, 1] {
        let logged = cluster.node(seat).log_text().len();
        cluster.node(seat).kill();
        cluster.start_all().unwrap();
        cluster.wait_ready(FORMING).unwrap();
        wait_for("the snapshot", || cluster.node(seat).log_text()[logged..].contains("snapshot installed"));
    }

    // A node that lags for a moment must get no snapshot from here on, which would leave a gap in its audit log.
    (1..=3).for_each(|seat| cluster.node(seat).reconfigure("log_kept_entries = 1", "log_kept_entries = 1000").unwrap());
    let disk = cluster.destroy(1).unwrap();
    refuses(cluster.with_genesis(["backup", "verify"]).unwrap().arg("--data").arg(&copy), &["export  lineage 0", "seen    lineage 1"]);
    cluster.recover(&disk, &custodians[1..]).unwrap();
    assert_eq!(cluster.node(1).status().unwrap()["state"]["lineage"], 2);
    assert_same_pin(&cluster);
    audit_verifies(&mut cluster);
}
