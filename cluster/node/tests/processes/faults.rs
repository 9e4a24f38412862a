//! Tests of stopped nodes and wrong clocks.

use dstack_processes::{Cluster, ClusterError, ClusterSpec, ENDING, FORMING, MachineKind, until};
use dstack_protocol::RefusalCode;

use crate::clock::NodeClock;
use crate::releases::audit_verifies;
use crate::scenarios::unexpected;
use crate::workload::{Workload, check_values, key_requests, registered, runtime};

#[test]
fn sigterm_hands_leadership_over_and_lets_requests_finish() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let client = std::sync::Arc::new(web.client(&cluster.kms_urls()));
    let keys = runtime.block_on(async { check_values(&client.release(&web.app_id, &key_requests()).await.unwrap()) });

    // Releases without a pause while the leader stops; none may fail.
    let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let load = {
        let (client, app_id, stop) = (client.clone(), web.app_id, stop.clone());
        runtime.spawn(async move {
            let mut all = Vec::new();
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                all.push(
                    client
                        .release(&app_id, &key_requests())
                        .await
                        .map(|released| check_values(&released))
                        .map_err(|error| error.to_string()),
                );
            }
            all
        })
    };
    let leader = cluster.leader().unwrap();
    let term = cluster.node(leader).status().unwrap()["raft"]["term"].as_u64().unwrap();
    let status = cluster.node(leader).terminate(ENDING).unwrap().unwrap();
    assert!(status.success(), "{status}: {}", cluster.node(leader).log_text());
    let next = cluster.leader().unwrap();
    assert_ne!(next, leader);
    let after = cluster.node(next).status().unwrap();
    assert!(after["raft"]["term"].as_u64().unwrap() > term);
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    let outcomes = runtime.block_on(load).unwrap();
    assert!(!outcomes.is_empty());
    for outcome in outcomes {
        assert_eq!(outcome.unwrap(), keys);
    }
    let log = cluster.node(leader).log_text();
    assert!(log.contains("stopping") && log.contains("stopped"), "{log}");
    assert!(!cluster.node(leader).data_dir().join("audit").read_dir().unwrap().next().unwrap().unwrap().path().as_os_str().is_empty());
    // A leader hears of its successor only while it still listens. A busy machine may miss the deadline, and gets further tries.
    until("a complete handover", FORMING, || {
        if cluster.nodes().iter().any(|node| node.log_text().contains("leadership handed over before shutdown")) {
            return Ok(());
        }
        cluster.start_all()?;
        cluster.wait_ready(FORMING)?;
        let leader = cluster.leader()?;
        cluster.node(leader).terminate(ENDING)?;
        Err(ClusterError::Unexpected { from: "the leader".to_owned(), got: "no handover".to_owned() })
    })
    .unwrap();
    audit_verifies(&mut cluster);
}

#[test]
fn without_a_majority_nothing_is_released_and_it_says_so() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));

    cluster.node(2).kill();
    cluster.node(3).kill();
    let address = cluster.node(1).address;
    let refusal = runtime.block_on(async {
        let session = web.session(address).await;
        session.ask(&session.signed(session.request())).await.unwrap_err()
    });
    // NOT_READY names the dead leader, until node 1 has noticed that there is none.
    let unavailable = [RefusalCode::NoLeader, RefusalCode::NoQuorum, RefusalCode::DeadlineExceeded, RefusalCode::NotReady];
    assert!(unavailable.contains(&refusal.code) && refusal.code.retryable(), "{refusal}");
    // The node is alive but not ready, and reports the reason.
    until("node 1 not to be ready", FORMING, || match cluster.node(1).check_ready() {
        Err(ClusterError::Unexpected { got, .. }) if got.starts_with("503") => Ok(()),
        other => Err(ClusterError::Unexpected { from: "node 1".to_owned(), got: format!("{other:?}") }),
    })
    .unwrap();

    cluster.start_all().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.kms_urls()))), keys);
}

#[test]
fn a_node_with_an_empty_disk_rejoins_and_gets_a_new_share() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));

    cluster.node(3).kill();
    let data = cluster.node(3).data_dir();
    std::fs::remove_dir_all(&data).unwrap();
    cluster.node(3).arguments = vec!["--accept-share-loss".to_owned()];
    cluster.node(3).start().unwrap();
    // Its new key is admitted under a new index, and it has the whole log.
    until("node 3 to be admitted anew", FORMING, || {
        let (own, other) = (cluster.node(3).status()?, cluster.node(1).status()?);
        let seat =
            own["state"]["seats"].as_array().and_then(|seats| seats.iter().find(|row| row["seat"] == 3)).cloned().unwrap_or_default();
        let caught_up = own["state"]["size"] == other["state"]["size"] && seat["index"] == 4;
        if caught_up { Ok(()) } else { Err(ClusterError::Unexpected { from: "node 3".to_owned(), got: own.to_string() }) }
    })
    .unwrap();
    cluster.wait_ready(FORMING).unwrap();

    // Its new share counts: without node 2 there are just enough.
    cluster.node(2).kill();
    let url = cluster.node(1).url();
    assert_eq!(check_values(&runtime.block_on(web.keys(&url))), keys);
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.kms_urls()))), keys);
    audit_verifies(&mut cluster);
}

