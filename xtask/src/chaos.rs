//! `cargo xtask chaos`: the harness over real processes (docs/chaos.md).

use anyhow::Context as _;

use crate::shell::{Shell, seconds};
use crate::{build, setup};

/// Plays the schedule that gates a commit, and returns a summary line.
///
/// These options alone determine the rounds, however long the machine takes for them. Every kind of fault is among them.
pub(crate) fn fixed(shell: &Shell) -> anyhow::Result<String> {
    run(shell, &["--nodes", "3", "--seed", "1", "--minutes", "2"].map(String::from))
}

/// Sets up, builds, and runs the harness as root with `options`. Returns a summary line.
pub(crate) fn run(shell: &Shell, options: &[String]) -> anyhow::Result<String> {
    setup::for_chaos(shell)?;
    if options.iter().any(|option| option == "--liar") {
        build::rogue(shell)?;
    }
    build::programs(shell)?;
    // The folder belongs to the user, who can therefore remove the files that root writes into it.
    let logs = shell.target().join("chaos");
    std::fs::create_dir_all(&logs).with_context(|| format!("cannot make {}", logs.display()))?;
    let program = shell.target().join("debug/dstack-harness");
    let mut harness = shell.command(&program, &[]);
    if !shell.is_root() {
        eprintln!("chaos: namespaces and loop devices need root, so the harness runs through sudo");
        harness = shell.command("sudo", &[]);
        harness.arg(program);
    }
    harness.arg("--logs").arg(logs).args(options).current_dir(std::env::current_dir()?);
    Ok(format!("chaos: no rule broken, {}", seconds(shell.run(harness)?)))
}
