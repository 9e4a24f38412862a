//! Many runs, each in a process of its own, so that statics start equal and a hang or an abort costs one run.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Mutex;
use std::time::Instant;

use dstack_rules::{Counts, Violation};
use serde::{Deserialize, Serialize};

use crate::census::Phase;
use crate::plan::WorldKind;
use crate::{random, run};

/// Every run with such a number is repeated, and both must agree in every event and message.
const REPEAT_EVERY: usize = 10;
/// The number of runs that the summary lists with their processor time.
const SLOWEST: usize = 10;

/// A seed, the name of a story if it is one, and the fatal port call if that story is a row of the kill table.
pub(crate) type Job = (u64, Option<&'static str>, Option<u64>);

/// The result of a run, as its process prints it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) violations: Vec<Violation>,
    pub(crate) counts: Counts,
    pub(crate) fingerprint: u64,
    pub(crate) nodes: u16,
    pub(crate) simulated_ms: u64,
    pub(crate) processor_ms: u64,
    /// See [`crate::stories::kill_table::boundaries`].
    pub(crate) boundaries: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct Totals {
    counts: Counts,
    runs: BTreeMap<&'static str, Runs>,
    repeated: usize,
    /// The processor time of each run that had a verdict.
    times_ms: Vec<(u64, Job)>,
    /// The seed and the reason of each run that failed.
    pub(crate) failures: Vec<(u64, String)>,
}

#[derive(Default)]
struct Runs {
    count: usize,
    total_ms: u64,
    /// Of the seeds with three nodes.
    simulated_ms: u64,
    processor_ms: u64,
}

/// Runs `jobs` on all cores, until `failures_max` have failed. Prints each failure and the counts.
pub(crate) fn run(jobs: impl Iterator<Item = Job> + Send, failures_max: usize) -> Totals {
    let (began, jobs, totals) = (Instant::now(), Mutex::new(jobs.enumerate()), Mutex::new(Totals::default()));
    let next = || jobs.lock().unwrap().next().filter(|_| totals.lock().unwrap().failures.len() < failures_max);
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((number, job)) = next() {
                    // The offset spreads the repeated runs over all worlds.
                    let repeats = number % REPEAT_EVERY == number / REPEAT_EVERY % REPEAT_EVERY;
                    let outcome = if repeats { twice(job) } else { once(job, &[]) };
                    totals.lock().unwrap().add(job, repeats, outcome);
                    if (number + 1).is_multiple_of(250) {
                        eprintln!("{} runs after {} s", number + 1, began.elapsed().as_secs());
                    }
                }
            });
        }
    });
    let mut totals = totals.into_inner().unwrap();
    println!("{}", totals.counts);
    totals.times_ms.sort_unstable();
    for &(ms, (seed, story, call)) in totals.times_ms.iter().rev().take(SLOWEST) {
        println!("{ms:>7} ms  {}", run::arguments(seed, story, call).join(" "));
    }
    for (kind, Runs { count, total_ms, simulated_ms, processor_ms }) in &totals.runs {
        let speed = (processor_ms * 20_000).checked_div(*simulated_ms).map(|ms| format!("; 20 simulated seconds of 3 nodes take {ms} ms"));
        println!("{count} {kind} in {} s of processor time{}", total_ms / 1000, speed.unwrap_or_default());
    }
    println!("{} ran twice, {} failed, in {} s", totals.repeated, totals.failures.len(), began.elapsed().as_secs());
    totals
}

/// Runs the kill table of `seed`: every port call, or as a `slice` one drawn call of each cell. A first run of each row counts the calls.
pub(crate) fn run_kill_table(seed: u64, rows: &[&'static str], slice: bool, failures_max: usize) -> anyhow::Result<bool> {
    random::SIMULATOR.seed(seed);
    let mut jobs = Vec::new();
    println!("{:<34}{}", "port calls while the log awaits", Phase::ALL.map(|phase| format!("{:>9}", format!("{phase:?}"))).concat());
    for &row in rows {
        let counted = once((seed, Some(row), None), &[]);
        let counted = counted.map_err(|error| anyhow::anyhow!("`{}`: {error}", run::command(seed, Some(row), None)))?;
        print!("{row:<34}");
        for cell in counted.boundaries.windows(2) {
            // A victim that was idle during a state dies at its next call.
            let (first, last) = (cell[0], cell[0].max(cell[1].saturating_sub(1)));
            let drawn = random::between(first, last);
            jobs.extend((first..=last).filter(|call| !slice || *call == drawn).map(|call| (seed, Some(row), Some(call))));
            print!("{:>9}", cell[1] - cell[0]);
        }
        println!();
    }
    Ok(run(jobs.into_iter(), failures_max).passed())
}

impl Totals {
    pub(crate) fn passed(&self) -> bool {
        self.failures.is_empty() && !self.runs.is_empty()
    }

    fn add(&mut self, (seed, story, call): Job, repeated: bool, outcome: Result<Outcome, String>) {
        let kind = match (story, WorldKind::of(seed)) {
            _ if call.is_some() => "kills",
            (Some(_), _) => "runs of stories",
            (None, WorldKind::Raft) => "seeds of world raft",
            (None, WorldKind::Cluster) => "seeds of world cluster",
            (None, WorldKind::Lifecycle) => "seeds of world lifecycle",
        };
        let runs = self.runs.entry(kind).or_default();
        runs.count += 1;
        self.repeated += usize::from(repeated);
        let failure = outcome.map_or_else(Some, |outcome| {
            self.counts.add(&outcome.counts);
            self.times_ms.push((outcome.processor_ms, (seed, story, call)));
            runs.total_ms += outcome.processor_ms;
            if outcome.nodes == 3 && story.is_none() {
                runs.simulated_ms += outcome.simulated_ms;
                runs.processor_ms += outcome.processor_ms;
            }
            outcome.violations.first().map(Violation::to_string)
        });
        if let Some(failure) = failure.map(|text| text.replace('\n', " ")) {
            println!("FAILED `{}`: {failure}", run::command(seed, story, call));
            self.failures.push((seed, failure));
        }
    }
}

/// The second run records log lines, as a person's would, so that this too is shown to change nothing.
fn twice(job: Job) -> Result<Outcome, String> {
    let (first, second) = (once(job, &[])?, once(job, &["--trace"])?);
    if first.fingerprint == second.fingerprint { Ok(first) } else { Err("two runs differ; run it twice and compare".to_owned()) }
}

fn once((seed, story, call): Job, flags: &[&str]) -> Result<Outcome, String> {
    // This path names the running program even after a build has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.args(run::arguments(seed, story, call)).arg("--json").args(flags);
    let output = command.output().map_err(|error| format!("the run did not start: {error}"))?;
    serde_json::from_slice(&output.stdout)
        .map_err(|_| format!("the run ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr)))
}
