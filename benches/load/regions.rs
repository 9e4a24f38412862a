//! Five node processes in three regions, with delayed links between them.
//!
//! Seats 1 and 2 are in `west`, 3 and 4 in `east`, and 5 in `far`. A round trip takes 5 ms within a region, 40 ms between `west` and
//! `east`, and 80 ms to `far`. A release that fails or gives another key ends the run. It needs root, for the nodes' own hosts files.
//!
//! Estimates, written before the first run: a release needs the commit and then the partials, so two round trips to the nearest majority,
//! and one to its node. That is about 100 ms in `west` and `east` and 180 ms in `far`, and one round trip more with the leader elsewhere.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use dstack_benches::report::short;
use dstack_benches::series::Series;
use dstack_processes::{Cluster, ClusterError, ClusterSpec, FORMING, Hosts, until};
use dstack_traffic::load::{Load, Sample};
use dstack_traffic::workload::runtime;

use crate::relay;

/// Name and seats.
const REGIONS: [(&str, &[u16]); 3] = [("west", &[1, 2]), ("east", &[3, 4]), ("far", &[5])];
/// Round trips between the regions, ms.
const ROUND_TRIP_MS: [[u64; 3]; 3] = [[5, 40, 80], [40, 5, 80], [80, 80, 5]];
/// The round trip within which each region reaches three of the five nodes, ms.
const MAJORITY_MS: [u64; 3] = [40, 40, 80];
const MEASURED: Duration = Duration::from_secs(10);

pub(crate) fn run(rate: u32) {
    if !Hosts::possible() {
        return println!("skipped: this process may not mount");
    }
    let mut cluster = Cluster::plan(&ClusterSpec { nodes: 5, host_names: true, ..ClusterSpec::default() }).unwrap();
    let network = runtime();
    for seat in 1..=5 {
        let target = cluster.node(seat).address;
        for (from, round_trips) in ROUND_TRIP_MS.iter().enumerate() {
            let delay = Duration::from_millis(round_trips[region_of(seat)]) / 2;
            network.block_on(relay::start(SocketAddr::from((entrance(from), target.port())), target, delay)).unwrap();
        }
        cluster.resolve_all_to(seat, entrance(region_of(seat))).unwrap();
    }
    cluster.start_all().unwrap();
    cluster.init().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    for (name, seats) in REGIONS {
        cluster.apply(cluster.roster_command("set").unwrap().args(seats.iter().map(u16::to_string)).args(["--region", name])).unwrap();
    }
    let guest = Load::guest(&mut cluster);

    println!("| requests come from | leader | p50 | p99 | p50 in round trips to a majority |\n| --- | --- | --- | --- | --- |");
    // Each region's turn begins with the leader in another.
    let first = region_of(leader(&mut cluster, 1).0);
    for region in [first + 1, first + 2, first].map(|region| region % 3) {
        let (urls, before) = (urls(&mut cluster, region, REGIONS[region].1), region_of(leader(&mut cluster, 1).0));
        let (load, began) = (Load::of(&guest, &[urls], rate), Instant::now());
        until("the leader to follow the requests", 2 * FORMING, || {
            std::thread::sleep(Duration::from_millis(500));
            let seat = leader(&mut cluster, 1).0;
            if region_of(seat) == region {
                Ok(())
            } else {
                Err(ClusterError::Unexpected { from: "cluster".to_owned(), got: seat.to_string() })
            }
        })
        .unwrap();
        let moved = Instant::now();
        std::thread::sleep(MEASURED);
        let (earlier, later): (Vec<Sample>, Vec<Sample>) = load.stop().into_iter().partition(|sample| sample.began < moved);
        print_row(region, &format!("still in {}", REGIONS[before].0), &earlier);
        print_row(region, &format!("there, after {}", short(moved - began)), &later);
    }

    let (seat, term) = leader(&mut cluster, 1);
    let (name, lost) = REGIONS[region_of(seat)];
    let rest: Vec<u16> = (1..=5).filter(|seat| !lost.contains(seat)).collect();
    let load = Load::of(&guest, &[urls(&mut cluster, region_of(seat), &[lost, &rest].concat())], rate);
    std::thread::sleep(Duration::from_secs(1));
    lost.iter().for_each(|seat| cluster.node(*seat).kill());
    std::thread::sleep(MEASURED);
    let (all, elections) = (series(&load.stop()), leader(&mut cluster, rest[0]).1 - term);
    let (count, longest) = (all.served(), short(all.percentile(100.0)));
    println!("\nloss of {name} with the leader: the term rose by {elections}; {count} releases, none failed, the longest took {longest}");
}

fn region_of(seat: u16) -> usize {
    REGIONS.iter().position(|(_, seats)| seats.contains(&seat)).unwrap()
}

/// The address at which all nodes appear to callers in `region`.
fn entrance(region: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 1, u8::try_from(region + 1).unwrap())
}

fn urls(cluster: &mut Cluster, from: usize, seats: &[u16]) -> String {
    seats.iter().map(|seat| format!("https://{}:{}", entrance(from), cluster.node(*seat).address.port())).collect::<Vec<_>>().join(",")
}

/// Seat and term of the leader that `seat` follows.
fn leader(cluster: &mut Cluster, seat: u16) -> (u16, u64) {
    let known = || {
        let raft = cluster.node(seat).status()?["raft"].take();
        let leader = raft["leader"].as_u64().and_then(|leader| u16::try_from(leader).ok());
        leader.zip(raft["term"].as_u64()).ok_or_else(|| ClusterError::Unexpected { from: format!("node {seat}"), got: raft.to_string() })
    };
    until("a leader", FORMING, known).unwrap()
}

fn series(samples: &[Sample]) -> Series {
    Series::of_samples(samples, Duration::ZERO)
}

fn print_row(region: usize, leader: &str, samples: &[Sample]) {
    let all = series(samples);
    let round_trips = all.percentile(50.0).div_duration_f64(Duration::from_millis(MAJORITY_MS[region]));
    println!("| {} | {leader} | {} | {} | {round_trips:.1} |", REGIONS[region].0, short(all.percentile(50.0)), short(all.percentile(99.0)));
}
