//! `cargo xtask ci`: the checks, both tiers of tests, runs under faults, and one run of each benchmark.
//!
//! Every part has fixed seeds, and none is left out when time is short. Source: ADR 0061.

use std::time::Instant;

use crate::shell::{Shell, beside, seconds};
use crate::{bench, chaos, check, planted, setup, sim, test};

/// Runs the parts in order and stops at the first failure.
pub(crate) fn run(shell: &Shell) -> anyhow::Result<()> {
    let begun = Instant::now();
    setup::run(shell)?;
    let mut lines = vec![format!("setup: {}", seconds(begun.elapsed()))];
    lines.extend(check::run(shell)?);
    lines.push(planted::check(shell)?);
    lines.extend(test::all(shell, false)?);
    // The system tier begins with builds of one crate at a time, which leave a core idle. The simulator's time is virtual.
    let (system, seeds) = beside(|| test::system_tier(shell), || sim::fixed_seeds(shell))?;
    lines.extend(system);
    lines.push(seeds);
    lines.push(chaos::fixed(shell)?);
    lines.push(bench::once(shell)?);
    summarize("ci", &lines, begun);
    Ok(())
}

/// Prints a line for each part of a command, and its whole time.
pub(crate) fn summarize(command: &str, lines: &[String], begun: Instant) {
    println!("\n{command} summary");
    for line in lines {
        println!("  {line}");
    }
    println!("  total: {}", seconds(begun.elapsed()));
}
