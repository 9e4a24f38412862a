//! Three node processes with many apps, and the move of all of them to new roots under load.
//!
//! A release that fails or gives another key ends the run.
//!
//! Estimates, written before the first run: the move is one entry, so it takes 50 ms. An env key takes three entries and one release, about
//! 15 ms of processor time, so those of 10,000 apps take 100 s beside the load.

use std::time::{Duration, Instant};

use dstack_benches::report::short;
use dstack_benches::series::Series;
use dstack_processes::{Cluster, ClusterSpec};
use dstack_traffic::apps;
use dstack_traffic::load::{Load, await_all};
use dstack_traffic::workload::{Workload, key_requests, runtime};

use crate::scene::largest_node;

const QUIET: Duration = Duration::from_secs(5);
/// A node's log line for a snapshot, which ends with its size.
const STORED: &str = "snapshot stored";
const DEFAULT: &str = "[node]\n";
const FREQUENT: &str = "[node]\ncheckpoint_every_entries = 100\n";
const PATIENCE: Duration = Duration::from_secs(1200);

pub(crate) fn run(count: u32, rate: u32, moves: bool) {
    let mut cluster = Cluster::start(&ClusterSpec::default()).unwrap();
    let guest = Load::guest(&mut cluster);
    let mut run = Run { cluster, guest, rate };
    println!(
        "| while | took | releases a second | p50 | p99 | longest | largest node |\n| --- | ---: | ---: | ---: | ---: | ---: | ---: |"
    );
    run.period("there is one app", |_, _| std::thread::sleep(QUIET));
    run.period(&format!("{count} apps are registered and get their env keys"), |cluster, guest| {
        apps::register(cluster, guest, 1..count as usize, |number| format!("tenant-{number}"));
        await_env_keys(cluster, count);
    });
    run.period("there are that many", |_, _| std::thread::sleep(QUIET));
    run.restart(DEFAULT, FREQUENT);
    run.period("the nodes renew their pairwise secrets", |_, _| std::thread::sleep(2 * QUIET));
    run.period("there is a checkpoint every 5 s", |_, _| std::thread::sleep(3 * QUIET));
    run.restart(FREQUENT, DEFAULT);
    if !moves {
        return;
    }
    run.period("new roots are made, and each app gets a second env key", |cluster, _| {
        cluster.apply(&mut cluster.generation("new", 1).unwrap()).unwrap();
        await_all(cluster, "the new roots", |status| status["generations"][1]["stage"] == "new");
        await_env_keys(cluster, count);
    });
    run.period("all apps move, and a guest boots with new keys", |cluster, guest| {
        cluster.apply(&mut cluster.generation("move", 1).unwrap()).unwrap();
        await_all(cluster, "the move", |status| status["generations"][1]["apps"] == count);
        let boot = async { guest.client(&cluster.kms_urls()).following_generations().release(&guest.app_id, &key_requests()).await };
        assert_eq!(runtime().block_on(boot).unwrap().generation.0, 1);
    });
}

struct Run {
    cluster: Cluster,
    guest: Workload,
    rate: u32,
}

impl Run {
    /// Prints a row with the releases during `events`.
    fn period(&mut self, name: &str, events: impl FnOnce(&mut Cluster, &Workload)) {
        let (load, began) = (Load::spread(&mut self.cluster, &self.guest, self.rate), Instant::now());
        events(&mut self.cluster, &self.guest);
        let (took, samples) = (began.elapsed(), load.stop());
        let all = Series::of_samples(samples.iter().filter(|sample| sample.began >= began), took);
        let resident = largest_node(&mut self.cluster);
        let latencies = [50.0, 99.0, 100.0].map(|percent| short(all.percentile(percent))).join(" | ");
        println!("| {name} | {} | {:.0} | {latencies} | {resident} |", short(took), all.rate());
    }

    /// Starts all nodes again, with a changed part of their configuration.
    fn restart(&mut self, part: &str, by: &str) {
        let log = self.cluster.node(1).log_text();
        let bytes = log.lines().rfind(|line| line.contains(STORED)).and_then(|line| line.rsplit('=').next()).unwrap_or("0");
        self.cluster.nodes().iter().for_each(|node| node.reconfigure(part, by).unwrap());
        self.cluster.nodes().iter_mut().for_each(|node| node.kill());
        let began = Instant::now();
        self.cluster.nodes().iter_mut().for_each(|node| node.start().unwrap());
        self.cluster.wait_ready(PATIENCE).unwrap();
        println!(
            "| all nodes start, from a snapshot of {bytes} bytes | {} | | | | | {} |",
            short(began.elapsed()),
            largest_node(&mut self.cluster)
        );
    }
}

fn await_env_keys(cluster: &mut Cluster, count: u32) {
    let began = Instant::now();
    while cluster.node(1).status().unwrap()["state"]["env_keys"] != count {
        assert!(began.elapsed() < PATIENCE, "env keys are missing");
        std::thread::sleep(Duration::from_secs(1));
    }
}
