//! Static builds of our programs, for an enclave image without libraries.

use std::path::PathBuf;

use crate::build;
use crate::shell::Shell;

/// The programs, which the kit names alike.
pub(super) const NAMES: [&str; 4] = ["dstack-util", "dstack-enclave-init", "dstack-init", "dstack-agent"];
/// Features that the agent needs in an enclave. Those of the CLI keep the features of foreign crates as they are in the tests.
const FEATURES: &str = "dstack-guest/nsm,dstack-guest/traces,dstack-cli/default";
/// The packages of the programs.
const PACKAGES: [&str; 4] = ["dstack-util", "dstack-enclave-init", "dstack-init", "dstack-guest"];
/// Calls the compiler for the programs with one flag more. Libraries are linked as they were built for everything else.
const STATICALLY: &str = "xtask/src/tee/assets/static-rustc";

/// Builds the programs and returns their folder. They are stripped, because every byte is measured and unpacked.
pub(super) fn build(shell: &Shell) -> anyhow::Result<PathBuf> {
    // Without the TPM library, which is not there as a static one (ADR 0013).
    let mut command = build::workspace(shell);
    command.args(["--no-default-features", "--features", FEATURES]);
    // Cargo does not notice the wrapper. This setting keeps its results apart from the dynamically linked ones.
    for package in PACKAGES {
        command.args(["--config", &format!("profile.dev.package.{package}.strip=true")]);
    }
    command.env("RUSTC_WRAPPER", shell.root().join(STATICALLY));
    build::variant(shell, command, &NAMES, "enclave-programs").map(|(folder, _)| folder)
}
