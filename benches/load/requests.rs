//! Series of key requests on three nodes, with their cost: by connections, in a boot storm, and over a long time.
//!
//! Estimates, as processor time of the three nodes together. A release of three keys takes two partials with proof (0.42 ms each), their
//! sealing (0.12) and opening (0.08), the combination (0.79), TLS and HTTP (0.16), and Raft with its flushes (0.84 alone, 0.17 among 64).
//!
//! | series | estimate |
//! | --- | --- |
//! | dstack's protocol, kept, 1, 8 and 64 clients | 7, 4.5 and 4 ms |
//! | new handshake | 0.8 ms more: a node's half of a handshake |
//! | new evidence | 1.6 ms more: the same, and evidence that two nodes verify |
//! | native, kept, 64 clients | 2 ms, and 600 releases a second |
//! | native, new evidence, 64 clients | 90 releases a second |
//! | storm of 2,000 | 6 s, at 4.5 ms for the nodes and 1.5 ms for the guest on two cores |
//! | soak at 1,000 a second | 125 MB: 68 at rest, open intents 13 and two encodings of them 16, receipts 15, pending requests 10 |

use std::time::Duration;

use clap::builder::TypedValueParser as _;
use dstack_benches::cpu::Used;
use dstack_benches::meter::{Cost, Meter};
use dstack_benches::report::short;
use dstack_benches::series::{self, Plan, Series};
use dstack_benches::stages;
use dstack_client::{KmsClient, Settings};
use dstack_traffic::workload::key_requests;

use crate::guests::Connecting;
use crate::scene::{Scene, largest_node};

