//! An operator's slips, each of which once lost keys, data or control (ADR 0080).

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use dstack_processes::process::{outcome, run};
use dstack_processes::{Cluster, ClusterSpec, ENDING, FORMING, MachineKind, free_port, measure_executable, until, value};
use dstack_traffic::load::await_text;
use serde_json::json;

use crate::membership::await_status;
use crate::runbook::REMOTE;
use crate::scenarios::scenarios;
use crate::workload::{Workload, check_values, compose_file, registered, runtime};

const ALICE: &str = "--key operator-1.key --yes";
const BOB: &str = "--key operator-2.key --yes";

fn dstack(cluster: &Cluster, words: &str) -> Command {
    let mut command = cluster.dstack().unwrap();
    command.current_dir(cluster.dir()).args(words.split(' ')).env("DSTACK_GENESIS", cluster.genesis());
    command
}

#[track_caller]
fn ends(command: &mut Command, code: i32, part: &str) -> String {
    let (status, out, error) = outcome(command).unwrap();
    let text = out + &error;
    assert!(status.code() == Some(code) && text.contains(part), "{command:?} ended with {status}, and not with `{part}`:\n{text}");
    text
}

#[track_caller]
fn check(cluster: &Cluster, words: &str, code: i32, part: &str) -> String {
    ends(&mut dstack(cluster, words), code, part)
}

#[track_caller]
fn await_verdict(cluster: &Cluster, verdict: &str) {
    await_text(&format!("…  {verdict}  "), || outcome(&mut dstack(cluster, "status")).unwrap().1);
}

/// Both operators run the command, and the second applies it.
#[track_caller]
fn both(cluster: &Cluster, words: &str) -> String {
    check(cluster, &format!("{words} {ALICE}"), 0, "state=pending");
    check(cluster, &format!("{words} {BOB}"), 0, "state=applied")
}

/// Runs `cluster restart` or `upgrade`, whose command has `act` called with the seat. Returns the output and those seats.
fn roll(cluster: &mut Cluster, words: &str, code: i32, part: &str, mut act: impl FnMut(&mut Cluster, u16)) -> (String, Vec<u16>) {
    std::fs::write(cluster.dir().join("remote.sh"), REMOTE).unwrap();
    let (mut command, remote, mut seats) = (dstack(cluster, words), cluster.dir().join("remote"), Vec::new());
    command.args(["--run", "sh remote.sh $NODE_ADDRESS"]);
    std::thread::scope(|scope| {
        let tool = scope.spawn(|| ends(&mut command, code, part));
        while !tool.is_finished() {
            if let Ok(address) = std::fs::read_to_string(&remote) {
                let seat = cluster.nodes().iter().rfind(|node| node.address.to_string() == address.trim()).unwrap().seat;
                seats.push(seat);
                // The file must go also after a panic, or the scope would wait for the tool for ever.
                let acted = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| act(cluster, seat)));
                std::fs::remove_file(&remote).unwrap();
                acted.unwrap();
            }
            std::thread::sleep(Duration::from_millis(25));
        }
        (tool.join().unwrap(), seats)
    })
}

fn restart(cluster: &mut Cluster, seat: u16) {
    cluster.node(seat).terminate(ENDING).unwrap();
    cluster.node(seat).start().unwrap();
}

#[test]
fn no_single_slip_costs_a_cluster_that_cannot_seal_its_keys() {
    let spec = ClusterSpec { platform_key: false, operators: 2, approvals: 2, ..ClusterSpec::prf_only() };
    let mut cluster = Cluster::plan(&spec).unwrap();
    cluster.node(1).start().unwrap();
    await_verdict(&cluster, "FORMING");
    check(&cluster, "status", 1, "1 of 3 nodes answer");
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    await_verdict(&cluster, "SERVES");
    scenarios!(
        &mut cluster;
        a_second_node_on_a_live_folder_changes_nothing,
        a_failed_write_leaves_no_file_and_no_write_replaces_a_key,
        a_wrong_cluster_and_a_wrong_seat_are_refused,
        a_new_operator_has_shown_that_the_key_signs,
        each_signer_of_a_revocation_reads_what_it_stops,
        a_new_version_keeps_the_keys_of_its_app,
        a_seat_moves_only_to_where_its_node_answers_and_a_file_undoes_a_forced_move,
        a_restart_of_all_nodes_ends_at_the_wrong_machine_and_goes_on_later,
        a_replaced_seat_vouches_for_no_machine,
        lost_shares_are_told_from_an_outage,
    );
}

