//! `cargo xtask bench`.
//!
//! No figure makes a run fail. `docs/performance.md` records the figures with their conditions.

use std::time::Duration;

use crate::setup;
use crate::shell::{Shell, seconds};

/// The load generator, and the programs that its clusters need.
const PROGRAMS: [&str; 6] = ["dstack-load", "dstack-kms", "dstack-agent", "dstack-util", "dstack", "dstack-testkit"];

/// Measures in the release profile. `arguments` are `load` and a scenario, or else select microbenchmarks.
pub(crate) fn run(shell: &Shell, arguments: &[String]) -> anyhow::Result<()> {
    match arguments {
        [first, scenario @ ..] if first == "load" => {
            setup::for_demo(shell)?;
            load(shell, true, scenario)?
        }
        filter => {
            let mut micro = shell.cargo(&["bench", "--locked", "--package", "dstack-benches", "--bench", "micro", "--"]);
            micro.args(filter);
            shell.run(micro)?
        }
    };
    Ok(())
}

/// Builds the benchmarks in the dev profile and runs each once, to check that they work.
pub(crate) fn once(shell: &Shell) -> anyhow::Result<String> {
    // The whole workspace, so that features and with them artifacts are those of the tests.
    let micro = shell.run(shell.cargo(&["test", "--locked", "--workspace", "--bench", "micro", "--", "--quiet"]))?;
    Ok(format!("benches: each ran once, {}", seconds(micro + load(shell, false, &["check".to_owned()])?)))
}

fn load(shell: &Shell, is_release: bool, scenario: &[String]) -> anyhow::Result<Duration> {
    let mut build = shell.cargo(&["build", "--locked", "--workspace"]);
    build.args(is_release.then_some("--release")).args(PROGRAMS.iter().flat_map(|name| ["--bin", name]));
    let built = shell.run(build)?;
    let mut load = shell.command(shell.target().join(if is_release { "release" } else { "debug" }).join("dstack-load"), &[]);
    load.args(scenario);
    Ok(built + shell.run(load)?)
}
