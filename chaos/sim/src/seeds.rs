//! The file of fixed seeds, which gate every commit.
//!
//! A line has one seed, or a range `FIRST..=LAST`. A comment begins with `#`.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::ops::RangeInclusive;

use anyhow::Context as _;

/// Relative to the root of the workspace, where `cargo xtask` starts the simulator.
pub(crate) const FILE: &str = "chaos/sim/seeds.txt";

pub(crate) fn read() -> anyhow::Result<Vec<u64>> {
    let text = fs::read_to_string(FILE).with_context(|| format!("cannot read {FILE}"))?;
    let mut seeds = Vec::new();
    for line in text.lines().filter_map(|line| line.split('#').next()).map(str::trim).filter(|line| !line.is_empty()) {
        seeds.extend(range(line).with_context(|| format!("{FILE}: `{line}` is neither a seed nor a range of seeds"))?);
    }
    Ok(seeds)
}

fn range(line: &str) -> Option<RangeInclusive<u64>> {
    let (first, last) = line.split_once("..=").unwrap_or((line, line));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

/// Appends a seed that failed, with the beginning of the reason as its comment.
pub(crate) fn append(seed: u64, failure: &str) -> io::Result<()> {
    let comment: String = failure.chars().take(120).collect();
    writeln!(OpenOptions::new().append(true).open(FILE)?, "{seed} # {}", comment.trim_end())
}
