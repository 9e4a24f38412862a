//! `cargo xtask ci`: checks, tests, runs under faults, and one run of each benchmark.

use std::time::Instant;

use crate::shell::{Shell, seconds};
use crate::{bench, chaos, check, planted, sim, test};

/// Runs the parts in order and stops at the first failure.
pub(crate) fn run(shell: &Shell) -> anyhow::Result<()> {
    let begun = Instant::now();
    let mut lines = check::run(shell)?;
    lines.push(planted::check(shell)?);
    lines.extend(test::run(shell, &[], &[])?);
    lines.push(chaos::run(shell, &["--minutes", "2"].map(String::from))?);
    lines.push(format!("simulation: passed, {}", seconds(sim::run(shell, &["--minutes", "4"])?)));
    lines.push(bench::once(shell)?);
    println!("\nci summary");
    for line in lines {
        println!("  {line}");
    }
    println!("  total: {}", seconds(begun.elapsed()));
    Ok(())
}
