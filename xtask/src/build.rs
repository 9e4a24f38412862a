//! Builds of our programs for the tests.
//!
//! All of them share one target directory, so that foreign crates are compiled once. Cargo links each program to one path whatever its
//! features, so a variant is moved to a folder of its own. The next call of [`programs`] links the ordinary one again.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;

use crate::shell::Shell;

/// The folder, below the target directory, of the node that lies on command.
const ROGUE: &str = "insecure-test";

/// A `cargo build` in which foreign crates have the features that they have in the tests. The caller adds `--bin NAME` or `--bins`.
pub(crate) fn workspace(shell: &Shell) -> Command {
    // Cargo counts the features of dev-dependencies only if a test is selected, so one small test is. Without it, the EVM and
    // everything above it would be compiled a second time.
    shell.cargo(&["build", "--locked", "--workspace", "--test", "encodings"])
}

/// Builds the programs that tests start.
pub(crate) fn programs(shell: &Shell) -> anyhow::Result<Duration> {
    let mut build = workspace(shell);
    build.arg("--bins");
    shell.run(build)
}

/// Builds the programs, the simulator and all tests.
pub(crate) fn tests(shell: &Shell) -> anyhow::Result<Duration> {
    shell.run(shell.cargo(&["build", "--locked", "--workspace", "--bins", "--tests", "--features", "dstack-sim/program"]))
}

/// Builds the node that lies on command, and that exports the dealers' constants to the search of its memory.
pub(crate) fn rogue(shell: &Shell) -> anyhow::Result<Duration> {
    let mut build = workspace(shell);
    // The feature changes the Raft crate. Optimizing it a second time would take longer than the few tests of this node run.
    build.args(["--features", "dstack-node/insecure-rogue", "--config", "profile.dev.package.dstack-raft.opt-level=0"]);
    variant(shell, build, &["dstack-kms"], ROGUE).map(|(_, elapsed)| elapsed)
}

/// Builds `names` with `build`, and moves them to `folder` below the target directory. Returns that folder and the time taken.
pub(crate) fn variant(shell: &Shell, mut build: Command, names: &[&str], folder: &str) -> anyhow::Result<(PathBuf, Duration)> {
    build.args(names.iter().flat_map(|name| ["--bin", name]));
    let elapsed = shell.run(build)?;
    let (from, to) = (shell.target().join("debug"), shell.target().join(folder));
    fs::create_dir_all(&to).with_context(|| format!("cannot make {}", to.display()))?;
    for name in names {
        // If both names are links to one file, a rename would leave both in place.
        let _may_be_absent = fs::remove_file(to.join(name));
        fs::rename(from.join(name), to.join(name)).with_context(|| format!("cannot move {name} to {}", to.display()))?;
    }
    Ok((to, elapsed))
}
