//! Tests of operational faults: missing volumes, changing addresses, an unreachable leader, clock jumps and foreign data folders.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use dstack_fixtures::raw_tls;
use dstack_processes::process::{outcome, run};
use dstack_processes::{Cluster, ClusterSpec, ENDING, FORMING, Hosts, MachineKind, until};
use dstack_traffic::load::{await_epoch_after, await_text};

use crate::clock::NodeClock;
use crate::releases::{audit_verifies, audited};
use crate::scenarios::unexpected;
use crate::workload::{Workload, check_values, key_requests, registered, runtime};

/// Index by which the log knows a seat, as node 1 sees it.
fn index_of(cluster: &mut Cluster, seat: u16) -> u64 {
    let status = cluster.node(1).status().unwrap();
    let seats = status["state"]["seats"].as_array().unwrap().clone();
    seats.iter().find(|row| row["seat"] == seat).and_then(|row| row["index"].as_u64()).unwrap_or_else(|| panic!("{status}"))
}

/// Starts node 3, expects exit status 1, and returns the log of that run.
fn refuses_to_run(cluster: &mut Cluster) -> String {
    let before = cluster.node(3).log_text().len();
    cluster.node(3).start().unwrap();
    let status = cluster.node(3).wait(FORMING).unwrap().unwrap();
    assert_eq!(status.code(), Some(1), "a human must look: {}", cluster.node(3).log_text());
    cluster.node(3).log_text()[before..].to_owned()
}

fn replace(folder: &Path, by: &Path) {
    std::fs::remove_dir_all(folder).unwrap();
    std::fs::rename(by, folder).unwrap();
}

#[test]
fn one_start_on_an_empty_folder_costs_no_share() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));

    // The volume is not mounted: twice, since the second start does not find the folder empty any more.
    cluster.node(3).terminate(ENDING).unwrap();
    let (data, kept) = (cluster.node(3).data_dir(), cluster.dir().join("volume"));
    std::fs::rename(&data, &kept).unwrap();
    for _ in 0..2 {
        let said = refuses_to_run(&mut cluster);
        assert!(said.contains("--accept-share-loss") && said.contains("was empty") && said.contains("seat 3"), "{said}");
    }
    assert_eq!(index_of(&mut cluster, 3), 3, "the log gave its seat away");

    // The volume is back: its key and its share count, without another node there are just enough.
    replace(&data, &kept);
    cluster.node(3).start().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    cluster.node(1).terminate(ENDING).unwrap();
    let url = cluster.node(3).url();
    assert_eq!(check_values(&runtime.block_on(web.keys(&url))), keys);
    cluster.start_all().unwrap();
    cluster.wait_ready(FORMING).unwrap();

    // The volume is lost for good, and an operator accepts the loss once.
    cluster.node(3).terminate(ENDING).unwrap();
    std::fs::rename(&data, &kept).unwrap();
    cluster.node(3).arguments = vec!["--accept-share-loss".to_owned()];
    cluster.node(3).start().unwrap();
    let admitted = |cluster: &mut Cluster| {
        until("node 3 to be admitted anew, and to vote", FORMING, || {
            cluster.node(3).check_running()?;
            let votes = cluster.node(3).status()?["raft"]["votes"] == true;
            if votes && index_of(cluster, 3) == 4 { Ok(()) } else { Err(unexpected("not yet")) }
        })
        .unwrap();
        await_epoch_after(cluster, 1);
    };
    admitted(&mut cluster);
    cluster.node(3).terminate(ENDING).unwrap();
    cluster.node(3).arguments.clear();
    cluster.node(3).start().unwrap();
    admitted(&mut cluster);

    // Then the old volume turns up. Its key is not taken a second time, and that costs no record each quarter of a second.
    cluster.node(3).terminate(ENDING).unwrap();
    replace(&data, &kept);
    cluster.node(3).start().unwrap();
    until("it to say what is wrong", FORMING, || {
        cluster.node(3).check_running()?;
        let log = cluster.node(3).log_text();
        if log.contains("this disk belongs to an earlier life of seat 3") { Ok(()) } else { Err(unexpected("no such line")) }
    })
    .unwrap();
    let refused = cluster.node(3).check_ready().unwrap_err().to_string();
    assert!(refused.contains("earlier life of seat 3"), "{refused}");
    let size = |cluster: &mut Cluster| cluster.node(1).status().unwrap()["state"]["size"].as_u64().unwrap();
    let (began, before) = (Instant::now(), size(&mut cluster));
    // No event shows that a node has given up, so the log is watched for twenty of its polls. Beacons come every 30 s.
    std::thread::sleep(Duration::from_secs(5));
    let grown = size(&mut cluster) - before;
    assert!(grown <= 2 + began.elapsed().as_secs() / 30, "{grown} records in {:?}: more than beacons", began.elapsed());
    let urls = format!("{},{}", cluster.node(1).url(), cluster.node(2).url());
    assert_eq!(check_values(&runtime.block_on(web.keys(&urls))), keys);
    audit_verifies(&mut cluster);
}