fn a_second_node_on_a_live_folder_changes_nothing(cluster: &mut Cluster) {
    // The node removes the whole of `raft/` when it takes it for that of an earlier run.
    let witness = cluster.node(1).data_dir().join("raft/witness");
    std::fs::write(&witness, "").unwrap();
    let mut second = Command::new(&cluster.node(1).program);
    ends(second.arg("--config").arg(cluster.node(1).config()), 1, "is in use by another dstack-kms");
    std::fs::remove_file(witness).unwrap();
}

fn a_failed_write_leaves_no_file_and_no_write_replaces_a_key(cluster: &mut Cluster) {
    let dir = cluster.dir().join("full");
    std::fs::create_dir(&dir).unwrap();
    let old = r#"{"manifest_version":2}"#;
    std::fs::write(dir.join("old.json"), old).unwrap();
    let measure =
        format!("app measure {} --pin {}", compose_file(cluster.dir(), "any", "alpine:3").display(), cluster.pin().unwrap().display());
    for words in ["operator keygen --out new.key".to_owned(), format!("{measure} --force --out old.json")] {
        let mut limited = Command::new("sh");
        limited.current_dir(&dir).args(["-c", "trap '' XFSZ; ulimit -f 0; exec \"$@\"", "sh"]);
        ends(limited.arg(cluster.binaries.path("dstack").unwrap()).args(words.split(' ')), 3, "cannot write");
    }
    assert_eq!((dir.read_dir().unwrap().count(), std::fs::read_to_string(dir.join("old.json")).unwrap()), (1, old.to_owned()));
    check(cluster, &format!("{measure} --force --out operator-1.key"), 2, "holds a secret key");
    for other in ["plan.toml", &cluster.genesis().join("genesis.bin").display().to_string()] {
        check(cluster, &format!("{measure} --force --out {other}"), 2, "is no earlier output of this command");
    }
}

fn a_wrong_cluster_and_a_wrong_seat_are_refused(cluster: &mut Cluster) {
    // The same plan gives another cluster on the same machines.
    check(cluster, "cluster plan --plan plan.toml --out other", 0, "cluster_id=");
    check(cluster, "cluster may-stop 1 --genesis other", 3, "a node of another cluster");
    check(cluster, &format!("policy revoke --seat 2 --genesis other {ALICE}"), 1, "WRONG_CLUSTER");
    check(cluster, &format!("policy revoke --seat 4 {ALICE}"), 2, "never had a seat 4");
}

fn a_new_operator_has_shown_that_the_key_signs(cluster: &mut Cluster) {
    let carol = value(&check(cluster, "operator keygen --out carol.key", 0, ""), "public_key").unwrap();
    let present = format!("{},{}", cluster.operators[0].public_key, cluster.operators[1].public_key);
    let propose = format!("policy operators --approvals 2 --revocation-approvals 1 {ALICE} --operator {present}");
    let secret = std::fs::read_to_string(cluster.dir().join("carol.key")).unwrap();
    let refused = check(cluster, &format!("{propose},{}", secret.trim()), 2, "SECRET key file");
    assert!(!refused.contains(secret.rsplit(':').next().unwrap().trim()), "{refused}");
    // The secret of an older key file is a point of the curve every other time, as this key is.
    check(cluster, &format!("{propose},{carol}"), 1, "nobody has shown that the new key");

    check(cluster, "operator prove --key carol.key --name carol --out carol.proof", 0, &carol);
    let proof = std::fs::read_to_string(cluster.dir().join("carol.proof")).unwrap();
    std::fs::write(cluster.dir().join("renamed.proof"), proof.replace("carol", "dave")).unwrap();
    check(cluster, &format!("{propose} --proof renamed.proof"), 1, "is no proof of a key");
    let action = value(&check(cluster, &format!("{propose} --proof carol.proof"), 0, "state=pending"), "action").unwrap();

    // Bob has a genesis folder of his own, which has not seen the proof.
    std::fs::remove_dir_all(cluster.genesis().join("operators")).unwrap();
    check(cluster, &format!("policy approve {action} {BOB}"), 1, "nobody has shown that the new key");
    let approved = check(cluster, &format!("policy approve {action} {BOB} --proof carol.proof"), 0, "state=applied");
    assert!(approved.contains(&format!("+ operator      {carol} carol\n")), "{approved}");
    let without_alice = format!("policy operators --approvals 1 --revocation-approvals 1 --operator {carol} {ALICE} --dry-run");
    check(cluster, &without_alice, 0, &format!("- operator      {} (YOUR OWN KEY)", cluster.operators[0].public_key));

    // Without Carol, everything would depend on a key that Bob may have lost.
    let without_carol = format!("{propose} --dry-run");
    check(cluster, &without_carol, 1, "need 2 of these keys, and only 1 are known to sign");
    check(cluster, "operator prove --key operator-2.key --name bob --out bob.proof", 0, "");
    check(cluster, &format!("{without_carol} --proof bob.proof"), 0, "state=dry-run");
}

