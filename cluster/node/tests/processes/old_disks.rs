//! Sealed nodes whose host restores a disk from before a revocation (ADR 0056).

use dstack_client::Settings;
use dstack_processes::{Cluster, ClusterSpec, FORMING, MachineKind};
use dstack_protocol::RefusalCode;

use crate::membership::{ask_alone, await_status};
use crate::releases::audited;
use crate::workload::{Workload, check_values, key_requests, registered, runtime};

/// Waits until a node asks for confirmation, and checks that it neither votes nor serves.
#[track_caller]
fn assert_waits(cluster: &mut Cluster, seat: u16, guest: &Workload) {
    await_status(cluster, seat, "the node to say what it waits for", |status| status["resume"]["waits_for"].is_string());
    let answer = ask_alone(cluster, seat, guest);
    let status = cluster.node(seat).status().unwrap();
    assert!(answer.is_err() && status["ready"] == false && status["raft"]["votes"] == false, "{answer:?} {status}");
    assert_eq!(status["resume"]["needed"], 2);
}

/// Asks each node from its start on. Its first answer must be the revocation.
#[track_caller]
fn assert_revoked(cluster: &mut Cluster, seats: &[u16], guest: &Workload) {
    let settings = Settings { discover_every: None, patience: FORMING, ..Settings::default() };
    for seat in seats {
        let client = guest.client_with(&cluster.node(*seat).url(), settings);
        let answer = runtime().block_on(client.release(&guest.app_id, &key_requests()));
        assert_eq!(answer.map(drop).map_err(|error| error.code()), Err(RefusalCode::AppRevoked.text()), "node {seat}");
    }
}

#[test]
fn an_old_disk_undoes_no_revocation_and_a_missing_node_takes_the_operators() {
    // An audit log that begins with a snapshot cannot be verified.
    let more_config = "log_kept_entries = 1000000\n".to_owned();
    let mut cluster = Cluster::start(&ClusterSpec { operators: 3, approvals: 2, more_config, ..ClusterSpec::prf_only() }).unwrap();
    let revoked_app = registered(&cluster, "web", MachineKind::Tdx);
    let revoked = Workload::boot(&cluster, "web", &revoked_app);
    let honest = Workload::boot(&cluster, "signer", &registered(&cluster, "signer", MachineKind::Nitro));
    let keys = |cluster: &Cluster| check_values(&runtime().block_on(honest.keys(&cluster.kms_urls())));
    let first_keys = keys(&cluster);
    runtime().block_on(revoked.keys(&cluster.node(1).url()));

    // Node 3 misses the revocation, so that it and the old disk of node 1 are a majority that knows nothing of it.
    cluster.node(1).pause().unwrap();
    let old_disk = cluster.node(1).copy_disk("old").unwrap();
    cluster.node(1).resume().unwrap();
    cluster.node(3).kill();
    await_status(&mut cluster, 1, "a leader", |status| status["ready"] == true);
    cluster.apply(cluster.policy("revoke").unwrap().args(["--app-id", &revoked_app.app_id])).unwrap();
    cluster.node(2).kill();
    cluster.node(1).restore_disk(&old_disk).unwrap();
    [1, 3].into_iter().for_each(|seat| cluster.node(seat).start().unwrap());
    [1, 3].into_iter().for_each(|seat| assert_waits(&mut cluster, seat, &revoked));
    // All three need no operator.
    cluster.node(2).start().unwrap();
    assert_revoked(&mut cluster, &[1, 2, 3], &revoked);
    cluster.wait_members(&[1, 2, 3]).unwrap();

    // The same disk in a running cluster: one node is too few to confirm it.
    cluster.node(2).pause().unwrap();
    cluster.node(1).restore_disk(&old_disk).unwrap();
    cluster.node(1).start().unwrap();
    assert_waits(&mut cluster, 1, &revoked);
    cluster.node(2).resume().unwrap();
    assert_revoked(&mut cluster, &[1, 2, 3], &revoked);
    cluster.wait_members(&[1, 2, 3]).unwrap();

    // A node stays away. The others go on once two operators have consented, and one operator counts once.
    cluster.terminate_all().unwrap();
    [1, 2].into_iter().for_each(|seat| cluster.node(seat).start().unwrap());
    [1, 2].into_iter().for_each(|seat| assert_waits(&mut cluster, seat, &honest));
    for _ in 0..2 {
        assert_eq!(cluster.resume(0).unwrap(), "pending");
    }
    assert_waits(&mut cluster, 1, &honest);
    assert_eq!(cluster.node(1).status().unwrap()["resume"]["approvals"], 1);
    assert_eq!(cluster.resume(2).unwrap(), "resumed");
    assert_revoked(&mut cluster, &[1, 2], &revoked);
    assert_eq!(keys(&cluster), first_keys);
    audited(&mut cluster, 1);
}
