//! `cargo xtask demo`.
//!
//! It builds the programs and then becomes the one that tells the story, so that xtask links no crate of the product.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::Context as _;

use crate::shell::Shell;
use crate::{build, last_release, setup, tee};

/// The packages of the main story. Without their default features they need no EVM, no OpenTelemetry, no sled and no TPM library.
const PACKAGES: [&str; 5] = ["dstack-node", "dstack-guest", "dstack-util", "dstack-cli", "dstack-dev"];
const FEATURES: &str = "dstack-node/software-tee";

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Story {
    /// One compose file becomes an enclave image for AWS and the disks of a VM for Google Cloud
    Clouds,
    /// A month in a minute: restarts, a refresh, a total loss and the recovery
    Life,
    /// Years under load: ten upgrades, growth, an old disk, new nodes and new roots
    Years,
}

/// Sets up, builds, and replaces this process with the story, so that signals reach it and it can clean up.
pub(crate) fn run(shell: &Shell, story: Option<Story>, keep: bool) -> anyhow::Result<()> {
    let mut command = match story {
        None => main_story(shell, keep)?,
        Some(story) => longer_story(shell, story)?,
    };
    eprintln!("\ndemo, step 3 of 3: forming a cluster of three nodes on emulated TEEs");
    let cause = command.exec();
    Err(cause).with_context(|| format!("cannot start {}", command.get_program().display()))
}

fn main_story(shell: &Shell, keep: bool) -> anyhow::Result<Command> {
    eprintln!("demo, step 1 of 3: it needs a C compiler, and installs nothing else");
    setup::for_demo(shell)?;

    eprintln!("demo, step 2 of 3: building the node, the agent, the guest's utility, the CLI and the emulator");
    announce(4);
    let mut build = shell.cargo(&["build", "--locked", "--profile", "demo", "--bins", "--no-default-features", "--features", FEATURES]);
    build.args(PACKAGES.iter().flat_map(|package| ["--package", package]));
    shell.run(build)?;

    let mut story = shell.command(shell.target().join("demo/dstack-emulator"), &["demo", "--examples", "examples"]);
    story.args(keep.then_some("--keep"));
    Ok(story)
}

/// These stories use the programs of the tests, which have every feature.
fn longer_story(shell: &Shell, story: Story) -> anyhow::Result<Command> {
    eprintln!("demo, step 1 of 3: installing what is missing");
    match story {
        Story::Clouds => setup::for_samples(shell)?,
        Story::Life | Story::Years => setup::for_build(shell)?,
    }

    eprintln!("demo, step 2 of 3: building the programs with all their features; `cargo xtask test` shares that build");
    let mut command = shell.command(shell.target().join("debug/dstack-testkit"), &[]);
    match story {
        Story::Clouds => {
            announce(11);
            command.args(["clouds", "--kit"]).arg(tee::parts_of_images(shell)?);
        }
        Story::Life => {
            announce(9);
            command.args(["life", "--examples", "examples"]);
        }
        Story::Years => {
            announce(12);
            command.args(["years", "--examples", "examples"]);
            if let Some(folder) = last_release::build(shell)? {
                command.arg("--last-release").arg(folder.join("dstack-kms"));
            }
        }
    }
    build::programs(shell)?;
    Ok(command)
}

/// Says how long a build from nothing takes. That of the main story is measured, and the others are sums of parts (ADR 0061).
fn announce(minutes: u32) {
    eprintln!("The first build takes about {minutes} minutes on two recent cores, and up to twice as long on older ones.");
}