fn each_signer_of_a_revocation_reads_what_it_stops(cluster: &mut Cluster) {
    let all_nodes = format!("policy revoke --platform tdx {ALICE}");
    check(cluster, &all_nodes, 1, "CANNOT BE UNDONE");
    let proposed = check(cluster, &format!("{all_nodes} --accept no-node-left"), 0, "0 of 3 nodes in force");
    check(cluster, &format!("policy approve {} {BOB}", value(&proposed, "action").unwrap()), 1, "--accept no-node-left");
    check(cluster, &format!("{all_nodes} --base-version 0 --sign-only revoke.bin"), 0, "THIS STOPS THE CLUSTER");
    check(cluster, "policy submit revoke.bin", 1, "--accept no-node-left");

    check(cluster, &format!("policy revoke --generation 0 {ALICE}"), 0, "NO APP GETS A KEY of generation 0");
    await_verdict(cluster, "DOWN");
    check(cluster, "status", 1, "generation 0 is revoked");
    let undo = check(cluster, &format!("policy unrevoke --generation 0 {ALICE}"), 0, "state=pending");
    check(cluster, &format!("policy approve {} {BOB}", value(&undo, "action").unwrap()), 0, "state=applied");
    await_verdict(cluster, "SERVES");
}

fn a_new_version_keeps_the_keys_of_its_app(cluster: &mut Cluster) {
    let first = registered(cluster, "web", MachineKind::Tdx);
    let keys = |app| check_values(&runtime().block_on(Workload::boot(cluster, "web", app).keys(&cluster.kms_urls())));
    let first_keys = keys(&first);
    let mut second = cluster.measure("web-2", &compose_file(cluster.dir(), "web-2", "alpine:4"), MachineKind::Tdx).unwrap();
    let hash = second.compose_hash.clone();
    let propose =
        format!("policy propose --app-id {} --platform tdx --class env --os-image {hash} --compose-hash {hash} {ALICE}", second.app_id);
    check(cluster, &format!("{propose} --name web"), 1, &format!("with the name of app {}", first.app_id));

    let add = format!("app add-version web --compose-hash {hash}");
    second.app_id = value(&both(cluster, &add), "app_id").unwrap();
    check(cluster, &format!("{add} {ALICE}"), 0, "state=unchanged");
    cluster.wait_for_equal_apps().unwrap();
    check(cluster, &format!("{propose} --name other"), 1, &format!("with a compose hash of app {}", first.app_id));
    assert_eq!(keys(&second), first_keys);

    // `app measure` has printed this id for the second version, and its revocation would stop no guest.
    let revoke = |app_id: &str| check(cluster, &format!("policy revoke --app-id {app_id} {ALICE} --dry-run"), 0, "state=dry-run");
    assert_eq!([&hash[..40], &first.app_id].map(|app_id| revoke(app_id).contains("STOPS NO GUEST")), [true, false]);

    let meant = check(cluster, &format!("{propose} --name other --accept separate-app"), 0, "it gets OTHER KEYS");
    check(cluster, &format!("policy approve {} {BOB}", value(&meant, "action").unwrap()), 1, "--accept separate-app");
}

fn a_seat_moves_only_to_where_its_node_answers_and_a_file_undoes_a_forced_move(cluster: &mut Cluster) {
    let seat = cluster.leader().unwrap() % 3 + 1;
    let (real, dead) = (cluster.node(seat).address, format!("127.0.0.1:{}", free_port().unwrap()));
    let all = String::from_iter(cluster.nodes().iter().map(|node| format!(" --node {}", node.address)));
    check(cluster, &format!("cluster set {seat} --address {dead} {ALICE}"), 1, &format!("would lose seat {seat}"));
    let taken = format!("LOCALHOST:0{}", cluster.node(seat % 3 + 1).address.port());
    check(cluster, &format!("cluster set {seat} --address {taken} {ALICE}"), 2, "have the address");

    both(cluster, &format!("cluster set {seat} --address {dead} --accept unreached-address"));
    await_status(cluster, seat, "the seat to be cut off", |status| status["unreached"].is_string());
    let overrides = cluster.genesis().join("addresses.txt");
    std::fs::write(&overrides, format!("{seat} {real}\n")).unwrap();
    await_status(cluster, seat, "the seat to be reached", |status| status["unreached"].is_null() && status["ready"] == true);
    both(cluster, &format!("cluster set {seat} --address {real}{all}"));
    std::fs::remove_file(overrides).unwrap();
    await_verdict(cluster, "SERVES");
}

