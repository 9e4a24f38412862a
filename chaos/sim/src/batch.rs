//! Many runs, each in a process of its own, so that statics start equal and a hang or an abort costs one run.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Mutex;
use std::time::Instant;

use dstack_rules::{Counts, Violation};
use serde::{Deserialize, Serialize};

use crate::plan::WorldKind;
use crate::run;

/// Every run with such a number is repeated, and both must agree in every event and message.
const REPEAT_EVERY: usize = 10;

/// A seed, and the name of a story if it is one.
pub(crate) type Job = (u64, Option<&'static str>);

/// The result of a run, as its process prints it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) violations: Vec<Violation>,
    pub(crate) counts: Counts,
    pub(crate) fingerprint: u64,
    pub(crate) nodes: u16,
    pub(crate) simulated_ms: u64,
    pub(crate) processor_ms: u64,
}

#[derive(Default)]
struct Totals {
    counts: Counts,
    runs: BTreeMap<&'static str, Runs>,
    repeated: usize,
    failed: usize,
}

#[derive(Default)]
struct Runs {
    count: usize,
    /// Of the runs with three nodes.
    simulated_ms: u64,
    processor_ms: u64,
}

/// Runs `jobs` on all cores, until `failures_max` have failed. Prints each failure and the counts, and returns whether all passed.
pub(crate) fn run(jobs: impl Iterator<Item = Job> + Send, failures_max: usize) -> bool {
    let (began, jobs, totals) = (Instant::now(), Mutex::new(jobs.enumerate()), Mutex::new(Totals::default()));
    let next = || jobs.lock().unwrap().next().filter(|_| totals.lock().unwrap().failed < failures_max);
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((number, job)) = next() {
                    // The offset spreads the repeated runs over both worlds.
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
    let Totals { counts, runs, repeated, failed } = totals.into_inner().unwrap();
    println!("{counts}");
    for (kind, Runs { count, simulated_ms, processor_ms }) in &runs {
        println!(
            "{count} {kind}; 20 simulated seconds of 3 nodes take {} ms of processor time",
            processor_ms * 20_000 / simulated_ms.max(&1)
        );
    }
    println!("{repeated} ran twice, {failed} failed, in {} s", began.elapsed().as_secs());
    failed == 0 && !runs.is_empty()
}

impl Totals {
    fn add(&mut self, (seed, story): Job, repeated: bool, outcome: Result<Outcome, String>) {
        let kind = match (story, WorldKind::of(seed)) {
            (Some(_), _) => "runs of stories",
            (None, WorldKind::Raft) => "seeds of world raft",
            (None, WorldKind::Cluster) => "seeds of world cluster",
        };
        let runs = self.runs.entry(kind).or_default();
        runs.count += 1;
        self.repeated += usize::from(repeated);
        let failure = outcome.map_or_else(Some, |outcome| {
            self.counts.add(&outcome.counts);
            if outcome.nodes == 3 {
                runs.simulated_ms += outcome.simulated_ms;
                runs.processor_ms += outcome.processor_ms;
            }
            outcome.violations.first().map(Violation::to_string)
        });
        if let Some(failure) = failure {
            self.failed += 1;
            println!("FAILED `{}`: {}", run::command(seed, story), failure.replace('\n', " "));
        }
    }
}

/// The second run records log lines, as a person's would, so that this too is shown to change nothing.
fn twice(job: Job) -> Result<Outcome, String> {
    let (first, second) = (once(job, &[])?, once(job, &["--trace"])?);
    if first.fingerprint == second.fingerprint { Ok(first) } else { Err("two runs differ; run it twice and compare".to_owned()) }
}

fn once((seed, story): Job, flags: &[&str]) -> Result<Outcome, String> {
    // This path names the running program even after a build has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.args([&seed.to_string(), "--json"]).args(story.iter().flat_map(|name| ["--story", name])).args(flags);
    let output = command.output().map_err(|error| format!("the run did not start: {error}"))?;
    serde_json::from_slice(&output.stdout)
        .map_err(|_| format!("the run ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr)))
}
