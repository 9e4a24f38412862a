//! Test of a full disk: the node exits with its own status, and recovers when there is space.

use dstack_client::KmsClient;
use dstack_processes::{Cluster, ClusterError, ClusterSpec, ENDING, FORMING, MachineKind, SmallDisk, until};
use dstack_protocol::{AppId, RefusalCode};

use crate::releases::audit_verifies;
use crate::scenarios::unexpected;
use crate::workload::{Workload, check_values, key_requests, registered, runtime};

/// sysexits(3) `EX_TEMPFAIL` (docs/nodes.md).
const TRY_AGAIN: i32 = 75;
/// Releases that must succeed while a node is down.
const RELEASES: usize = 10;

#[test]
fn a_full_disk_ends_the_node_and_space_brings_it_back() {
    if !SmallDisk::possible() {
        println!("skipped: only root may mount a small file system");
        return;
    }
    let mut cluster = Cluster::plan(&ClusterSpec::prf_only()).unwrap();
    let disks: Vec<SmallDisk> = (1..=3).map(|seat| SmallDisk::mount(&cluster.node(seat).data_dir(), 64).unwrap()).collect();
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let client = web.client(&cluster.kms_urls());
    let release = |client: &KmsClient, app_id: &AppId| {
        runtime.block_on(async { check_values(&client.release(app_id, &key_requests()).await.unwrap()) })
    };
    let keys = release(&client, &web.app_id);

    // First a follower, then the leader.
    for lead in [false, true] {
        let leader = cluster.leader().unwrap();
        let seat = if lead { leader } else { leader % 3 + 1 };
        let disk = &disks[usize::from(seat) - 1];
        disk.fill().unwrap();
        // Every one succeeds, with the same keys, while the node finds out.
        for _ in 0..RELEASES {
            assert_eq!(release(&client, &web.app_id), keys, "leader: {lead}");
        }
        let status = cluster.node(seat).wait(ENDING).unwrap().unwrap();
        assert_eq!(status.code(), Some(TRY_AGAIN), "{}", cluster.node(seat).log_text());
        let log = cluster.node(seat).log_text();
        let last = log.lines().last().unwrap();
        assert!(last.contains(RefusalCode::StorageFull.text()) && last.contains("free space"), "{last}");

        // Still full: a start is refused in the same way.
        cluster.node(seat).start().unwrap();
        let status = cluster.node(seat).wait(ENDING).unwrap().unwrap();
        assert_eq!(status.code(), Some(TRY_AGAIN), "{}", cluster.node(seat).log_text());
        assert!(cluster.node(seat).log_text().lines().last().unwrap().contains("disk full"));
        assert_eq!(release(&client, &web.app_id), keys);

        // Space again: it starts, has everything that was acknowledged meanwhile, and serves alone what a client asks of it.
        disk.free().unwrap();
        cluster.node(seat).start().unwrap();
        cluster.wait_ready(FORMING).unwrap();
        let other = seat % 3 + 1;
        until("the node to have caught up", FORMING, || {
            let sizes = [seat, other].map(|seat| cluster.node(seat).status().map(|status| status["state"]["size"].as_u64()));
            match &sizes {
                [Ok(own), Ok(other)] if own >= other => Ok(()),
                _ => Err(ClusterError::Unexpected { from: format!("node {seat}"), got: format!("{sizes:?}") }),
            }
        })
        .unwrap();
        let url = cluster.node(seat).url();
        assert_eq!(release(&web.client(&url), &web.app_id), keys);
    }
    audit_verifies(&mut cluster);
    // Before the mounts go.
    cluster.terminate_all().unwrap();
}

/// A full disk stands for every error that stops Raft.
#[test]
fn a_node_that_cannot_seal_keeps_its_share_when_its_log_fails() {
    if !SmallDisk::possible() {
        println!("skipped: only root may mount a small file system");
        return;
    }
    let mut cluster = Cluster::plan(&ClusterSpec { platform_key: false, ..ClusterSpec::prf_only() }).unwrap();
    let disk = SmallDisk::mount(&cluster.node(3).data_dir(), 128).unwrap();
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let (runtime, urls) = (runtime(), cluster.kms_urls());
    let web = Workload::boot(&cluster, "web", &registered(&cluster, "web", MachineKind::Tdx));
    let keys = check_values(&runtime.block_on(web.keys(&urls)));

    disk.fill().unwrap();
    until("node 3 to fail, and to fail again at its start", FORMING, || {
        runtime.block_on(web.keys(&urls));
        let log = cluster.node(3).log_text();
        if log.matches("stays to keep its share").count() >= 2 { Ok(()) } else { Err(unexpected(log)) }
    })
    .unwrap();
    // Without node 1, the cluster needs the votes and the share of node 3.
    cluster.node(1).terminate(ENDING).unwrap();
    disk.free().unwrap();
    cluster.resume_when_waiting(&[3]).unwrap();
    until("node 3 to serve again", FORMING, || cluster.node(3).check_ready()).unwrap();
    assert_eq!(check_values(&runtime.block_on(web.keys(&urls))), keys);
    cluster.terminate_all().unwrap();
}
