//! `cargo xtask chaos`: the harness over real processes (docs/chaos.md).

use anyhow::Context as _;

use crate::shell::{Shell, seconds};
use crate::{setup, test};

/// Sets up, builds, and runs the harness as root with `options`. Returns a summary line.
pub(crate) fn run(shell: &Shell, options: &[String]) -> anyhow::Result<String> {
    setup::for_chaos(shell)?;
    let with_rogue = options.iter().any(|option| option == "--liar");
    test::programs(shell, with_rogue)?;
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
