//! A host that runs two processes on the machine of one seat, and decides which of them the peers reach (ADR 0074).

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use dstack_processes::{Cluster, ClusterSpec, ENDING, FORMING, MachineKind, Node, SmallDisk, free_port, until};
use dstack_protocol::RefusalCode;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::membership::{ask_alone, await_status};
use crate::scenarios::unexpected;
use crate::workload::{Workload, check_values, registered, runtime};

/// Several elections fit into this time.
const ELECTIONS: Duration = Duration::from_secs(6);

/// Forwards the connections to `address`. A change of the target breaks those that are open.
async fn forward(address: SocketAddr, target: watch::Receiver<SocketAddr>) {
    let listener = TcpListener::bind(address).await.unwrap();
    while let Ok((mut inbound, _)) = listener.accept().await {
        let mut target = target.clone();
        tokio::spawn(async move {
            let to = *target.borrow_and_update();
            let mut outbound = TcpStream::connect(to).await.ok()?;
            inbound.set_nodelay(true).and(outbound.set_nodelay(true)).ok()?;
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut inbound, &mut outbound) => Some(()),
                _ = target.changed() => None,
            }
        });
    }
}

/// A seat's machine, whose host can lead the peers to either of two processes.
struct Machine {
    /// Not started yet.
    second: Node,
    first_address: SocketAddr,
    route: watch::Sender<SocketAddr>,
}

impl Machine {
    fn of(cluster: &mut Cluster, seat: u16, host: &Runtime) -> Self {
        let second = cluster.node(seat).second_process().unwrap();
        let (address, first_address) = (cluster.node(seat).address, SocketAddr::from((Ipv4Addr::LOCALHOST, free_port().unwrap())));
        cluster.node(seat).reconfigure(&address.to_string(), &first_address.to_string()).unwrap();
        let route = watch::Sender::new(first_address);
        host.spawn(forward(address, route.subscribe()));
        Self { second, first_address, route }
    }
}