fn a_restart_of_all_nodes_ends_at_the_wrong_machine_and_goes_on_later(cluster: &mut Cluster) {
    let failed = ends(dstack(cluster, "cluster restart --run").arg("exit 7"), 1, "the command for seat 1");
    let words = format!("cluster restart --since {}", value(&failed, "since").unwrap());
    check(cluster, "cluster may-stop 1 --wait 1m", 0, "may_stop=yes");
    let (_, seats) =
        roll(cluster, &format!("{words} --timeout 2s"), 1, "may have reached another machine", |cluster, _| restart(cluster, 2));
    assert_eq!(seats, [1]);

    let (_, seats) = roll(cluster, &words, 0, "state=done", |cluster, seat| {
        check(cluster, "cluster restart --run true", 1, "another restart or upgrade runs");
        restart(cluster, seat);
    });
    assert_eq!(seats, [1, 3]);
    // A run that knows nothing of the others goes on where they would: with the node that has run longest.
    ends(dstack(cluster, "cluster restart --run").arg("exit 7"), 1, "the command for seat 2");
    await_verdict(cluster, "SERVES");
}

/// Leaves the seats 1, 2 and 4, of which 2 is down.
fn a_replaced_seat_vouches_for_no_machine(cluster: &mut Cluster) {
    let (successor, address) = (cluster.add_node(false).unwrap(), cluster.node(3).address);
    let own = std::mem::replace(&mut cluster.node(successor).address, address);
    cluster.node(successor).reconfigure(&own.to_string(), &address.to_string()).unwrap();
    let machine = cluster.machine_options(successor).unwrap().join(" ");
    let may_remove = format!("cluster may-remove {} kms-3 --genesis {}", deployed(cluster).display(), cluster.genesis().display());
    cluster.node(3).kill();
    await_text("next: bring back seat 3 as its NOTE says", || outcome(&mut dstack(cluster, "status")).unwrap().1);
    check(cluster, &may_remove, 1, "kms-3 has seat 3");
    let wrong_seat = format!("cluster replace 2 {} {ALICE}", machine.replace(&address.to_string(), &own.to_string()));
    check(cluster, &wrong_seat, 1, "gives up seat 2 for good although it runs, and keeps seat 3");

    both(cluster, &format!("cluster replace 3 {machine} --patience 15s"));
    cluster.node(successor).start().unwrap();
    cluster.wait_members(&[1, 2, successor]).unwrap();
    check(cluster, &format!("cluster may-stop {address} --wait 1m"), 0, "seat=4\n");
    check(cluster, &may_remove, 0, "may_remove=yes");

    cluster.node(2).kill();
    check(cluster, "cluster may-stop 3", 2, "seat 3 is retired");
    check(cluster, &format!("cluster may-stop {address}"), 1, "seat 4 must wait");
    await_verdict(cluster, "DEGRADED");
    check(cluster, "cluster may-stop 2 --wait 1m", 0, "seat 2 DOES NOT ANSWER");
    let (_, seats) = roll(cluster, "cluster restart --timeout 1s", 1, "no further node is touched", |_, _| {});
    assert_eq!(seats, [0; 0]);
}

/// A folder of `dstack deploy` in which seat 3 is the machine `kms-3`.
fn deployed(cluster: &mut Cluster) -> PathBuf {
    let machine = format!("{} {}", cluster.node(3).address.clone(), cluster.device.identity("node-3").unwrap());
    let identity = json!({
        "ca_algorithm": "none", "timelock_s": 0, "operators": { "k": 2, "r": 1, "keys": [] }, "software_roots": [], "images": {}, "inputs": {},
        "nodes": [{ "name": "kms-3", "cloud": "tdx", "place": "", "measurement": "00", "hosts": [], "machine": machine }],
    });
    std::fs::write(cluster.dir().join("identity.json"), identity.to_string()).unwrap();
    cluster.dir().to_owned()
}

