//! `cargo xtask ci`: checks, tests, runs under faults, and one run of each benchmark.

use std::time::{Duration, Instant};

use crate::shell::{Shell, is_ci, seconds};
use crate::{bench, chaos, check, planted, sim, test};

/// CI ends a run after 90 minutes. A part that follows the tests takes up to five, and does not begin after this time (ADR 0061).
const LAST_START: Duration = Duration::from_secs(80 * 60);

/// Runs the parts in order and stops at the first failure.
pub(crate) fn run(shell: &Shell) -> anyhow::Result<()> {
    let begun = Instant::now();
    let mut lines = check::run(shell)?;
    lines.push(planted::check(shell)?);
    lines.extend(test::run(shell, &[], &[])?);
    let mut if_time_remains = |command: &str, part: &dyn Fn() -> anyhow::Result<String>| {
        let is_late = is_ci() && begun.elapsed() > LAST_START;
        lines.push(if is_late { format!("NOT RUN, because the time is up: run `cargo xtask {command}` by hand") } else { part()? });
        anyhow::Ok(())
    };
    if_time_remains("chaos --minutes 2", &|| chaos::run(shell, &["--minutes", "2"].map(String::from)))?;
    if_time_remains("sim --minutes 4", &|| Ok(format!("simulation: passed, {}", seconds(sim::run(shell, &["--minutes", "4"])?))))?;
    if_time_remains("bench --once", &|| bench::once(shell))?;
    println!("\nci summary");
    for line in lines {
        println!("  {line}");
    }
    println!("  total: {}", seconds(begun.elapsed()));
    Ok(())
}
