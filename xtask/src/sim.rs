//! `cargo xtask sim`: the build of the simulator, and its runs.
//!
//! The simulator parses its own arguments. Source: docs/simulation.md.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::setup;
use crate::shell::Shell;

/// Builds and runs the simulator, and returns the duration of the run. Each commit starts at seeds of its own.
pub(crate) fn run(shell: &Shell, arguments: &[impl AsRef<str>]) -> anyhow::Result<Duration> {
    setup::for_demo(shell)?;
    let mut sim = shell.command(build(shell, shell.root(), &["--locked"])?, &["--from", &first_seed(shell).to_string()]);
    sim.args(arguments.iter().map(AsRef::as_ref));
    shell.run(sim)
}

/// Builds the simulator of the workspace at `root` in our target directory, and returns its path.
pub(crate) fn build(shell: &Shell, root: &Path, flags: &[&str]) -> anyhow::Result<PathBuf> {
    let target = shell.root().join(shell.target());
    // With the whole workspace, dependencies have the features that they have in the tests, and are compiled once.
    let mut build = shell.cargo(&["build", "--workspace", "--bin", "dstack-sim", "--features", "dstack-sim/optimized"]);
    build.args(["--config", "chaos/sim/optimized.toml"]).args(flags).current_dir(root).env("CARGO_TARGET_DIR", &target);
    if root != shell.root() {
        // A copy is built again after each patch.
        build.env("CARGO_INCREMENTAL", "1");
    }
    shell.run(build)?;
    Ok(target.join("debug/dstack-sim"))
}

/// The first seven hexadecimal digits of the commit, or 1 outside a repository.
fn first_seed(shell: &Shell) -> u32 {
    let hash = shell.read(shell.command("git", &["rev-parse", "HEAD"])).unwrap_or_default();
    hash.get(..7).and_then(|digits| u32::from_str_radix(digits, 16).ok()).unwrap_or(1)
}
