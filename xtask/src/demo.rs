//! `cargo xtask demo`.
//!
//! Builds the programs and starts `dstack-testkit demo`, `life` or `years`, so that xtask links no crate of the product.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};

use crate::shell::Shell;
use crate::{last_release, setup, tee};

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Story {
    /// A month in a minute: restarts, a refresh, a total loss and the recovery
    Life,
    /// Years under load: ten upgrades, growth, an old disk, new nodes and new roots
    Years,
}

/// Sets up, builds, and replaces this process with the demo, so that signals reach the demo and it can clean up.
pub(crate) fn run(shell: &Shell, story: Option<Story>, keep: bool) -> anyhow::Result<()> {
    eprintln!("demo, step 1 of 3: installing the C compiler, the TPM library and tools for images where they are missing");
    setup::for_demo(shell)?;
    eprintln!("demo, step 2 of 3: building {}", Binaries::NAMES.join(", "));
    eprintln!(
        "The first build takes about seven minutes on two cores. Cargo names each crate; aws-lc-sys and dstack-threshold take longest."
    );
    let has_upgrades = matches!(story, Some(Story::Years));
    if has_upgrades {
        last_release::build(shell)?;
    }
    // Before the other programs, some of which have the same names.
    let parts = story.is_none().then(|| setup::for_samples(shell).and_then(|()| tee::parts_of_images(shell)));
    let kit = parts.and_then(|parts| parts.inspect_err(|cause| eprintln!("demo: the step `dstack build` is left out ({cause:#})")).ok());
    let binaries = Binaries::build(shell)?;
    eprintln!("demo, step 3 of 3: forming a cluster of three nodes on emulated TEEs");
    let verb = match story {
        None => "demo",
        Some(Story::Life) => "life",
        Some(Story::Years) => "years",
    };
    let mut story = shell.command(binaries.path("dstack-testkit"), &[verb, "--examples"]);
    story.arg(shell.root().join("examples"));
    if let Some(node) = Some(shell.target().join("last-release/dstack-kms")).filter(|node| has_upgrades && node.is_file()) {
        story.arg("--last-release").arg(shell.root().join(node));
    }
    if let Some(kit) = kit {
        story.arg("--kit").arg(kit);
    }
    if keep {
        story.arg("--keep");
    }
    let cause = story.exec();
    Err(cause).context("cannot start dstack-testkit")
}

/// The programs that the demo runs, built in the dev profile.
pub(crate) struct Binaries {
    folder: PathBuf,
}

impl Binaries {
    const NAMES: [&str; 5] = ["dstack-kms", "dstack-agent", "dstack-util", "dstack", "dstack-testkit"];

    /// Builds all of them in one run of cargo.
    pub(crate) fn build(shell: &Shell) -> anyhow::Result<Self> {
        let mut command = shell.cargo(&["build", "--locked", "--workspace"]);
        for name in Self::NAMES {
            command.args(["--bin", name]);
        }
        shell.run(command)?;
        let binaries = Self { folder: shell.target().join("debug") };
        for name in Self::NAMES {
            ensure!(binaries.path(name).is_file(), "cargo built no {name}");
        }
        Ok(binaries)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }
}
