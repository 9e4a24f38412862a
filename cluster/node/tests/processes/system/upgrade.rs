//! Upgrades from the last release, whose programs `cargo xtask test` builds from the commit in `LAST_RELEASE` (ADR 0058).

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use dstack_fixtures::pages;
use dstack_processes::process::run;
use dstack_processes::{Binaries, Cluster, ClusterError, ClusterSpec, ENDING, FORMING, MachineKind, measure_executable, until};
use dstack_protocol::upgrade::Format;
use dstack_traffic::load::{Load, await_all, await_epoch_after, refresh};
use serde_json::Value;

use crate::membership::await_status;
use crate::releases::audit_verifies;
use crate::runbook::REMOTE;
use crate::workload::{Workload, check_values, registered, runtime};

pub(crate) fn last_release(program: &str) -> Option<PathBuf> {
    let path = Binaries::find().unwrap().folder().with_file_name("last-release").join(program);
    if !path.is_file() {
        assert!(std::env::var_os("CI").is_none(), "{} is missing; `cargo xtask test` builds it", path.display());
        eprintln!("skipped: {} is missing", path.display());
    }
    path.is_file().then_some(path)
}

/// A cluster of the last release, whose log is short enough for new nodes to begin with a snapshot.
fn old_cluster(approvals: u8) -> Option<Cluster> {
    let (node_program, more_config) =
        (Some(last_release("dstack-kms")?), "checkpoint_every_entries = 100\nlog_kept_entries = 5\n".to_owned());
    Some(Cluster::start(&ClusterSpec { node_program, more_config, approvals, platform_key: false, ..ClusterSpec::default() }).unwrap())
}

fn this_build(cluster: &Cluster) -> (PathBuf, String) {
    let program = cluster.binaries.path("dstack-kms").unwrap();
    let measurement = measure_executable(&cluster.binaries, MachineKind::Tdx, &program).unwrap();
    (program, measurement)
}

fn has_switched(status: &Value) -> bool {
    status["state"]["format"] == Format::NEWEST.0
}

fn move_leader_to(cluster: &mut Cluster, seat: u16) {
    let moved = until("the leader to move", FORMING, || {
        run(cluster.roster_command("step-down")?.args(["--to", &seat.to_string()]))?;
        match cluster.leader()? {
            leader if leader == seat => Ok(()),
            leader => Err(ClusterError::Unexpected { from: "the nodes".to_owned(), got: format!("leader {leader}") }),
        }
    });
    moved.unwrap();
}

/// Node 1 runs this build, and the others the last release.
fn mixed_cluster_elects_and_reshares_in_the_old_format(cluster: &mut Cluster) {
    let is_mixed = |status: &Value| status["alarms"].as_array().unwrap().iter().any(|alarm| alarm["name"] == "BUILDS_MIXED");
    await_all(cluster, "the alarm", is_mixed);
    for leader in [1, 3] {
        let epoch = await_epoch_after(cluster, 1);
        move_leader_to(cluster, leader);
        run(&mut refresh(cluster)).unwrap();
        await_epoch_after(cluster, epoch);
    }
    assert!(!has_switched(&cluster.node(1).status().unwrap()));
}

