//! The chain kit: anvil, and the code of Safe, of OpenZeppelin's contracts and of ours in `chaos/contracts`.
//!
//! All of it comes from the npm registry by a lock file. Never: runs a package's install script.

use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;

use crate::cache::filled;
use crate::shell::{Shell, find_program, is_ci};

/// The variable by which the testkit finds the kit.
pub(crate) const VARIABLE: &str = "DSTACK_CHAIN_KIT";
const SOURCES: [&str; 4] = ["package.json", "package-lock.json", "compile.js", "Contracts.sol"];

/// Makes the kit unless it was made of the same sources, and returns its folder.
pub(crate) fn make(shell: &Shell) -> anyhow::Result<PathBuf> {
    let (from, folder) = (shell.root().join("chaos/contracts"), shell.root().join(shell.target()).join("chain-kit"));
    filled(&folder, &SOURCES.map(|name| from.join(name)).each_ref(), || {
        eprintln!("setup: fetching anvil, solc, OpenZeppelin and Safe, for the tests of the chain");
        SOURCES.iter().try_for_each(|name| fs::copy(from.join(name), folder.join(name)).map(drop))?;
        let install = ["ci", "--ignore-scripts", "--legacy-peer-deps", "--no-audit", "--no-fund", "--silent"];
        for (program, arguments) in [("npm", &install[..]), ("node", &["compile.js"])] {
            let mut command = shell.command(find_program(program).with_context(|| format!("no {program}"))?, arguments);
            command.current_dir(&folder);
            shell.run(command)?;
        }
        Ok(())
    })?;
    Ok(folder)
}

/// As [`make`]. Outside CI, the tests of the chain are skipped if the kit cannot be had.
pub(crate) fn for_tests(shell: &Shell) -> anyhow::Result<Option<PathBuf>> {
    match make(shell) {
        Err(cause) if !is_ci() => {
            eprintln!("setup: the chain kit could not be had ({cause:#}); going on without");
            Ok(None)
        }
        made => made.map(Some),
    }
}