#[test]
fn the_folder_of_another_cluster_or_seat_is_refused_in_one_sentence() {
    let mut cluster = Cluster::plan(&ClusterSpec::prf_only()).unwrap();
    cluster.start_all().unwrap();
    until("all nodes to listen", FORMING, || cluster.nodes().iter_mut().try_for_each(|node| node.status().map(drop))).unwrap();
    cluster.terminate_all().unwrap();
    let data = cluster.node(3).data_dir();
    let of_seat_2 = cluster.node(2).data_dir();
    let mut other = Cluster::plan(&ClusterSpec::prf_only()).unwrap();
    other.start_all().unwrap();
    until("the other cluster to listen", FORMING, || other.nodes().iter_mut().try_for_each(|node| node.status().map(drop))).unwrap();
    other.terminate_all().unwrap();
    for (folder, whose) in [
        (other.node(3).data_dir(), format!("seat 3 of cluster {}", other.cluster_id)),
        (of_seat_2, format!("seat 2 of cluster {}", cluster.cluster_id)),
    ] {
        replace(&data, &folder);
        let said = refuses_to_run(&mut cluster);
        let sentence = format!("holds the data of {whose}, and this node is seat 3 of cluster {}", cluster.cluster_id);
        assert!(said.contains(&sentence) && !said.contains("ClusterId("), "{said}");
    }
}

#[test]
fn peers_are_found_by_name_wherever_they_are_and_missed_where_they_are_not() {
    if !Hosts::possible() {
        return println!("skipped: this process may not mount");
    }
    let mut cluster = Cluster::plan(&ClusterSpec { host_names: true, ..ClusterSpec::prf_only() }).unwrap();
    let hosts = cluster.hosts.clone().unwrap();
    // Nodes listen on IPv4 alone; what their names lead to first is another matter.
    hosts.set(&[(1, "::1"), (1, "127.0.0.1"), (2, "::1"), (2, "127.0.0.1"), (3, "127.0.0.1")]).unwrap();
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();

    // A name is missing: the others start and serve.
    cluster.node(3).terminate(ENDING).unwrap();
    hosts.set(&[(1, "127.0.0.1"), (2, "127.0.0.1")]).unwrap();
    cluster.node(1).terminate(ENDING).unwrap();
    cluster.node(1).start().unwrap();
    cluster.resume_when_waiting(&[1]).unwrap();
    cluster.wait_ready(FORMING).unwrap();
    await_text("the peer's name has no address", || cluster.node(1).log_text());
    await_text("node-3.test", || cluster.node(1).log_text());

    // Node 3 comes back at another address. Nobody else is started again.
    let address = cluster.node(3).address;
    cluster.node(3).reconfigure(&format!("\"{address}\""), &format!("\"127.0.0.13:{}\"", address.port())).unwrap();
    cluster.node(3).start().unwrap();
    hosts.set(&[(1, "127.0.0.1"), (2, "127.0.0.1"), (3, "127.0.0.13")]).unwrap();
    cluster.wait_ready(FORMING).unwrap();
    // It is needed now.
    cluster.node(2).terminate(ENDING).unwrap();
    cluster.wait_ready(FORMING).unwrap();
}

