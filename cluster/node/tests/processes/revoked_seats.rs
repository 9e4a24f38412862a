//! Tests of the revocation of a seat while another node is down, and of reads from a state that is not confirmed.

use dstack_processes::process::outcome;
use dstack_processes::{Cluster, ClusterSpec, FORMING, MachineKind, until};
use dstack_protocol::RefusalCode;
use dstack_protocol::rpc::{PATH_ACTION, PATH_POLICY};

use crate::releases::audit_verifies;
use crate::scenarios::unexpected;
use crate::workload::{Workload, check_values, compose_file, get, refusal, registered, runtime};

/// Runs `dstack policy` with these words in the cluster's directory, and returns whether it succeeded, and all output.
fn policy(cluster: &Cluster, words: &str) -> (bool, String) {
    let mut command = cluster.dstack().unwrap();
    command.current_dir(cluster.dir()).arg("policy").args(words.split(' ')).arg("--genesis").arg(cluster.genesis());
    let (status, out, err) = outcome(&mut command).unwrap();
    (status.success(), out + &err)
}

#[track_caller]
fn check(cluster: &Cluster, words: &str, part: &str) -> String {
    let (is_done, text) = policy(cluster, words);
    assert!(is_done && text.contains(part), "`{words}`:\n{text}");
    text
}

#[test]
fn one_operator_cannot_revoke_a_seat_during_a_restart_and_two_can_undo_that_they_did() {
    let spec = ClusterSpec { platform_key: false, approvals: 2, timelock_s: 2, ..ClusterSpec::prf_only() };
    let mut cluster = Cluster::start(&spec).unwrap();
    let app = cluster.measure("web", &compose_file(cluster.dir(), "web", "alpine:3"), MachineKind::Tdx).unwrap();
    cluster.register(&app, &[&app.compose_hash]).unwrap();
    for seat in 1..=3 {
        until("the timelock of the app to end", FORMING, || match cluster.node(seat).status()?["state"]["apps"].as_u64() {
            Some(1) => cluster.node(seat).check_ready(),
            count => Err(unexpected(format!("{count:?} apps"))),
        })
        .unwrap();
    }
    let web = Workload::boot(&cluster, "web", &app);
    let runtime = runtime();
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));

    cluster.node(1).kill();
    let said = check(&cluster, "revoke --seat 2 --key operator-1.key --yes", "state=pending");
    assert!(said.contains("fewer than 2 of the other nodes signed that they serve"), "{said}");
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.kms_urls()))), keys);

    let action = said.lines().find_map(|line| line.strip_prefix("action=")).unwrap();
    check(&cluster, &format!("approve {action} --key operator-2.key --yes"), "state=");

    // Seat 3 is now the only node in force that runs. These are the commands of the runbook.
    check(&cluster, "unrevoke --seat 2 --base-version 1 --key operator-1.key --yes --sign-only undo.bin", "state=signed");
    check(&cluster, "approve --entry undo.bin --key operator-2.key --yes --sign-only approval.bin", "state=signed");
    check(&cluster, "submit undo.bin approval.bin", "state=");
    until("seat 2 to serve again", FORMING, || cluster.node(2).check_ready()).unwrap();

    cluster.node(1).start().unwrap();
    until("seat 1 to have a share again", FORMING, || cluster.node(1).check_ready()).unwrap();
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.node(1).url()))), keys);
    audit_verifies(&mut cluster);
}

#[test]
fn a_node_shows_no_policy_before_its_state_is_confirmed() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let web = Workload::boot(&cluster, "web", &registered(&cluster, "web", MachineKind::Tdx));
    let (runtime, address) = (runtime(), cluster.node(1).address);
    (1..=3).for_each(|seat| cluster.node(seat).kill());
    cluster.node(1).start().unwrap();
    until("its status", FORMING, || cluster.node(1).status()).unwrap();
    for path in [PATH_POLICY.to_owned(), format!("{PATH_POLICY}/delegation"), PATH_ACTION.to_owned()] {
        let (_, body) = runtime.block_on(async { get(&web.anonymous(address).await, &path).await });
        assert_eq!(refusal(&body).code, RefusalCode::NotReady, "{path}");
    }
}
