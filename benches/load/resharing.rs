//! Repair and refresh under load, on local node processes.
//!
//! A release that fails or gives another key ends the run.
//!
//! Estimates, written before the first run: 3 s from the start of a process to its share, mostly polling and the replay of the log; 0.3 s
//! for a refresh on five nodes, which is seven rounds through the log.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use dstack_benches::report::short;
use dstack_benches::series::Series;
use dstack_processes::{Cluster, ClusterSpec, FORMING, Process};
use dstack_traffic::load::{Load, NewLines, Sample, await_epoch_after, await_pairs, refresh};

/// The time without a ceremony before each refresh.
const QUIET: Duration = Duration::from_secs(1);

pub(crate) fn run(rate: u32, rounds: u32) {
    println!("| figure | measured | goal |\n| --- | --- | --- |");
    restarts(rate, rounds);
    refreshes(rate, rounds);
}

/// Kills three keyless nodes in turn.
fn restarts(rate: u32, rounds: u32) {
    let mut cluster = Cluster::start(&ClusterSpec { platform_key: false, ..ClusterSpec::default() }).unwrap();
    let (load, began, mut epoch) = (Load::start(&mut cluster, rate), Instant::now(), 1);
    let repairs = (1..=3).cycle().zip(0..rounds).map(|(seat, _)| {
        cluster.node(seat).kill();
        let started = Instant::now();
        cluster.node(seat).start().unwrap();
        epoch = await_epoch_after(&mut cluster, epoch);
        let took = started.elapsed();
        await_pairs(&mut cluster);
        took
    });
    let repairs = Series::of(repairs, Duration::ZERO);
    let samples = load.stop();
    print_releases(&format!("{rounds} restarts"), &samples, began, "at most 1");
    print_times("process start to holder", &repairs, "10 s");
    assert!(samples.iter().all(|sample| sample.retries <= 1), "a client needed more than one retry");
}

/// Refreshes all roots on five nodes. A refresh lasts from the leader's Open until every node has erased its old shares.
fn refreshes(rate: u32, rounds: u32) {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 5, ..ClusterSpec::default() }).unwrap();
    let (load, began) = (Load::start(&mut cluster, rate), Instant::now());
    let (mut quiet, mut whole, mut switches) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds {
        quiet.push(Instant::now()..Instant::now() + QUIET);
        std::thread::sleep(QUIET);
        let mut lines = NewLines::of(&mut cluster);
        let mut operator = Process::spawn("refresh", &refresh(&cluster), &cluster.dir().join("refresh.log")).unwrap();
        let (opened, switched) = (lines.await_text(1, "opening resharing"), lines.await_text(1, "resharing complete"));
        let erased = lines.await_text(5, "old shares erased");
        whole.push(opened..erased);
        switches.push(switched..erased);
        assert!(operator.wait(FORMING).unwrap().success());
    }
    let samples = load.stop();
    print_releases(&format!("{rounds} refreshes"), &samples, began, "none");
    print_times("refresh on five nodes", &Series::of(whole.iter().map(|span| span.end - span.start), Duration::ZERO), "2 s");
    let during = |spans: &[Range<Instant>]| {
        let overlaps = |sample: &&Sample| spans.iter().any(|span| sample.began < span.end && sample.began + sample.took > span.start);
        Series::of_samples(samples.iter().filter(overlaps), Duration::ZERO)
    };
    let base = during(&quiet).percentile(99.0);
    for (name, spans, goal) in
        [("quiet", quiet, ""), ("from the switch to the erasure", switches, "2 × quiet"), ("whole refresh", whole, "")]
    {
        let latencies = during(&spans);
        let (p99, count) = (latencies.percentile(99.0), latencies.served());
        println!("| p99, {name} | {} of {count} releases, {:.2} × quiet | {goal} |", short(p99), p99.div_duration_f64(base));
    }
}

fn print_times(name: &str, times: &Series, goal: &str) {
    println!("| {name} | median {}, longest {} | {goal} |", short(times.percentile(50.0)), short(times.percentile(100.0)));
}

fn print_releases(name: &str, samples: &[Sample], began: Instant, goal: &str) {
    let mut retries = BTreeMap::<u64, usize>::new();
    samples.iter().for_each(|sample| *retries.entry(sample.retries).or_default() += 1);
    let all = Series::of_samples(samples, began.elapsed());
    println!("| {name}: releases by their number of retries | {retries:?}, at {:.0} a second | {goal} |", all.rate());
    print_times(&format!("{name}: latency"), &all, "");
}
