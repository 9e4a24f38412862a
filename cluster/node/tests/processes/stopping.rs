//! Tests of the guards against a stop at the wrong moment: `may-stop`, the margin, and the wait after SIGTERM.

use std::path::PathBuf;
use std::process::Command;

use dstack_processes::process::{outcome, run};
use dstack_processes::{Cluster, ClusterSpec, ENDING, FORMING, MachineKind, until};
use dstack_traffic::load::await_text;

use crate::workload::{Workload, check_values, registered, runtime};

const WAITS: &str = "the stop waits for a repair";

/// Runs `dstack cluster` with these words, and returns the exit code and all output.
fn ask(cluster: &Cluster, words: &str) -> (i32, String) {
    let mut command = cluster.dstack().unwrap();
    command.current_dir(cluster.dir()).arg("cluster").args(words.split(' ')).arg("--genesis").arg(cluster.genesis());
    let (status, out, err) = outcome(&mut command).unwrap();
    (status.code().unwrap(), out + &err)
}

#[track_caller]
fn check(cluster: &Cluster, words: &str, code: i32, part: &str) {
    let (got, text) = ask(cluster, words);
    assert!(got == code && text.contains(part), "`{words}` ended with {got}:\n{text}");
}

fn status_of(cluster: &mut Cluster, seat: u16, pointer: &str) -> String {
    cluster.node(seat).status().unwrap_or_default().pointer(pointer).map(ToString::to_string).unwrap_or_default()
}

/// Restarts a node without its shares. It cannot seal new ones until the returned file is removed, which holds up its repair.
fn restart_with_broken_disk(cluster: &mut Cluster, seat: u16) -> PathBuf {
    let shares = cluster.node(seat).data_dir().join("shares");
    cluster.node(seat).kill();
    std::fs::remove_dir_all(&shares).unwrap();
    std::fs::write(&shares, "").unwrap();
    cluster.node(seat).start().unwrap();
    shares
}

#[test]
fn may_stop_counts_machines_that_answer_now_and_a_refresh_outlives_its_command() {
    let mut cluster = Cluster::start(&ClusterSpec { approvals: 2, timelock_s: 3600, ..ClusterSpec::prf_only() }).unwrap();
    check(&cluster, "may-stop 1 --wait 60s", 0, "may_stop=yes\nmargin_after=0");
    check(&cluster, "may-stop 4", 2, "no seat 4");
    let port = cluster.node(2).address.port();
    check(&cluster, &format!("may-stop 1 --node 127.0.0.1:{port} --node localhost:{port}"), 1, "2 other holders");

    // The others have not yet noticed that seat 3 is gone.
    cluster.node(3).kill();
    check(&cluster, "may-stop 1", 1, "may_stop=no");
    check(&cluster, "may-stop 3 --wait 60s", 0, "may_stop=yes");
    let dead = cluster.node(3).address;
    check(&cluster, &format!("may-stop 1 --node {dead}"), 3, "try:");
    await_text("kms_node_alarm{alarm=\"NO_MARGIN\"} 1", || cluster.node(1).metrics().unwrap());
    await_text("kms_node_threshold_margin 0", || cluster.node(1).metrics().unwrap());
    await_text("margin 0: 2 holders answer, 2 are needed; epoch 1 is 0 h", || ask(&cluster, "status").1);
    await_text("ALARM NO_MARGIN", || ask(&cluster, "status").1);

    // The action is shown only if it is new, so the dry run has sent nothing.
    let refresh = "refresh --key operator-1.key --epoch 1";
    check(&cluster, &format!("{refresh} --yes --dry-run"), 0, "state=dry-run");
    check(&cluster, &format!("{refresh} --yes --timeout 1s"), 3, "replaces      epoch 1");
    check(&cluster, &format!("{refresh} --timeout 1s"), 3, "a resharing, which needs 3 nodes");
    cluster.node(3).start().unwrap();
    (0..2).for_each(|_| check(&cluster, refresh, 0, "epoch=2\n"));
    await_text("kms_node_alarm{alarm=\"NO_MARGIN\"} 0", || cluster.node(1).metrics().unwrap());
    await_text("{}", || status_of(&mut cluster, 1, "/resharing/unerased"));
}

#[test]
fn sigterm_waits_for_a_repair_that_can_happen_and_a_second_signal_ends_the_wait() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let (runtime, web) = (runtime(), Workload::boot(&cluster, "web", &registered(&cluster, "web", MachineKind::Tdx)));
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));
    let obstacle = restart_with_broken_disk(&mut cluster, 3);
    await_text("[\"seat 3\"]", || status_of(&mut cluster, 1, "/resharing/ceremony/awaits"));
    await_text("seat 3", || status_of(&mut cluster, 1, "/resharing/failing"));
    await_text("failing: seat 3", || ask(&cluster, "status").1);
    check(&cluster, "may-stop 1", 1, "must wait for the repair of seat 3");

    cluster.node(1).send_sigterm().unwrap();
    await_text(WAITS, || cluster.node(1).log_text());
    run(Command::new("kill").arg(cluster.node(1).pid().unwrap().to_string())).unwrap();
    assert_eq!(cluster.node(1).wait(ENDING).unwrap().unwrap().code(), Some(130));

    // One dealer cannot repair anything.
    assert!(cluster.node(2).terminate(ENDING).unwrap().unwrap().success());
    assert!(!cluster.node(2).log_text().contains(WAITS));

    cluster.start_all().unwrap();
    until("seat 2 to serve", FORMING, || cluster.node(2).check_ready()).unwrap();
    cluster.node(2).send_sigterm().unwrap();
    await_text(WAITS, || cluster.node(2).log_text());
    assert_eq!(cluster.node(2).status().unwrap()["role"], "stopping");
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.node(2).url()))), keys);
    std::fs::remove_file(obstacle).unwrap();
    assert!(cluster.node(2).terminate(FORMING + ENDING).unwrap().unwrap().success());
    cluster.wait_ready(FORMING).unwrap();
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.node(3).url()))), keys);
}

#[test]
fn a_hasty_restart_of_nodes_that_cannot_seal_loses_neither_the_roots_nor_a_running_timelock() {
    let mut cluster = Cluster::start(&ClusterSpec { platform_key: false, timelock_s: 5, ..ClusterSpec::prf_only() }).unwrap();
    run(cluster.policy("seat-hosts").unwrap().args(["--seat", "1", "--host", "kms.test"])).unwrap();
    cluster.node(3).kill();
    await_text("false", || status_of(&mut cluster, 2, "/peers/1/answers"));
    cluster.node(3).start().unwrap();
    await_text("true", || status_of(&mut cluster, 2, "/peers/1/answers"));
    assert!(cluster.node(2).terminate(FORMING + ENDING).unwrap().unwrap().success());
    cluster.node(2).start().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    await_text("0", || status_of(&mut cluster, 2, "/state/pending_actions"));
}