/// The revoked node acts as leader for a while, but no node follows it or accepts its messages.
#[test]
fn s6_a_revoked_leader_loses_its_office_and_the_others_serve() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let leader = cluster.leader().unwrap();
    let revoked = cluster.policy("revoke").unwrap().args(["--seat", &leader.to_string()]).output().unwrap();
    let said = String::from_utf8_lossy(&revoked.stdout).into_owned();
    assert!(revoked.status.success() && said.contains("state=applied"), "{said}{}", String::from_utf8_lossy(&revoked.stderr));
    until("another leader", FORMING, || match cluster.leader()? {
        next if next != leader => Ok(()),
        _ => Err(unexpected("the revoked node leads")),
    })
    .unwrap();
    check_values(&runtime().block_on(web.keys(&cluster.kms_urls())));
    // Once the revocation is reversed, it follows the others again.
    let undone = cluster.policy("unrevoke").unwrap().args(["--seat", &leader.to_string()]).output().unwrap();
    assert!(undone.status.success(), "{}", String::from_utf8_lossy(&undone.stderr));
    until("the node to be ready again", FORMING, || cluster.node(leader).check_ready()).unwrap();
}

#[test]
fn a_node_with_a_wrong_clock_refuses() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let Some(clock) = NodeClock::new(cluster.dir()) else { return };
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));

    // One node comes back 200 s ahead; its monotonic clock stays right.
    cluster.node(3).terminate(ENDING).unwrap();
    clock.set_ahead(200);
    cluster.node(3).environment = clock.environment();
    cluster.node(3).start().unwrap();
    until("node 3 to refuse", FORMING, || match cluster.node(3).check_ready() {
        Err(ClusterError::Unexpected { got, .. }) if got.contains(RefusalCode::ClockSkew.text()) => Ok(()),
        other => Err(ClusterError::Unexpected { from: "node 3".to_owned(), got: format!("{other:?}") }),
    })
    .unwrap();
    // The node refuses from its stored state on, but reports a skew only once it knows a leader.
    until("its skew to be a metric", FORMING, || match cluster.node(3).metric("kms_node_clock_skew_seconds")? {
        160.0..=205.0 => Ok(()),
        other => Err(ClusterError::Unexpected { from: "node 3".to_owned(), got: format!("a skew of {other} s") }),
    })
    .unwrap();

    // The others serve, and log time did not follow it.
    let urls = format!("{},{}", cluster.node(1).url(), cluster.node(2).url());
    assert_eq!(check_values(&runtime.block_on(web.keys(&urls))), keys);
    let address = cluster.node(3).address;
    let refusal = runtime.block_on(async {
        let beacon = web.beacon(address).await;
        let session = web.session_over(address, beacon, |data| data).await;
        session.ask(&session.signed(session.request())).await.unwrap_err()
    });
    assert_eq!(refusal.code, RefusalCode::ClockSkew, "{refusal}");
}

#[test]
fn a_request_over_an_old_beacon_is_refused() {
    let mut cluster = Cluster::plan(&ClusterSpec::prf_only()).unwrap();
    let Some(clock) = NodeClock::new(cluster.dir()) else { return };
    for node in cluster.nodes() {
        node.environment = clock.environment();
    }
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let address = cluster.node(1).address;
    let session = runtime.block_on(web.session(address));
    let served = runtime.block_on(async { session.ask(&session.signed(session.request())).await.unwrap() });

    // Time passes: less than the skew that nodes bear at once, and a new leader's beacon makes it log time.
    for seconds in [80, 160] {
        clock.set_ahead(seconds);
        let leader = cluster.leader().unwrap();
        cluster.node(leader).terminate(ENDING).unwrap();
        cluster.start_all().unwrap();
        until("log time to have moved", FORMING, || {
            let status = cluster.node(1).status()?;
            let skew = status["state"]["log_time_age_ms"].as_i64().unwrap_or(i64::MAX);
            if skew.abs() < 40_000 {
                Ok(())
            } else {
                Err(ClusterError::Unexpected { from: "node 1".to_owned(), got: format!("skew {skew} ms") })
            }
        })
        .unwrap();
        cluster.wait_ready(FORMING).unwrap();
    }
    let (refusal, retried) = runtime.block_on(async {
        let session = session.elsewhere(&web, address).await;
        // A new request over the beacon of before, in the session of before, which is still good.
        let refusal = session.ask(&session.signed(session.request())).await.unwrap_err();
        // With a new beacon it serves.
        let beacon = web.beacon(address).await;
        let mut request = session.request();
        (request.beacon_pos, request.beacon) = (beacon.beacon_pos, beacon.beacon);
        (refusal, session.ask(&session.signed(request)).await.unwrap())
    });
    assert_eq!(refusal.code, RefusalCode::BeaconStale, "{refusal}");
    assert!(retried.receipt.record.pos > served.receipt.record.pos);
    audit_verifies(&mut cluster);
}
