//! This build beside another commit and beside etcd, in pairs of runs that alternate.
//!
//! Estimates, written before the first run, as ours over the peer's. Requests against f4f5f67: 1.15 on one connection, from the flush of the
//! audit log; 1.45 on eight, where a batch has 2.5 intents instead of 1.1; 1.1 on 64; 1.2 to 1.4 with new handshakes. Intents against puts:
//! 1.5. The time without a leader: 0.4 s against 1.3 s. The time from the start: 0.6 s against 1 s.

mod build;
mod etcd;
mod intents;
mod plot;
mod results;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use dstack_benches::series::Plan;
use dstack_processes::Binaries;
use tokio::runtime::Runtime;

use self::build::Build;
use self::etcd::Etcd;
use self::results::{Comparison, Group, Results};
use crate::guests::Connecting;
use crate::outages;
use crate::scene::Scene;

const REQUESTS: [(&str, Connecting); 2] = [("kept", Connecting::Kept), ("new handshake", Connecting::NewHandshake)];
/// Certificates with new evidence that are prepared for each second of a run. It ends early if they run out.
const EVIDENCE_EACH_S: u64 = 150;
const CONNECTIONS: [usize; 3] = [1, 8, 64];

#[derive(Debug, clap::Args)]
pub(crate) struct Peers {
    /// Folder with the programs of the other commit, named after it
    #[arg(long, value_name = "DIR")]
    against: PathBuf,
    /// The program etcd
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
    /// Pairs of runs for each rate, and of starts
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=100))]
    pairs: u32,
    /// Duration of each run
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=10))]
    seconds: u64,
    /// Deaths of the leader
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Requests a second while leaders die
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(5..=5000))]
    rate: u32,
    /// Folder for peers.json and the plots; docs/performance makes them the baseline
    #[arg(long, value_name = "DIR", default_value = "target/peers")]
    out: PathBuf,
    /// Results that these must not fall behind
    #[arg(long, value_name = "FILE", default_value = "docs/performance/peers.json")]
    baseline: PathBuf,
}

/// Fails if a ratio is worse than the baseline's, or too noisy to tell.
pub(crate) fn run(peers: &Peers) -> anyhow::Result<()> {
    let is_first = !peers.baseline.exists() && peers.baseline == peers.out.join("peers.json");
    let baseline = (!is_first).then(|| Results::read(&peers.baseline)).transpose()?;
    let (runtime, etcd_version) = (Runtime::new()?, etcd::version(&peers.etcd)?);
    let (commits, times) = (commits(peers, &runtime)?, times(peers, &runtime)?);
    let comparisons = [requests(peers, &runtime)?, commits, times.into()].concat();
    let results = Results { conditions: conditions(peers, &etcd_version), comparisons };
    println!("\n{}", results.table());
    results.write(&peers.out).with_context(|| format!("--out {}", peers.out.display()))?;
    let Some(baseline) = baseline else { return Ok(()) };
    let findings = results.against(&baseline);
    ensure!(findings.is_empty(), "compared with {}:\n  {}", peers.baseline.display(), findings.join("\n  "));
    println!("no ratio is behind its baseline");
    Ok(())
}

fn requests(peers: &Peers, runtime: &Runtime) -> anyhow::Result<Vec<Comparison>> {
    let commit: String = peers.against.file_name().unwrap_or_default().to_string_lossy().chars().take(7).collect();
    let (ours, theirs) = (Build::start(Binaries::find()?.folder(), runtime)?, Build::start(&peers.against, runtime)?);
    let plan = Plan::lasting(Duration::from_secs(peers.seconds), None);
    let compare = |((name, connecting), connections): ((&str, Connecting), usize)| {
        let plan = if connecting == Connecting::NewEvidence { Plan { requests: EVIDENCE_EACH_S * peers.seconds, ..plan } } else { plan };
        let rate = |build: &Build| build.rate(runtime, connecting, connections, plan);
        let comparison = Comparison::new(Group::Requests, &format!("{name}, {connections}"), &commit);
        comparison.measure(peers.pairs, || rate(&ours), || rate(&theirs))
    };
    let series = REQUESTS.into_iter().flat_map(|kind| CONNECTIONS.map(|connections| (kind, connections)));
    series.chain([(("new evidence", Connecting::NewEvidence), 64)]).map(compare).collect()
}

fn commits(peers: &Peers, runtime: &Runtime) -> anyhow::Result<Vec<Comparison>> {
    let plan = Plan::lasting(Duration::from_secs(peers.seconds), None);
    let compare = |writers: usize| {
        let puts = || runtime.block_on(Etcd::start(&peers.etcd, runtime)?.rate(writers, plan, intents::size_bytes()));
        Comparison::new(Group::Commits, &format!("{writers} at a time"), "etcd").measure(peers.pairs, || intents::rate(writers, plan), puts)
    };
    CONNECTIONS.into_iter().map(compare).collect()
}

fn times(peers: &Peers, runtime: &Runtime) -> anyhow::Result<[Comparison; 3]> {
    let (mut scene, mut etcd) = (Scene::start(), Etcd::start(&peers.etcd, runtime)?);
    let starts = |name, rounds, scene: &mut Scene, etcd: &mut Etcd| {
        let comparison = Comparison::new(Group::Outages, name, "etcd");
        comparison.measure(rounds, || Ok(outages::start(scene).as_secs_f64()), || Ok(etcd.restart(runtime)?.as_secs_f64()))
    };
    let start = starts("all nodes started", peers.pairs, &mut scene, &mut etcd)?;
    let failover = Comparison::new(Group::Outages, "leader killed", "etcd").measure(
        peers.rounds,
        || Ok(outages::failovers(&mut scene, 1, peers.rate, outages::KILLED)[0].0.as_secs_f64()),
        || Ok(etcd.failover(runtime, peers.rate)?.as_secs_f64()),
    )?;
    Ok([failover, start, starts("started after load", peers.pairs, &mut scene, &mut etcd)?])
}

fn conditions(peers: &Peers, etcd_version: &str) -> Vec<String> {
    let cpus = std::fs::read_to_string(Path::new("/proc/cpuinfo")).unwrap_or_default();
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ")).map_or("unknown", |(_, model)| model);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let profile =
        std::env::vars().filter(|(name, _)| name.starts_with("CARGO_PROFILE_RELEASE_")).map(|(name, value)| format!("{name}={value}"));
    let runs = format!("runs of {} s; {} requests a second while leaders die", peers.seconds, peers.rate);
    [format!("{cores} cores of {model}"), etcd_version.to_owned(), runs].into_iter().chain(profile).collect()
}

/// Runs the parts that need neither another commit nor etcd.
pub(crate) fn check() {
    let (runtime, plan) = (Runtime::new().unwrap(), Plan::lasting(Duration::from_millis(300), None));
    let build = Build::start(Binaries::find().unwrap().folder(), &runtime).unwrap();
    assert!(build.rate(&runtime, Connecting::Kept, 2, plan).unwrap() > 0.0 && intents::rate(4, plan).unwrap() > 0.0);
}
