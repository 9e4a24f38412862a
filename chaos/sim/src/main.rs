//! Deterministic simulation of a cluster under faults and attacks.
//!
//! The shipped Raft, state machine, duties, actors and storage of 3 to 7 nodes run on one thread. One seed determines everything, and
//! `dstack-rules` checks the history. Source: docs/simulation.md, ADR 0040.
//!
//! - `system`, `random`, `executor`, `heap`: time, randomness, processes and their memory.
//! - `net`, `disk`, `platform`, `proposals`, `injection`: the ports, and the faults in force at them.
//! - `plan`, `node`, `world`: the cluster.
//! - `census`, `shares`: who holds which share.
//! - `guest`, `clients`, `workload`, `operators`, `rotation`: its users.
//! - `faults`, `liars`, `thief`, `forgery`, `stories`: what happens to it.
//! - `run`, `batch`, `seeds`: one run, many, and the fixed ones.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a defect of the simulator fails its run")]

mod batch;
mod cell;
mod census;
mod clients;
mod disk;
mod executor;
mod faults;
mod forgery;
mod guest;
mod heap;
mod injection;
mod liars;
mod logs;
mod net;
mod node;
mod operators;
mod plan;
mod platform;
mod proposals;
mod random;
mod revocations;
mod rotation;
mod run;
mod second_process;
mod seeds;
mod shares;
mod stories;
mod system;
mod thief;
mod timeline;
mod wire;
mod workload;
mod world;

use std::hash::{BuildHasher as _, RandomState};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context as _;
use clap::{ArgGroup, Parser};
use dstack_rules::Counts;

use crate::batch::Outcome;
use crate::plan::{LIFECYCLE_FROM, WorldKind};

/// Seeds of each story, which vary its timing.
const STORY_SEEDS: u64 = 3;

/// Simulates a cluster under faults and attacks. Exits with 1 if a rule broke.
#[derive(Parser)]
#[command(bin_name = "cargo xtask sim", args_override_self = true, group = ArgGroup::new("what").required(true))]
#[command(after_help = "`cargo xtask sim --planted [NUMBER]...` plants known bugs and prints which rule catches each.")]
struct Arguments {
    /// Run this seed
    #[arg(group = "what")]
    seed: Option<u64>,
    /// Run the seeds of chaos/sim/seeds.txt
    #[arg(long, group = "what")]
    fixed: bool,
    /// Run new seeds for this long, and append each that fails to the fixed ones
    #[arg(long, group = "what", conflicts_with = "story", value_name = "MINUTES")]
    explore: Option<f64>,
    /// Run this many seeds
    #[arg(long, group = "what", value_name = "COUNT")]
    seeds: Option<usize>,
    /// Run the scripted cases
    #[arg(long, group = "what")]
    stories: bool,
    /// Kill each role of a repair at each of its port calls, with and without a sealing key
    #[arg(long, group = "what")]
    kill_table: bool,
    /// Only one drawn port call for each role and state of the kill table
    #[arg(long, conflicts_with_all = ["seed", "fixed", "explore", "seeds", "stories"])]
    slice: bool,
    /// The fatal port call, if the story is a row of the kill table
    #[arg(long, requires = "story", conflicts_with_all = MANY, value_name = "NUMBER")]
    call: Option<u64>,
    /// The first of many seeds; by default 1, or a random one with --explore
    #[arg(long, conflicts_with = "fixed", value_name = "SEED")]
    from: Option<u64>,
    /// Only the seeds of this world
    #[arg(long, conflicts_with_all = ["seed", "stories", "kill_table"])]
    world: Option<WorldKind>,
    /// Run this story instead of drawn faults
    #[arg(long, value_name = "NAME")]
    story: Option<String>,
    /// Stop after this many failed runs
    #[arg(long, default_value_t = 10, value_name = "COUNT")]
    failures: usize,
    /// Print the timeline of the seed
    #[arg(long, conflicts_with_all = MANY)]
    trace: bool,
    /// Add the log of openraft and debug lines to the timeline
    #[arg(long, conflicts_with_all = MANY)]
    verbose: bool,
    /// Write the seed's report as one HTML file
    #[arg(long, conflicts_with_all = MANY, value_name = "FILE")]
    report: Option<PathBuf>,
    #[arg(long, hide = true)]
    json: bool,
}

const MANY: [&str; 5] = ["fixed", "explore", "seeds", "stories", "kill_table"];

