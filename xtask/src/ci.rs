//! `cargo xtask ci`: the checks, both tiers of tests, runs under faults, and one run of each benchmark.
//!
//! Every part is bounded by a count and has fixed seeds, so a commit gets the same verdict on every machine. Source: ADR 0061.

use std::time::Instant;

use crate::shell::{Shell, seconds};
use crate::{bench, chaos, check, planted, setup, sim, test};

/// Runs the parts in order and stops at the first failure.
pub(crate) fn run(shell: &Shell) -> anyhow::Result<()> {
    let begun = Instant::now();
    setup::run(shell)?;
    let mut lines = vec![format!("setup: {}", seconds(begun.elapsed()))];
    lines.extend(check::run(shell)?);
    lines.push(planted::check(shell)?);
    lines.extend(test::all(shell, true)?);
    lines.push(sim::fixed_seeds(shell)?);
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
