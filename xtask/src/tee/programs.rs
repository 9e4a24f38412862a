//! Static builds of our programs, for an enclave image without libraries.

use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;

use crate::shell::Shell;

/// The programs, which the kit names alike.
pub(super) const NAMES: [&str; 4] = ["dstack-util", "dstack-enclave-init", "dstack-init", "dstack-agent"];
/// Features that the agent needs in an enclave.
const FEATURES: &str = "dstack-guest/nsm";
/// The packages of the programs.
const PACKAGES: [&str; 4] = ["dstack-util", "dstack-enclave-init", "dstack-init", "dstack-guest"];
/// Calls the compiler for the programs with one flag more. Libraries are linked as they were built for everything else.
const STATICALLY: &str = "xtask/src/tee/assets/static-rustc";

/// Builds the programs and returns their folder. They are stripped, because every byte is measured and unpacked. No copy stays in Cargo's
/// folder, where other tests expect dynamically linked programs of the same names.
pub(super) fn build(shell: &Shell) -> anyhow::Result<PathBuf> {
    // Without the TPM library, which is not there as a static one (ADR 0013). The whole workspace, so that the crates of others have the
    // features that they have everywhere.
    let mut command = shell.cargo(&["build", "--locked", "--workspace", "--no-default-features", "--features", FEATURES]);
    for name in NAMES {
        command.args(["--bin", name]);
    }
    // Cargo does not notice the wrapper. This setting keeps its results apart from the dynamically linked ones.
    for package in PACKAGES {
        command.args(["--config", &format!("profile.dev.package.{package}.strip=true")]);
    }
    command.env("RUSTC_WRAPPER", shell.root().join(STATICALLY));
    shell.run(command)?;
    let (from, to) = (shell.target().join("debug"), shell.target().join("enclave-programs"));
    fs::create_dir_all(&to).with_context(|| format!("cannot make {}", to.display()))?;
    for name in NAMES {
        let program = from.join(name);
        fs::copy(&program, to.join(name)).with_context(|| format!("cannot copy {}", program.display()))?;
        fs::remove_file(&program).with_context(|| format!("cannot remove {}", program.display()))?;
    }
    Ok(to)
}