#[test]
fn a_leader_that_nobody_reaches_hands_over_and_says_why() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));
    // Only the node with the longest log can be elected. A leader that stops beside others hands over, so node 3 leads and stops last.
    run(cluster.roster_command("step-down").unwrap().args(["--to", "3"])).unwrap();
    for seat in [1, 2, 3] {
        cluster.node(seat).terminate(ENDING).unwrap();
    }

    // Node 3 listens where nobody looks for it, and the others give it time to be elected.
    let address = cluster.node(3).address;
    let elsewhere = dstack_processes::free_port().unwrap();
    cluster.node(3).reconfigure(&format!("listen = \"{address}\""), &format!("listen = \"127.0.0.1:{elsewhere}\"")).unwrap();
    for seat in [1, 2] {
        cluster.node(seat).reconfigure("[node]\n", "[node]\nelection_min_ms = 8000\nelection_max_ms = 10000\n").unwrap();
    }
    cluster.start_all().unwrap();
    cluster.resume_when_waiting(&[1, 2]).unwrap();
    until("node 3 to lead, to learn that nobody reaches it, and to hand over", FORMING, || {
        cluster.check_running()?;
        let log = cluster.node(3).log_text();
        if log.contains("hands leadership over") { Ok(()) } else { Err(unexpected(log.lines().last().unwrap_or_default())) }
    })
    .unwrap();
    until("the two others to serve", FORMING, || {
        cluster.node(1).check_ready()?;
        cluster.node(2).check_ready()
    })
    .unwrap();
    let urls = format!("{},{}", cluster.node(1).url(), cluster.node(2).url());
    assert_eq!(check_values(&runtime.block_on(web.keys(&urls))), keys);
    // It does not take leadership back, and reports the fault in its status.
    let status = until("node 3 to follow", FORMING, || {
        let status = cluster.node(3).status()?;
        if status["raft"]["is_leader"] == false { Ok(status) } else { Err(unexpected(status)) }
    })
    .unwrap();
    assert_eq!(status["ready"], false, "{status}");
    let reason = status["unreached"].as_str().unwrap_or_else(|| panic!("{status}"));
    assert!(reason.contains("node.listen") && reason.contains(&address.to_string()), "{reason}");
    let (code, out, _) = outcome(cluster.dstack().unwrap().args(["cluster", "status", "--genesis"]).arg(cluster.genesis())).unwrap();
    assert!(code.success() && out.contains("DEGRADED  2 of 3 ready"), "{out}");

    // Mended, it takes part.
    cluster.node(3).terminate(ENDING).unwrap();
    cluster.node(3).reconfigure(&format!("listen = \"127.0.0.1:{elsewhere}\""), &format!("listen = \"{address}\"")).unwrap();
    cluster.node(3).start().unwrap();
    cluster.wait_ready(FORMING).unwrap();
}

#[test]
fn a_certificate_from_the_future_is_replaced() {
    let mut cluster = Cluster::start(&ClusterSpec::prf_only()).unwrap();
    cluster.node(3).terminate(ENDING).unwrap();
    let Some(clock) = NodeClock::new(cluster.dir()) else { return };
    cluster.node(3).environment = clock.environment();
    cluster.node(3).start().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let rotations = |cluster: &mut Cluster, wanted: usize| {
        until("another certificate", FORMING, || {
            let made = cluster.node(3).log_text().matches("certificate rotated").count();
            if made >= wanted { Ok(made) } else { Err(unexpected(made)) }
        })
        .unwrap()
    };
    clock.set_ahead(31_536_000);
    let made = rotations(&mut cluster, 1);
    clock.set_ahead(0);
    rotations(&mut cluster, made + 1);
    // The others take the new one: with node 1 stopped it is needed, whoever leads.
    cluster.wait_ready(FORMING).unwrap();
    cluster.node(1).terminate(ENDING).unwrap();
    cluster.wait_ready(FORMING).unwrap();
}