fn lost_shares_are_told_from_an_outage(cluster: &mut Cluster) {
    cluster.node(4).kill();
    await_verdict(cluster, "DOWN");
    check(cluster, "status", 1, "bring back seats 2, 4, and restart no node that runs");
    for seat in [2, 4] {
        cluster.node(seat).start().unwrap();
    }
    await_verdict(cluster, "SHARES LOST");
    assert!(!check(cluster, "status", 1, "dstack recover plan").contains("start those that are down"));

    // Now no node remembers that there was a cluster.
    cluster.node(1).kill();
    cluster.node(1).start().unwrap();
    await_status(cluster, 1, "node 1 to run", |_| true);
    check(cluster, "status", 1, "SHARES LOST");
}

#[test]
fn nodes_that_seal_are_upgraded_by_one_command_that_notices_a_dead_node() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let guest = Workload::boot(&cluster, "web", &registered(&cluster, "web", MachineKind::Tdx));
    let keys = |cluster: &Cluster| check_values(&runtime().block_on(guest.keys(&cluster.kms_urls())));
    let (first_keys, program) = (keys(&cluster), cluster.dir().join("next-build"));
    // A child writes the file, because a program that any thread of this process has open for writing cannot be started.
    run(Command::new("sh").args(["-c", "cp \"$0\" \"$1\"; echo >> \"$1\""]).arg(&cluster.node(1).program).arg(&program)).unwrap();
    let measurement = measure_executable(&cluster.binaries, MachineKind::Tdx, &program).unwrap();
    let upgrade = format!("cluster upgrade --measurement {measurement}");
    check(&cluster, &format!("{upgrade} --run false"), 1, "is not allowed");
    cluster.apply(cluster.policy("allow-node").unwrap().args(["--platform", "tdx", "--measurement", &measurement])).unwrap();

    // Without consent the new build leaves the folder alone, and ends.
    check(&cluster, "cluster may-stop 1 --wait 1m", 0, "may_stop=yes");
    let (_, seats) = roll(&mut cluster, &format!("{upgrade} --timeout 2s"), 1, "waiting for seat 1 to answer", |cluster, seat| {
        cluster.node(seat).program.clone_from(&program);
        restart(cluster, seat);
    });
    assert_eq!((seats, cluster.node(1).wait(FORMING).unwrap().unwrap().code()), (vec![1], Some(1)));
    assert!(cluster.node(1).log_text().contains("make the file accept-share-loss") && cluster.node(1).data_dir().join("shares").exists());

    let install = |cluster: &mut Cluster, seat| {
        cluster.node(seat).program.clone_from(&program);
        std::fs::write(cluster.node(seat).data_dir().join("accept-share-loss"), "").unwrap();
        restart(cluster, seat);
    };
    // A build that nobody allowed sets the share aside, and the old build takes it back.
    let (old_build, wrong_build) = (cluster.node(2).program.clone(), cluster.dir().join("wrong-build"));
    run(Command::new("sh").args(["-c", "cp \"$0\" \"$1\"; echo >> \"$1\""]).arg(&program).arg(&wrong_build)).unwrap();
    cluster.node(1).program = wrong_build;
    std::fs::write(cluster.node(1).data_dir().join("accept-share-loss"), "").unwrap();
    restart(&mut cluster, 1);
    until("the wrong build's store", FORMING, || {
        let data = cluster.node(1).data_dir();
        let missing = dstack_processes::ClusterError::Unexpected { from: "node 1".to_owned(), got: "none".to_owned() };
        (data.join("aside-1").exists() && data.join("standing").exists()).then_some(()).ok_or(missing)
    })
    .unwrap();
    cluster.node(1).program = old_build;
    restart(&mut cluster, 1);
    until("node 1 to serve with its old share", FORMING, || cluster.node(1).check_ready()).unwrap();
    assert!(cluster.node(1).log_text().contains("they are taken back"));

    check(&cluster, "cluster may-stop 1 --wait 1m", 0, "may_stop=yes");
    install(&mut cluster, 1);
    until("node 1 to serve", FORMING, || cluster.node(1).check_ready()).unwrap();
    let (out, seats) = roll(&mut cluster, &upgrade, 0, "state=done", install);
    assert_eq!((seats, out.matches(concat!(" version=", env!("CARGO_PKG_VERSION"))).count()), (vec![2, 3], 3), "{out}");
    assert_eq!(roll(&mut cluster, &upgrade, 0, "state=done", install).1, [0; 0]);
    assert_eq!(keys(&cluster), first_keys);
    let data = cluster.node(3).data_dir();
    assert!(data.join("aside-1/node-key.sealed").exists() && !data.join("accept-share-loss").exists());
}