fn main() -> ExitCode {
    match start(&Arguments::parse()) {
        Ok(passed) => ExitCode::from(u8::from(!passed)),
        Err(error) => {
            eprintln!("sim: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn start(arguments: &Arguments) -> anyhow::Result<bool> {
    let stories = [stories::all(), stories::rows(arguments.call), vec![stories::SOAK]].concat();
    let names: Vec<&str> = stories.iter().map(|story| story.name).collect();
    let named = |name| stories.iter().find(|story| story.name == name).with_context(|| format!("the stories are: {}", names.join(", ")));
    let story = arguments.story.as_deref().map(named).transpose()?;
    if let Some(seed) = arguments.seed {
        return one(arguments, seed, story);
    }
    let chosen =
        |all: Vec<stories::Story>| all.into_iter().map(|one| one.name).filter(|name| story.is_none_or(|story| story.name == *name));
    if arguments.kill_table {
        let rows: Vec<_> = chosen(stories::rows(None)).collect();
        return batch::run_kill_table(arguments.from.unwrap_or(1), &rows, arguments.slice, arguments.failures);
    }
    if arguments.stories {
        let names = chosen(stories::all());
        return Ok(batch::run(names.flat_map(|name| (1..=STORY_SEEDS).map(move |seed| (seed, Some(name), None))), usize::MAX).passed());
    }
    many(arguments, story.map(|story| story.name))
}

fn many(arguments: &Arguments, story: Option<&'static str>) -> anyhow::Result<bool> {
    let is_chosen = |seed: &u64| arguments.world.is_none_or(|world| WorldKind::of(*seed) == world);
    let job = |seed| (seed, story, None);
    if arguments.fixed {
        return Ok(batch::run(seeds::read()?.into_iter().filter(is_chosen).map(job), arguments.failures).passed());
    }
    let random = arguments.explore.map(|_| LIFECYCLE_FROM + RandomState::new().hash_one(()) % (1000 * LIFECYCLE_FROM));
    let first = if arguments.world == Some(WorldKind::Lifecycle) { LIFECYCLE_FROM } else { 1 };
    let (began, from) = (Instant::now(), arguments.from.or(random).unwrap_or(1).max(first));
    println!("seeds from {from}");
    let in_time = |_: &u64| arguments.explore.is_none_or(|minutes| began.elapsed().as_secs_f64() < minutes * 60.0);
    let chosen = (from..u64::MAX).filter(is_chosen).take(arguments.seeds.unwrap_or(usize::MAX)).take_while(in_time);
    let summary = batch::run(chosen.map(job), arguments.failures);
    for (seed, failure) in summary.failures.iter().filter(|_| arguments.explore.is_some()) {
        seeds::append(*seed, failure).with_context(|| format!("cannot append to {}", seeds::FILE))?;
        println!("seed {seed} is now in {}; repeat it with `{}`", seeds::FILE, run::command(*seed, None, None));
    }
    Ok(summary.passed())
}

fn one(arguments: &Arguments, seed: u64, story: Option<&stories::Story>) -> anyhow::Result<bool> {
    if arguments.trace || !arguments.json {
        logs::capture_lines(arguments.verbose);
    }
    let history = run::simulate(seed, story);
    let (violations, counts) = (dstack_rules::check(&history), Counts::of(&history));
    let (passed, fingerprint) = (violations.is_empty(), timeline::fingerprint(&history.events));
    let (simulated_ms, processor_ms) = (system::elapsed_ms(), system::processor_ms());
    let mut out = std::io::stdout().lock();
    if arguments.json {
        let boundaries = stories::kill_table::boundaries();
        let outcome = Outcome { violations, counts, fingerprint, nodes: history.nodes, simulated_ms, processor_ms, boundaries };
        writeln!(out, "{}", serde_json::to_string(&outcome)?)?;
        return Ok(passed);
    }
    writeln!(out, "{}", history.title)?;
    history.events.iter().filter(|_| arguments.trace).try_for_each(|timed| writeln!(out, "{timed}"))?;
    violations.iter().try_for_each(|violation| writeln!(out, "\n{}", dstack_rules::excerpt(&history, violation)))?;
    writeln!(out, "\n{counts}\n1 seed, {simulated_ms} ms simulated, fingerprint {fingerprint:016x}, {} rules broken", violations.len())?;
    if let Some(path) = &arguments.report {
        std::fs::write(path, dstack_rules::report(&history, &violations)).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(passed)
}
