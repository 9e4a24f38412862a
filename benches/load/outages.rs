//! The time without service after the leader's death, and after a start of all nodes.
//!
//! Estimates: 0.4 s after the leader's death, which is one and a half heartbeats and an election; 0.6 s after a start.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use dstack_benches::report::short;
use dstack_benches::series::Series;
use dstack_processes::{FORMING, Node};
use dstack_traffic::load::Load;

use crate::guests::Connecting;
use crate::scene::Scene;

/// How a leader ends, and how long it stays down. An outage that lasts longer ends with the help of its restart.
pub(crate) const KILLED: (fn(&mut Node), Duration) = (Node::kill, Duration::from_secs(3));
const SILENT: (fn(&mut Node), Duration) = (|node| node.pause().unwrap(), Duration::from_secs(8));
/// Time for which the load runs before a leader dies.
pub(crate) const WARM_UP: Duration = Duration::from_secs(1);
/// Time that a signal may take to end a process.
pub(crate) const DYING: Duration = Duration::from_millis(20);

/// Native guests ask for `rate` releases a second while leaders die.
pub(crate) fn run(scene: &mut Scene, rounds: u32, rate: u32) {
    println!("\n| time | rounds | median | worst |\n| --- | ---: | ---: | ---: |");
    print_row("from the start of all nodes to the first key", (0..rounds).map(|_| start(scene)).collect());
    let (first, last) = failovers(scene, rounds, rate, KILLED).into_iter().unzip();
    print_row("from the leader's death to the next answer", first);
    print_row("from the leader's death until all who waited have their answer", last);
}

/// Adds a row for leaders whose port stays open, as after a power cut.
pub(crate) fn run_silent(scene: &mut Scene, rounds: u32, rate: u32) {
    let outages = failovers(scene, rounds, rate, SILENT);
    print_row("from the leader's silence to the next answer", outages.into_iter().map(|(first, _)| first).collect());
}

/// For each death, the times until the next answer and until all who waited have theirs.
pub(crate) fn failovers(
    Scene { cluster, native, .. }: &mut Scene,
    rounds: u32,
    rate: u32,
    (end, down): (fn(&mut Node), Duration),
) -> Vec<(Duration, Duration)> {
    let load = Load::spread(cluster, native, rate);
    let kill = |_| {
        std::thread::sleep(WARM_UP);
        let leader = cluster.leader().unwrap();
        let killed = Instant::now();
        end(cluster.node(leader));
        std::thread::sleep(down);
        cluster.node(leader).kill();
        cluster.node(leader).start().unwrap();
        cluster.wait_ready(FORMING).unwrap();
        killed
    };
    let deaths: Vec<Instant> = (0..rounds).map(kill).collect();
    let samples = load.stop();
    let ends = |began: RangeInclusive<Instant>| {
        samples.iter().filter(move |sample| began.contains(&sample.began)).map(|sample| sample.began + sample.took)
    };
    let outage = |death: Instant| {
        // A request from before the death may have been committed already, so only later ones end the outage.
        let first = ends(death + DYING..=death + FORMING).min().expect("no request began after the leader's death");
        (first - death, ends(death - WARM_UP..=first).max().unwrap() - death)
    };
    deaths.into_iter().map(outage).collect()
}

pub(crate) fn start(scene: &mut Scene) -> Duration {
    let mut guest = scene.guests.guest(0, Connecting::NewHandshake).unwrap();
    scene.cluster.nodes().iter_mut().for_each(|node| node.kill());
    let began = Instant::now();
    scene.cluster.nodes().iter_mut().for_each(|node| node.start().unwrap());
    scene.runtime.block_on(guest.await_keys());
    let took = began.elapsed();
    scene.cluster.wait_ready(FORMING).unwrap();
    took
}

fn print_row(name: &str, times: Vec<Duration>) {
    let series = Series::of(times, Duration::ZERO);
    println!("| {name} | {} | {} | {} |", series.served(), short(series.percentile(50.0)), short(series.percentile(100.0)));
}