#[test]
fn the_runbook_upgrades_the_last_release_under_load_and_there_is_no_way_back() {
    let Some(mut cluster) = old_cluster(2) else { return };
    let (dir, (program, measurement)) = (cluster.dir().to_owned(), this_build(&cluster));
    for (operator, name) in cluster.operators.iter().zip(["alice.key", "bob.key"]) {
        std::fs::copy(&operator.key, dir.join(name)).unwrap();
    }
    let guest = Workload::boot(&cluster, "web", &registered(&cluster, "web", MachineKind::Tdx));
    let load = Load::of(&guest, &[cluster.kms_urls()], 10);

    std::fs::write(dir.join("ssh"), REMOTE).unwrap();
    std::fs::set_permissions(dir.join("ssh"), std::fs::Permissions::from_mode(0o700)).unwrap();
    let path = format!("{}:{}:{}", dir.display(), cluster.binaries.folder().display(), std::env::var_os("PATH").unwrap().display());
    let variables = [("PATH", path), ("NEW", measurement)];
    let remote = dir.join("remote");
    let shell = std::thread::spawn(move || pages::follow("operations.md", "Upgrading the nodes", &dir, &variables));
    while !shell.is_finished() {
        if let Ok(arguments) = std::fs::read_to_string(&remote) {
            let (seat, command) = arguments.trim().strip_prefix("kms-").unwrap().split_once(' ').unwrap();
            match (seat.parse().unwrap(), command) {
                (seat, "apt-get install --yes --allow-change-held-packages ./dstack-kms.deb") => {
                    if seat == 2 {
                        mixed_cluster_elects_and_reshares_in_the_old_format(&mut cluster);
                    }
                    cluster.node(seat).program.clone_from(&program);
                }
                (seat, "touch /var/lib/dstack-kms/accept-share-loss") => {
                    std::fs::write(cluster.node(seat).data_dir().join("accept-share-loss"), "").unwrap();
                }
                (seat, "systemctl restart dstack-kms") => {
                    assert!(cluster.node(seat).terminate(ENDING).unwrap().unwrap().success());
                    cluster.node(seat).start().unwrap();
                }
                _ => panic!("the page has a remote command that this test does not know: {arguments}"),
            }
            std::fs::remove_file(&remote).unwrap();
        }
        std::thread::sleep(Duration::from_millis(25));
    }
    shell.join().unwrap();
    await_all(&mut cluster, "the new format", has_switched);
    load.stop();

    // The operators' old tool still shows the cluster.
    let mut old_tool = std::process::Command::new(last_release("dstack").unwrap());
    run(old_tool.args(["cluster", "status", "--genesis"]).arg(cluster.genesis())).unwrap();

    // The old measurement is still allowed here, so the format alone keeps the old build out.
    let before = await_status(&mut cluster, 1, "the seats", |_| true)["state"]["seats"].clone();
    cluster.node(3).kill();
    cluster.node(3).program = last_release("dstack-kms").unwrap();
    cluster.node(3).start().unwrap();
    let refused = until("the old build to name the reason", FORMING, || match cluster.node(3).log_text() {
        log if log.contains("BUILD_TOO_OLD") => Ok(()),
        _ => Err(ClusterError::Unexpected { from: "node 3".to_owned(), got: "no refusal".to_owned() }),
    });
    refused.unwrap();
    assert_eq!(cluster.node(1).status().unwrap()["state"]["seats"], before);
    cluster.node(3).kill();
    cluster.node(3).program = program;
    cluster.node(3).start().unwrap();
    cluster.wait_members(&[1, 2, 3]).unwrap();
}

#[test]
fn this_build_recovers_from_a_backup_of_the_last_release() {
    let Some(mut cluster) = old_cluster(1) else { return };
    let guest = Workload::boot(&cluster, "web", &registered(&cluster, "web", MachineKind::Tdx));
    let keys = check_values(&runtime().block_on(guest.keys(&cluster.kms_urls())));
    let (custodians, (program, measurement)) = (cluster.proven_custodians(2, 2).unwrap(), this_build(&cluster));
    cluster.apply(cluster.policy("allow-node").unwrap().args(["--platform", "tdx", "--measurement", &measurement])).unwrap();
    audit_verifies(&mut cluster);

    let disk = cluster.destroy(1).unwrap();
    cluster.nodes().iter_mut().for_each(|node| node.program.clone_from(&program));
    cluster.recover(&disk, &custodians).unwrap();
    assert_eq!(check_values(&runtime().block_on(guest.keys(&cluster.kms_urls()))), keys);
    await_all(&mut cluster, "the new format", has_switched);
}