#[test]
fn a_node_that_came_back_by_a_snapshot_survives_being_killed_twice() {
    let more_config = "checkpoint_every_entries = 100\nlog_kept_entries = 5\n".to_owned();
    let mut cluster = Cluster::start(&ClusterSpec { more_config, ..ClusterSpec::prf_only() }).unwrap();
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let web = Workload::boot(&cluster, "web", &app);
    let client = web.client(&cluster.kms_urls());
    let keys = check_values(&runtime.block_on(client.release(&web.app_id, &key_requests())).unwrap());
    cluster.node(3).terminate(ENDING).unwrap();
    // A leader that has a snapshot keeps its log for as long as an attempt to send that log is under way.
    let purged = |cluster: &mut Cluster, seat: u16| cluster.node(seat).status().map(|status| status["raft"]["purged_index"].as_u64());
    let behind = cluster.node(1).status().unwrap()["raft"]["last_index"].as_u64().unwrap();
    until("the others to forget the log that it lacks", FORMING * 2, || {
        runtime.block_on(client.release(&web.app_id, &key_requests())).map_err(unexpected)?;
        let taken = [purged(&mut cluster, 1)?, purged(&mut cluster, 2)?];
        if taken.iter().all(|index| index.is_some_and(|index| index > behind + 20)) {
            Ok(())
        } else {
            Err(unexpected(format!("{taken:?}")))
        }
    })
    .unwrap();
    cluster.node(3).start().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    await_text("snapshot installed", || cluster.node(3).log_text());
    for _ in 0..2 {
        cluster.node(3).kill();
        cluster.node(3).start().unwrap();
        cluster.wait_ready(FORMING).unwrap();
    }
    cluster.node(1).kill();
    let url = cluster.node(3).url();
    assert_eq!(check_values(&runtime.block_on(web.keys(&url))), keys);
    // Node 3 lacks the records that the snapshot stands for; node 2 has them all.
    assert!(audited(&mut cluster, 2)["intents"]["client"]["applied"].as_u64() > Some(2));
}

/// A request to the dstack listener of node 1 through a load balancer that reports the source. `body` is the sent part of 2 bytes.
fn through_balancer(address: SocketAddr, client: &str, body: &str) -> raw_tls::Stream {
    let mut socket = raw_tls::socket(address).unwrap();
    write!(socket, "PROXY TCP4 {client} 10.0.0.1 40000 443\r\n").unwrap();
    let connection = raw_tls::client(&[&rustls::version::TLS13], None, &[b"http/1.1"]).unwrap();
    let mut stream = rustls::StreamOwned::new(connection, socket);
    let head = "POST /prpc/GetMeta?json HTTP/1.1\r\nHost: kms.test\r\nConnection: close\r\nContent-Length: 2\r\n\r\n";
    write!(stream, "{head}{body}").unwrap();
    stream.flush().unwrap();
    stream
}

#[test]
fn guests_behind_a_load_balancer_do_not_share_one_address() {
    let mut cluster = Cluster::plan(&ClusterSpec { dstack: true, ..ClusterSpec::default() }).unwrap();
    for node in cluster.nodes() {
        node.reconfigure("[dstack]\n", "[dstack]\nproxy_protocol_from = [\"127.0.0.1\"]\n").unwrap();
    }
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    let address = cluster.node(1).dstack.unwrap();
    until("dstack's listener to serve", FORMING, || {
        let status = cluster.node(1).status()?;
        if status["dstack"]["serves"] == true { Ok(()) } else { Err(unexpected(status)) }
    })
    .unwrap();
    // One guest begins 40 requests and ends none: what it holds up is its own. A slow round shows nothing, because they time out.
    until("an answer beside another guest's requests", FORMING, || {
        let _held: Vec<_> = (0..40).map(|_| through_balancer(address, "203.0.113.7", "{")).collect();
        let (began, mut answer) = (Instant::now(), String::new());
        // The server may end without a TLS alert.
        let _ = through_balancer(address, "203.0.113.8", "{}").read_to_string(&mut answer);
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("ca_cert"), "{answer}");
        if began.elapsed() < Duration::from_secs(10) { Ok(()) } else { Err(unexpected(format!("after {:?}", began.elapsed()))) }
    })
    .unwrap();
}