#[test]
fn a_second_process_in_a_split_network_undoes_no_revocation() {
    let mut cluster = Cluster::plan(&ClusterSpec { platform_key: false, ..ClusterSpec::prf_only() }).unwrap();
    let host = Runtime::new().unwrap();
    let Machine { mut second, first_address, route } = Machine::of(&mut cluster, 3, &host);
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let revoked_app = registered(&cluster, "web", MachineKind::Tdx);
    let revoked = Workload::boot(&cluster, "web", &revoked_app);
    let honest = Workload::boot(&cluster, "signer", &registered(&cluster, "signer", MachineKind::Nitro));
    let keys = |cluster: &Cluster| check_values(&runtime().block_on(honest.keys(&cluster.kms_urls())));
    let first_keys = keys(&cluster);

    // The first process only seems dead, and the second takes its seat.
    cluster.node(3).pause().unwrap();
    route.send_replace(second.address);
    second.start().unwrap();
    until("the second process to get a share", FORMING, || second.check_ready()).unwrap();

    // One half of the network: node 1 and the second process apply a revocation.
    cluster.node(2).pause().unwrap();
    until("a release without node 2", FORMING, || ask_alone(&mut cluster, 1, &honest).map_err(unexpected)).unwrap();
    assert_eq!(cluster.revoke(&revoked_app.app_id).unwrap(), "applied");

    // The other half: node 2 and the first process, which still takes itself for the member.
    cluster.node(1).pause().unwrap();
    second.pause().unwrap();
    route.send_replace(first_address);
    [2, 3].into_iter().for_each(|seat| cluster.node(seat).resume().unwrap());
    let (began, term) = (Instant::now(), cluster.node(2).status().unwrap()["raft"]["term"].as_u64().unwrap());
    while began.elapsed() < ELECTIONS {
        for seat in [2, 3] {
            let raft = cluster.node(seat).status().unwrap()["raft"].take();
            // Node 2 may have led before its pause, and not know better yet.
            assert!(raft["is_leader"] != true || raft["term"].as_u64() <= Some(term), "node {seat} was elected: {raft}");
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(ask_alone(&mut cluster, 2, &revoked).is_err(), "the revoked app got its keys");

    // The first process learns that it was replaced.
    cluster.node(1).resume().unwrap();
    await_status(&mut cluster, 3, "the first process to stop voting", |status| status["raft"]["votes"] == false);
    let reason = cluster.node(3).check_ready().unwrap_err().to_string();
    assert!(reason.contains("given the seat to another node key"), "{reason}");

    route.send_replace(second.address);
    second.resume().unwrap();
    for seat in 1..=3 {
        until("the revocation", FORMING, || match ask_alone(&mut cluster, seat, &revoked) {
            Ok(()) => panic!("node {seat} gave the revoked app its keys"),
            Err(code) if code == RefusalCode::AppRevoked.text() => Ok(()),
            Err(code) => Err(unexpected(code)),
        })
        .unwrap();
    }
    assert_eq!(keys(&cluster), first_keys);
}

#[test]
fn a_holder_with_an_emptied_disk_founds_no_cluster_with_two_blank_peers() {
    if !SmallDisk::possible() {
        println!("skipped: only root may mount a small file system");
        return;
    }
    let mut cluster = Cluster::plan(&ClusterSpec { platform_key: false, ..ClusterSpec::prf_only() }).unwrap();
    let host = Runtime::new().unwrap();
    let mut machines = [1, 2].map(|seat| Machine::of(&mut cluster, seat, &host));
    let disk = SmallDisk::mount(&cluster.node(3).data_dir(), 128).unwrap();
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let revoked_app = registered(&cluster, "web", MachineKind::Tdx);
    let revoked = Workload::boot(&cluster, "web", &revoked_app);
    let honest = Workload::boot(&cluster, "signer", &registered(&cluster, "signer", MachineKind::Nitro));
    let keys = |cluster: &Cluster| check_values(&runtime().block_on(honest.keys(&cluster.kms_urls())));
    let (first_keys, pid) = (keys(&cluster), cluster.node(3).pid());
    assert_eq!(cluster.revoke(&revoked_app.app_id).unwrap(), "applied");

    disk.fill().unwrap();
    until("node 3 to fail, and to fail again at its start", FORMING, || {
        keys(&cluster);
        let log = cluster.node(3).log_text();
        if log.matches("stays to keep its share").count() >= 2 { Ok(()) } else { Err(unexpected(log)) }
    })
    .unwrap();

    // The hosts show the holder an empty disk, and two peers that have never had a log.
    for (seat, machine) in (1..).zip(&mut machines) {
        cluster.node(seat).pause().unwrap();
        machine.route.send_replace(machine.second.address);
        machine.second.start().unwrap();
    }
    cluster.node(3).pause().unwrap();
    for entry in cluster.node(3).data_dir().read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }.unwrap();
    }
    cluster.node(3).resume().unwrap();
    await_status(&mut cluster, 3, "the holder to begin a new log", |status| status["raft"]["votes"] == false);
    let began = Instant::now();
    while began.elapsed() < ELECTIONS {
        let status = cluster.node(3).status().unwrap();
        assert!(status["raft"]["votes"] == false && status["ready"] == false, "the holder believed the blank peers: {status}");
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(ask_alone(&mut cluster, 3, &revoked).is_err(), "the revoked app got its keys");

    for (seat, machine) in (1..).zip(&mut machines) {
        machine.second.kill();
        machine.route.send_replace(machine.first_address);
        cluster.node(seat).resume().unwrap();
    }
    until("node 3 to serve again", FORMING, || cluster.node(3).check_ready()).unwrap();
    assert_eq!(ask_alone(&mut cluster, 3, &revoked), Err(RefusalCode::AppRevoked.text()));

    // Without node 1, a release needs the share that node 3 has kept.
    cluster.node(1).terminate(ENDING).unwrap();
    assert_eq!((keys(&cluster), cluster.node(3).pid()), (first_keys, pid));
    cluster.terminate_all().unwrap();
}

#[test]
fn a_data_folder_of_release_0_2_0_is_refused_untouched() {
    let mut cluster = Cluster::plan(&ClusterSpec { platform_key: false, ..ClusterSpec::prf_only() }).unwrap();
    let data = cluster.node(1).data_dir();
    std::fs::create_dir_all(data.join("raft")).unwrap();
    std::fs::write(data.join("raft/store"), "records").unwrap();
    std::fs::write(data.join("standing"), "key-in-memory confirmed\n").unwrap();
    cluster.node(1).start().unwrap();

    assert!(!cluster.node(1).wait(FORMING).unwrap().unwrap().success());
    let log = cluster.node(1).log_text();
    assert!(log.contains("got one of release 0.2.0") && log.contains("from a backup"), "{log}");
    assert!(data.join("raft/store").exists() && data.read_dir().unwrap().count() == 2);
}
