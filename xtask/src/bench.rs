//! `cargo xtask bench`.
//!
//! No figure makes a run fail. `docs/performance.md` records the figures with their conditions.

use crate::shell::{Shell, seconds};

/// Programs that a cluster of processes needs.
const PROGRAMS: [&str; 5] = ["dstack-kms", "dstack-agent", "dstack-util", "dstack", "dstack-testkit"];

/// Benchmarks on local nodes.
const CLUSTERS: [&str; 4] = ["load", "dstack", "resharing", "regions"];

/// Measures everything in the release profile: single parts, then, unless one of them is named, releases on local nodes.
pub(crate) fn run(shell: &Shell, filter: Option<&str>) -> anyhow::Result<()> {
    let bench = |name| shell.cargo(&["bench", "--locked", "--package", "dstack-benches", "--bench", name, "--"]);
    let clusters: Vec<&str> = CLUSTERS.into_iter().filter(|name| filter.is_none_or(|filter| filter == *name)).collect();
    if filter.is_none() || clusters.is_empty() {
        let mut micro = bench("micro");
        micro.args(filter);
        shell.run(micro)?;
    }
    if !clusters.is_empty() {
        shell.run(programs(shell, &["--release"]))?;
    }
    for name in clusters {
        shell.run(bench(name))?;
    }
    Ok(())
}

/// Builds the benchmarks in the dev profile and runs each once, to check that they work.
pub(crate) fn once(shell: &Shell) -> anyhow::Result<String> {
    let mut elapsed = shell.run(programs(shell, &[]))?;
    // The whole workspace, so that features and with them artifacts are those of the tests.
    for name in ["micro", "dstack"] {
        elapsed += shell.run(shell.cargo(&["test", "--locked", "--workspace", "--bench", name, "--", "--quiet"]))?;
    }
    Ok(format!("benches: each ran once, {}", seconds(elapsed)))
}

fn programs(shell: &Shell, profile: &[&str]) -> std::process::Command {
    let mut build = shell.cargo(&["build", "--locked", "--workspace"]);
    build.args(profile).args(PROGRAMS.iter().flat_map(|name| ["--bin", name]));
    build
}
