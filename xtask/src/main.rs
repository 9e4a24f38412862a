//! The task runner for developers and CI: `cargo xtask …`.
//!
//! Owns: the order of the steps and their options. Never: holds logic of the product; needs nothing but a Rust toolchain to start.
#![forbid(unsafe_code)]

mod attestation_tables;
mod bench;
mod build;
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
mod explore;
mod fuzz;
mod last_release;
mod methods;
mod metric;
mod monitoring;
mod node_crates;
mod package;
mod planted;
mod setup;
mod shell;
mod sim;
mod site;
mod slowest;
mod step;
mod tee;
mod test;
mod tidy;
mod tools;
mod variants;
mod workspace;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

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
    Setup,
    /// The story of the README on this machine: three nodes, two apps, a killed leader, an API key, a refused change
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
        /// Build a node that can ask contracts on a chain
        #[arg(long, conflicts_with = "from")]
        chain: bool,
        /// The image's kernel (docs/boot.md)
        #[arg(long, default_value = "debian")]
        kernel: tee::node_parts::Kernel,
    },
    /// Read-only: format, lints, tidy, dependency rules, documentation, the site
    Check,
    /// Only the rules of the tree itself: dependencies between crates, import circles, references, module docs, lengths, words, generated files
    Tidy,
    /// The tests that need only our programs and a few packages; --system adds those that boot or install something
    ///
    /// The default tier has the unit and property tests, clusters of processes, the simulator's scenarios and the Python SDK.
    ///
    /// The system tier adds QEMU, the packages in a clean Debian root, a browser, a chain, the last release, a lying node, and the SDKs
    /// for JavaScript and Rust. Its first run builds QEMU and keeps it in $XDG_CACHE_HOME/dstack-kms, else ~/.cache/dstack-kms. Where
    /// something cannot be had, its test says that it is skipped; in CI it fails.
    Test {
        /// Also run the system tier
        #[arg(long)]
        system: bool,
        /// Only packages of this name (repeatable); all by default
        #[arg(short, long = "package", value_name = "NAME")]
        packages: Vec<String>,
        /// Passed on to nextest, for example a test name
        #[arg(trailing_var_arg = true)]
        filters: Vec<String>,
    },
    /// dstack's SDKs and an examiner that acts as its guests, against an agent and three nodes: part of `test --system`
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
    /// Search for bugs with new seeds: the simulator, then the property, crash and mutation tests. A seed that fails joins the fixed ones
    Explore {
        /// Minutes for the simulator
        #[arg(long, default_value_t = 10)]
        minutes: u32,
    },
    /// Debian packages, an archive and their checksums in target/package, from a release build (docs/install.md)
    Package {
        /// Build nothing, and package the programs in this folder, such as target/debug; the version gets the suffix ~local
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
    },
    /// Format the sources, and apply the lints that fix themselves
    Fix,
    /// Exactly what CI runs: check, both tiers of tests, the fixed seeds of sim and chaos, and each benchmark once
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
    /// Write the generated documents (docs/errors.md, docs/metrics.md, monitoring/, cluster/node/crates.txt)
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
        Command::Setup => setup::run(shell),
        Command::Demo { story, keep } => demo::run(shell, story, keep),
        Command::Kit => tee::print_kit(shell),
        Command::ChainKit => chain_kit::make(shell).map(|kit| println!("export {}={}", chain_kit::VARIABLE, kit.display())),
        Command::NodeParts { from, chain, kernel } => {
            let variant = if chain { variants::IMAGE_WITH_CHAIN } else { variants::IMAGE };
            let parts = tee::node_parts::make(shell, &package::image_node(shell, from.as_deref(), variant)?, kernel)?;
            println!("export {}={}", tee::node_parts::VARIABLE, parts.display());
            Ok(())
        }
        Command::Check => check::run(shell).map(drop),
        Command::Tidy => tidy::run(shell).map(drop),
        Command::Test { system, packages, filters } if packages.is_empty() && filters.is_empty() => {
            let begun = Instant::now();
            ci::summarize("test", &test::all(shell, system)?, begun);
            Ok(())
        }
        Command::Test { system, packages, filters } => test::selected(shell, system, &packages, &filters),
        Command::Conformance => conformance::alone(shell),
        Command::Chaos { options } => chaos::run(shell, &options).map(drop),
        Command::Sim { arguments } => match arguments.split_first() {
            Some((first, numbers)) if first == "--planted" => planted::run(shell, numbers),
            _ => sim::run(shell, &arguments).map(drop),
        },
        Command::Explore { minutes } => {
            let begun = Instant::now();
            ci::summarize("explore", &explore::run(shell, minutes)?, begun);
            Ok(())
        }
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
