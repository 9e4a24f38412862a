//! `cargo xtask sim` and `cargo xtask explore`: the build of the simulator, and its runs.
//!
//! Whatever gates a commit has fixed seeds and a fixed number of runs. The simulator parses its own arguments. Source: docs/simulation.md.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;

use crate::setup;
use crate::shell::{Shell, seconds};

/// The simulator's part of the default tier.
const SCENARIOS: [(&str, &[&str]); 3] = [
    ("stories of the simulator", &["--stories"]),
    ("simulated soak, and the cost of a release", &["1", "--story", "soak"]),
    ("slice of the kill table", &["--kill-table", "--slice"]),
];

/// Builds and runs the simulator, and returns the duration of the run.
pub(crate) fn run(shell: &Shell, arguments: &[impl AsRef<str>]) -> anyhow::Result<Duration> {
    let arguments: Vec<&str> = arguments.iter().map(AsRef::as_ref).collect();
    shell.run(shell.command(program(shell)?, &arguments))
}

/// Runs the scenarios, and returns a summary line for each kind.
pub(crate) fn scenarios(shell: &Shell) -> anyhow::Result<Vec<String>> {
    let program = &program(shell)?;
    // The soak is a single long run, and the kill table begins with one run after the other. Side by side they leave no core idle.
    std::thread::scope(|scope| {
        let runs = SCENARIOS.map(|(name, arguments)| (name, scope.spawn(move || shell.run(shell.command(program, arguments)))));
        let lines = runs.into_iter().map(|(name, run)| {
            let elapsed = run.join().map_err(|_| anyhow!("{name}: the thread panicked"))??;
            Ok(format!("{name}: passed, after {}", seconds(elapsed)))
        });
        lines.collect()
    })
}

/// Runs the seeds of `chaos/sim/seeds.txt`, and returns a summary line.
pub(crate) fn fixed_seeds(shell: &Shell) -> anyhow::Result<String> {
    Ok(format!("fixed seeds of the simulator: passed, {}", seconds(run(shell, &["--fixed"])?)))
}

/// Runs new seeds, and returns a summary line. The simulator appends each seed that fails to the fixed ones.
pub(crate) fn explore(shell: &Shell, minutes: u32) -> anyhow::Result<String> {
    Ok(format!("new seeds of the simulator: passed, {}", seconds(run(shell, &["--explore", &minutes.to_string()])?)))
}

fn program(shell: &Shell) -> anyhow::Result<PathBuf> {
    setup::for_build(shell)?;
    build(shell, shell.root(), &[])
}

/// Builds the simulator of the workspace at `root` in our target directory, and returns its path.
pub(crate) fn build(shell: &Shell, root: &Path, flags: &[&str]) -> anyhow::Result<PathBuf> {
    let (workspace, is_copy) = (crate::build::workspace(shell), root != shell.root());
    let mut build = shell.cargo(&[]);
    // The crates of a copy have another version, so cargo must update its lock file.
    build.args(workspace.get_args().filter(|argument| !is_copy || *argument != "--locked"));
    build.args(["--bin", "dstack-sim", "--features", "dstack-sim/program"]);
    build.args(flags).current_dir(root).env("CARGO_TARGET_DIR", shell.target());
    if is_copy {
        // A copy is built again after each patch.
        build.env("CARGO_INCREMENTAL", "1");
    }
    shell.run(build)?;
    Ok(shell.target().join("debug/dstack-sim"))
}
