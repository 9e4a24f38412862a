//! The task runner for developers and CI: `cargo xtask …`.
//!
//! Owns: the order of the steps and their options. Never: holds logic of the product; needs nothing but a Rust toolchain to start.
#![forbid(unsafe_code)]

mod attestation_tables;
mod bench;
mod cache;
mod chain_kit;
mod chaos;
mod check;
mod ci;
mod conformance;
mod demo;
mod deny;
mod docs;
mod doctests;
mod fuzz;
mod last_release;
mod methods;
mod metric;
mod monitoring;
mod package;
mod planted;
mod setup;
mod shell;
mod sim;
mod site;
mod step;
mod tee;
mod test;
mod tidy;
mod tools;
mod workspace;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::shell::Shell;

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Setup, check, test, chaos, sim, bench and documentation of the KMS cluster")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Install what the other commands need and say what was installed
    Setup {
        /// Also build and keep what tests of devices need, see `test --help`
        #[arg(long)]
        tee: bool,
    },
    /// The story of the README on this machine: three nodes, two apps, a killed leader, a refused change
    Demo {
        /// Another story
        #[arg(conflicts_with = "keep")]
        story: Option<demo::Story>,
        /// Leave the cluster up until interrupted
        #[arg(long)]
        keep: bool,
    },
    /// Build an emulator, a kernel and static programs for `dstack build` and `dstack run`, and print their variable (docs/clouds.md)
    Kit,
    /// Fetch anvil and compile the contracts for `dstack-testkit chain`, and print their variable (docs/governance.md)
    ChainKit,
    /// Build the node, gather the other parts of its image for `dstack deploy`, and print their variable (docs/deploy.md)
    NodeParts {
        /// Build nothing, and take the node from this folder, such as target/debug
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
    },
    /// Read-only: format, lints, tidy, dependency rules, documentation, the site
    Check,
    /// Only the rules of the tree itself: dependencies between crates, import circles, references, module docs, lengths, words, generated files
    Tidy,
    /// All tests: nextest, then documentation tests
    ///
    /// The first run on a machine builds QEMU and what belongs to an enclave, about ten minutes of processor time, and keeps it in
    /// $XDG_CACHE_HOME/dstack-kms, else ~/.cache/dstack-kms. Where that cannot be had, one test says that it is skipped; in CI it fails.
    Test {
        /// Only tests of devices against something real: configfs-tsm by FUSE, a TPM by swtpm, a Nitro enclave in QEMU
        #[arg(long, conflicts_with_all = ["packages", "filters"])]
        tee: bool,
        /// Only the test that installs the Debian packages in a clean root and starts them under systemd; needs root
        #[arg(long, conflicts_with_all = ["tee", "packages", "filters"])]
        installed: bool,
        /// Only packages of this name (repeatable); all by default
        #[arg(short, long = "package", value_name = "NAME")]
        packages: Vec<String>,
        /// Passed on to nextest, for example a test name
        #[arg(trailing_var_arg = true)]
        filters: Vec<String>,
    },
    /// dstack's SDKs and an examiner that acts as its guests, against an agent and three nodes: part of `test`
    Conformance,
    /// Real nodes in network namespaces under faults, checked against the rules; needs root or sudo (docs/chaos.md)
    Chaos {
        #[arg(
            allow_hyphen_values = true,
            help = "[--nodes N] [--seed S] [--minutes M] [--report FILE] [--faults A,B] [--rate R] [--liar]"
        )]
        options: Vec<String>,
    },
    /// Simulate a cluster under faults and attacks; see `sim --help`
    #[command(disable_help_flag = true)]
    Sim {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Debian packages, an archive and their checksums in target/package, from a release build (docs/install.md)
    Package {
        /// Build nothing, and package the programs in this folder, such as target/debug; the version gets the suffix ~local
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
    },
    /// Format the sources, and apply the lints that fix themselves
    Fix,
    /// Exactly what CI runs: check, test, chaos, sim, and each benchmark once
    Ci,
    /// Microbenchmarks; `bench load SCENARIO` for load on a cluster; `bench peers [--against COMMIT]` for comparisons and their gate
    Bench {
        /// Only build them and run each once
        #[arg(long)]
        once: bool,
        /// Part of the name of microbenchmarks, or `load` or `peers` with arguments (`load help` and `load help peers` list them)
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Fuzz the decoders, each for some seconds
    Fuzz {
        /// Seconds for each target
        #[arg(long, default_value_t = 30)]
        seconds: u64,
        /// Only this target
        target: Option<String>,
    },
    /// Write the generated documents (docs/errors.md, docs/metrics.md, monitoring/)
    Docs,
    /// Build docs/ as a site in target/site, and check its links and its table of contents
    Site {
        /// Then serve it on port 3000 of this machine, and build it again when a page changes
        #[arg(long)]
        serve: bool,
    },
}

fn main() -> ExitCode {
    match Shell::at_workspace_root().and_then(|shell| run(&shell, Arguments::parse().command)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(cause) => {
            // No backtrace: the failed step has already printed its reason.
            eprintln!("xtask: {cause:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(shell: &Shell, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Setup { tee } => setup::run(shell).and_then(|()| if tee { tee::kit(shell, true).map(drop) } else { Ok(()) }),
        Command::Demo { story, keep } => demo::run(shell, story, keep),
        Command::Kit => tee::print_kit(shell),
        Command::ChainKit => chain_kit::make(shell).map(|kit| println!("export {}={}", chain_kit::VARIABLE, kit.display())),
        Command::NodeParts { from } => {
            let parts = tee::node_parts::make(shell, &package::programs(shell, from.as_deref())?.join("dstack-kms"))?;
            println!("export {}={}", tee::node_parts::VARIABLE, parts.display());
            Ok(())
        }
        Command::Check => check::run(shell).map(drop),
        Command::Tidy => tidy::run(shell).map(drop),
        Command::Test { tee: true, .. } => test::devices(shell).map(drop),
        Command::Test { installed: true, .. } => test::installed(shell).map(drop),
        Command::Test { packages, filters, .. } => test::run(shell, &packages, &filters).map(drop),
        Command::Conformance => conformance::alone(shell).map(drop),
        Command::Chaos { options } => chaos::run(shell, &options).map(drop),
        Command::Sim { arguments } => match arguments.split_first() {
            Some((first, numbers)) if first == "--planted" => planted::run(shell, numbers),
            _ => sim::run(shell, &arguments).map(drop),
        },
        Command::Package { from } => package::run(shell, from.as_deref()).map(drop),
        Command::Fix => check::fix(shell),
        Command::Ci => ci::run(shell),
        Command::Bench { once: true, .. } => bench::once(shell).map(drop),
        Command::Bench { once: false, arguments } => bench::run(shell, &arguments),
        Command::Fuzz { seconds, target } => fuzz::run(shell, seconds, target.as_deref()),
        Command::Docs => docs::write(shell),
        Command::Site { serve } => {
            eprintln!("site: {}", site::build(shell)?);
            if serve { site::serve(shell) } else { Ok(()) }
        }
    }
}