/// Certificates that are prepared for each second of a closed loop with new evidence. The series ends early if they run out.
const EVIDENCE_EACH_S: f64 = 400.0;
/// Connections of a storm or a soak. They all come from one address, of which a node reads 32 requests at a time.
const CONNECTIONS: usize = 64;
/// The columns of [`cells`].
pub(crate) const COLUMNS: [&str; 7] = ["served", "failed", "a second", "p50", "p99", "p99.9", "longest"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Protocol {
    /// GetAppKey, in which a node combines the keys
    Dstack,
    /// Client mode, in which the guest combines them. A new connection is always a new session, with new evidence
    Native,
}

/// One series runs for each way to connect and each number of connections.
#[derive(Debug, clap::Args)]
pub(crate) struct Shape {
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kept,new-handshake")]
    pub(crate) connect: Vec<Connecting>,
    /// Requests in flight at most
    #[arg(long, value_delimiter = ',', default_value = "1,8,64", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) connections: Vec<u16>,
    /// Requests a second, whether or not earlier ones are answered [default: each connection asks again at once]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,
    /// Duration of each series
    #[arg(long = "seconds", default_value = "5", value_parser = clap::value_parser!(u64).range(1..=86_400).map(Duration::from_secs))]
    pub(crate) time: Duration,
}

impl Shape {
    /// Name, way to connect, clients and plan of each series.
    pub(crate) fn series(&self) -> impl Iterator<Item = (String, Connecting, usize, Plan)> {
        self.connect.iter().flat_map(|connecting| {
            let mut plan = Plan::lasting(self.time, self.rate);
            if *connecting == Connecting::NewEvidence && self.rate.is_none() {
                plan.requests = (self.time.as_secs_f64() * EVIDENCE_EACH_S) as u64;
            }
            self.connections.iter().map(move |count| (format!("{connecting:?}, {count}"), *connecting, usize::from(*count), plan))
        })
    }
}

/// Returns the number of failed requests.
pub(crate) fn run(scene: &mut Scene, protocol: Protocol, shape: &Shape) -> u64 {
    let (mut details, mut failed) = (String::new(), 0);
    print_head("series");
    for (name, connecting, clients, plan) in shape.series() {
        let (series, cost) = match protocol {
            Protocol::Dstack => of_guests(scene, connecting, clients, plan),
            Protocol::Native => of_native_guests(scene, connecting, clients, plan),
        };
        print_row(scene, &name, &series, &cost);
        details.push_str(&detail(&name, &series, &cost));
        failed += series.failed();
    }
    print!("\n{details}");
    failed
}

/// Returns the number of failed requests.
pub(crate) fn storm(scene: &mut Scene, guests: u64) -> u64 {
    // All are due at once, so their latency includes the wait for a connection.
    let plan = Plan { rate: Some(u32::MAX), requests: guests, patience: Duration::MAX };
    let (series, cost) = of_guests(scene, Connecting::NewEvidence, CONNECTIONS, plan);
    print_head("series");
    print_row(scene, &format!("{} of {guests} guests in {}", series.served(), short(series.took)), &series, &cost);
    series.failed()
}

/// Prints a row for each of `loaded` periods with load, and of `quiet` ones without. Returns the number of failed requests.
pub(crate) fn soak(scene: &mut Scene, rate: u32, period: Duration, loaded: u32, quiet: u32) -> u64 {
    let mut failed = 0;
    print_head("period");
    for number in 1..=loaded {
        let (series, cost) = of_guests(scene, Connecting::Kept, CONNECTIONS, Plan::lasting(period, Some(rate)));
        let term = scene.cluster.node(1).metric("kms_raft_term").unwrap();
        print_row(scene, &format!("{number}, term {term}"), &series, &cost);
        failed += series.failed();
    }
    for number in 1..=quiet {
        std::thread::sleep(period);
        println!("| quiet {number} |{} {} |", " |".repeat(COLUMNS.len() + 2), largest_node(&mut scene.cluster));
    }
    failed
}

fn of_guests(scene: &mut Scene, connecting: Connecting, clients: usize, plan: Plan) -> (Series, Cost) {
    let series = scene.runtime.block_on(scene.guests.prepare(connecting, clients, plan)).unwrap();
    let meter = Meter::start(&mut scene.cluster);
    (scene.runtime.block_on(series), meter.stop(&mut scene.cluster))
}

fn of_native_guests(scene: &mut Scene, connecting: Connecting, clients: usize, plan: Plan) -> (Series, Cost) {
    let (guest, app_id) = (scene.native.clone(), scene.native.app_id);
    let urls: Vec<String> = scene.cluster.kms_urls().split(',').map(str::to_owned).collect();
    let client = move |place: usize| {
        let (last, first) = urls.split_at(place % urls.len());
        (place, guest.client_with(&[first, last].concat().join(","), Settings { discover_every: None, ..Settings::default() }))
    };
    let clients: Vec<(usize, KmsClient)> = (0..clients).map(&client).collect();
    for (_, client) in clients.iter().filter(|_| connecting == Connecting::Kept) {
        scene.runtime.block_on(client.release(&app_id, &key_requests())).unwrap();
    }
    let request = move |(place, kept): (usize, KmsClient)| {
        let (place, client) = if connecting == Connecting::Kept { (place, kept) } else { client(place) };
        async move {
            let outcome = client.release(&app_id, &key_requests()).await.map(drop).map_err(|error| error.code());
            ((place, client), outcome)
        }
    };
    let meter = Meter::start(&mut scene.cluster);
    (scene.runtime.block_on(series::run(clients, plan, request)), meter.stop(&mut scene.cluster))
}

pub(crate) fn cells(series: &Series) -> String {
    let failed: Vec<String> = series.failures.iter().map(|(code, count)| format!("{count} {code}")).collect();
    let failed = if failed.is_empty() { "0".to_owned() } else { failed.join(", ") };
    let latencies = [50.0, 99.0, 99.9, 100.0].map(|percent| short(series.percentile(percent))).join(" | ");
    format!("{} | {failed} | {:.0} | {latencies}", series.served(), series.rate())
}

/// The part of `used` for each request that was served.
pub(crate) fn each(used: Duration, series: &Series) -> String {
    short(used.div_f64(series.served().max(1) as f64))
}

fn print_head(first: &str) {
    let columns = [&COLUMNS[..], &["nodes' cpu each", "clients' cpu each", "largest node"]].concat();
    println!("\n| {first} | {} |\n| --- |{}", columns.join(" | "), " ---: |".repeat(columns.len()));
}

fn print_row(scene: &mut Scene, name: &str, series: &Series, cost: &Cost) {
    let (nodes, clients) = (each(cost.cluster(), series), each(cost.clients + cost.device, series));
    println!("| {name} | {} | {nodes} | {clients} | {} |", cells(series), largest_node(&mut scene.cluster));
}

/// Threads and stages of one series.
fn detail(name: &str, series: &Series, cost: &Cost) -> String {
    let mut threads: Vec<(&String, &Used)> = cost.threads.iter().collect();
    threads.sort_by_key(|(_, used)| std::cmp::Reverse(used.time));
    let count = series.served().max(1) as f64;
    let shown = |(name, used): (&String, &Used)| format!("{name} {} ({:.1})", each(used.time, series), used.sleeps as f64 / count);
    let threads: Vec<String> = threads.into_iter().take(8).map(shown).collect();
    let stages: Vec<String> = cost
        .stages
        .iter()
        .filter(|(stage, _)| *stage != stages::BATCH)
        .map(|(stage, (mean, ran))| format!("{stage} {:.2} × {}", ran / count, short(*mean)))
        .collect();
    let batch = cost.stages.get(stages::BATCH).map_or(0.0, |(mean, _)| mean.as_secs_f64());
    let wakes = cost.sleeps() as f64 / count;
    format!(
        "{name}: {wakes:.1} wake-ups\n  threads (wake-ups): {}\n  stages on the wall: {}\n  intents in one entry: {batch:.1}\n",
        threads.join(", "),
        stages.join(", ")
    )
}
