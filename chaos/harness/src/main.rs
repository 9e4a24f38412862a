//! `dstack-harness`: real nodes under faults and a workload, checked against the rules of `dstack-rules`.
//!
//! Owns: the options, the course of a run, and the exit status. Never: judges an answer itself. Source: docs/chaos.md.
#![forbid(unsafe_code)]

mod clients;
mod faults;
mod host;
mod network;
mod observer;
mod recorder;
mod schedule;
mod testbed;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Parser, value_parser};
use dstack_protocol::Seat;
use dstack_protocol::genesis::Genesis;
use dstack_rules::{Counts, Event, History};

use crate::clients::Clients;
use crate::recorder::Recorder;
use crate::schedule::Round;
use crate::testbed::Testbed;

/// Runs real nodes in network namespaces under faults, and checks what they did against the rules. Needs root.
#[derive(Parser)]
#[command(after_help = "The exit status is not zero if a rule broke or the run could not be completed.")]
struct Options {
    /// Size of the cluster.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(3..=7))]
    nodes: u16,
    /// Determines the schedule of faults.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Length of the schedule; fractions are allowed.
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// HTML file to write; report.html among the logs by default.
    #[arg(long)]
    report: Option<PathBuf>,
    /// Only these faults, separated by commas.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<String>,
    /// Releases per second.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..=1000))]
    rate: u32,
    /// The last seat runs the insecure-rogue build, and its attacks join the faults.
    #[arg(long)]
    liar: bool,
    /// Folder that receives the nodes' logs and the timeline.
    #[arg(long)]
    logs: PathBuf,
    /// Set by the harness when it starts itself in its own namespaces.
    #[arg(long, hide = true)]
    isolated: bool,
}

impl Options {
    fn liar(&self) -> Option<u16> {
        self.liar.then_some(self.nodes)
    }

    /// The command that repeats the schedule.
    fn command(&self) -> String {
        let Self { nodes, seed, minutes, rate, .. } = self;
        let faults = if self.faults.is_empty() { String::new() } else { format!(" --faults {}", self.faults.join(",")) };
        let liar = if self.liar { " --liar" } else { "" };
        format!("cargo xtask chaos --nodes {nodes} --seed {seed} --minutes {minutes} --rate {rate}{faults}{liar}")
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    let outcome = if options.isolated { run(&options) } else { host::isolate() };
    outcome.unwrap_or_else(|error| {
        eprintln!("chaos: {error:#}");
        ExitCode::from(2)
    })
}

fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let length = Duration::try_from_secs_f64(options.minutes * 60.0).context("--minutes")?;
    let rounds = schedule::deal(&faults::deck(&options.faults, options.liar)?, options.nodes, options.seed, length);
    ensure!(!rounds.is_empty(), "--minutes must be more than 0");
    std::fs::create_dir_all(&options.logs).with_context(|| format!("cannot make {}", options.logs.display()))?;
    let recorder = Recorder::new();
    let mut testbed = Testbed::new(options.nodes, options.liar(), recorder.clone())?;

    // A run that is cut short is checked too, because a broken rule is often the reason.
    let exercised = exercise(&mut testbed, &rounds, options.rate);
    let bad_partials = recorder.bad_partials.load(std::sync::atomic::Ordering::Relaxed);
    if bad_partials > 0 && !options.liar {
        recorder.record(Event::Breach { attack: "by honest nodes", detail: format!("{bad_partials} partials did not verify") });
    }
    let finished = testbed.finish(&options.logs);
    let history = History {
        title: format!("Harness: {} processes, seed {}, {} minutes", options.nodes, options.seed, options.minutes),
        command: options.command(),
        nodes: options.nodes,
        threshold: Genesis::threshold_for(options.nodes),
        liar: options.liar().map(Seat),
        began: recorder.began(),
        events: recorder.take(),
    };
    let verdict = judge(options, &history);
    exercised.and(finished).context("the run is incomplete").and(verdict)
}

fn exercise(testbed: &mut Testbed, rounds: &[Round], rate: u32) -> anyhow::Result<()> {
    testbed.form()?;
    let runtime = dstack_traffic::workload::runtime();
    let clients = runtime.block_on(Clients::start(&mut testbed.cluster, testbed.recorder.clone(), rate))?;
    testbed.recorder.say("the cluster has formed, and the workload runs");
    for (turn, round) in rounds.iter().enumerate() {
        round.play(testbed, |epoch| {
            if turn.is_multiple_of(2) {
                runtime.block_on(clients.refresh(turn / 2, epoch));
            }
        })?;
    }

    testbed.recorder.say("all faults have ended");
    testbed.recorder.record(Event::Calm { grace_ms: GRACE_MS });
    testbed.wait(Duration::from_millis(GRACE_MS + CALM_WORKLOAD_MS))?;
    runtime.block_on(clients.finish());
    testbed.await_repair()
}

/// Checks the history, prints the result, and writes the timeline and the report.
fn judge(options: &Options, history: &History) -> anyhow::Result<ExitCode> {
    let violations = dstack_rules::check(history);
    for violation in &violations {
        println!("\n{}", dstack_rules::excerpt(history, violation));
    }
    let report = options.report.clone().unwrap_or_else(|| options.logs.join("report.html"));
    let timeline = history.events.iter().map(|event| format!("{event}\n")).collect();
    println!("\nrepeat: {}\nreport: {}\nlogs: {}", history.command, report.display(), options.logs.display());
    let counts = Counts::of(history);
    println!("minutes: {}, broken rules: {}\n{}", options.minutes, violations.len(), counts);
    for (path, text) in [(options.logs.join("timeline.txt"), timeline), (report, dstack_rules::report(history, &violations))] {
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let (hit, injected): (u64, u64) = (counts.faults_hit.values().sum(), counts.faults_injected.values().sum());
    ensure!(2 * hit >= injected, "only {hit} of {injected} faults had an effect, so the run shows little");
    Ok(if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The time that the cluster has to recover from the last fault.
const GRACE_MS: u64 = 10_000;
/// How long the workload continues after that.
const CALM_WORKLOAD_MS: u64 = 2_000;
