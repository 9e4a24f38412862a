//! Pinned cargo tools: cargo-nextest, cargo-deny, cargo-fuzz and mdBook.
//!
//! Owns: their versions and where they come from: conda-forge if micromamba is installed, else a build from source.

use std::path::PathBuf;

use anyhow::Context;

use crate::shell::{Shell, find_program, is_ci};

const NEXTEST_VERSION: &str = "0.9.143";

struct Tool {
    /// The program, its crate, and its package on conda-forge.
    program: &'static str,
    version: &'static str,
}

const DENY: Tool = Tool { program: "cargo-deny", version: "0.19.0" };
const FUZZ: Tool = Tool { program: "cargo-fuzz", version: "0.13.2" };
/// Debian 12 has no package of it.
const MDBOOK: Tool = Tool { program: "mdbook", version: "0.5.2" };

/// Makes sure that `cargo nextest` runs.
pub(crate) fn nextest(shell: &Shell) -> anyhow::Result<()> {
    if shell.works(shell.cargo(&["nextest", "--version"])) {
        return Ok(());
    }
    eprintln!("setup: cargo-nextest is missing; building it takes some minutes, once");
    shell.run(shell.cargo(&["install", "--locked", "--version", NEXTEST_VERSION, "cargo-nextest"]))?;
    Ok(())
}

/// Makes sure that cargo-deny is there; `None` where it cannot be had, which CI does not accept.
pub(crate) fn deny(shell: &Shell) -> anyhow::Result<Option<PathBuf>> {
    match DENY.have(shell) {
        Ok(there) => Ok(Some(there)),
        Err(cause) if is_ci() => Err(cause.context("CI checks dependencies; cargo-deny must be there")),
        Err(cause) => {
            eprintln!("setup: cargo-deny could not be had ({cause:#}); dependency rules will be SKIPPED");
            Ok(None)
        }
    }
}

/// Makes sure that cargo-fuzz is there.
pub(crate) fn fuzz(shell: &Shell) -> anyhow::Result<PathBuf> {
    FUZZ.have(shell)
}

/// Makes sure that mdBook is there.
pub(crate) fn mdbook(shell: &Shell) -> anyhow::Result<PathBuf> {
    MDBOOK.have(shell)
}

impl Tool {
    /// Our own copy, else one that the user installed, else a new one.
    fn have(&self, shell: &Shell) -> anyhow::Result<PathBuf> {
        let Self { program, version } = self;
        let prefix = shell.root().join(shell.tools()).join(format!("{program}-{version}"));
        let at_hand = || {
            let mut candidates = std::iter::once(prefix.join("bin").join(program)).chain(find_program(program));
            candidates.find(|file| file.is_file() && shell.works(shell.command(file, &["--version"])))
        };
        if let Some(there) = at_hand() {
            return Ok(there);
        }
        eprintln!("setup: {program} is missing");
        if let Some(micromamba) = find_program("micromamba") {
            let mut create = shell.command(micromamba, &["create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]);
            create.arg(format!("{program}={version}")).arg("--prefix").arg(&prefix);
            if let Some(there) = shell.run(create).ok().and_then(|_| at_hand()) {
                return Ok(there);
            }
        }
        eprintln!("setup: building {program} takes some minutes, once");
        let mut install = shell.cargo(&["install", "--locked", "--version", version, program, "--root"]);
        install.arg(&prefix);
        shell.run(install)?;
        at_hand().with_context(|| format!("{program} was built, but is not where it should be"))
    }
}
