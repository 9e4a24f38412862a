//! `dstack-kms`: one node of the KMS cluster.
//!
//! Owns: arguments, the order of start and stop. Never: a rule. Source: architecture.md §5, style.md §8.
#![forbid(unsafe_code)]

mod activity;
mod adapters;
mod api;
mod audit;
mod config;
mod dstack;
mod features;
mod hardware_check;
#[cfg(feature = "insecure-test-export")]
mod insecure;
mod limits;
mod metrics;
mod services;
mod start;
mod tasks;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use dstack_runtime::hardening::{Hardening, harden};
use dstack_runtime::telemetry::{Metrics, eprint_line, flush_log, init_service_logging};

use crate::config::Config;

/// Overwrites what is freed: the engines behind threshold signatures free secrets as they are (ADR 0017).
#[global_allocator]
static ALLOCATOR: dstack_secret::Wiping = dstack_secret::Wiping::system();

/// One node of a threshold KMS cluster.
///
/// It holds a share of the root, never the root; it answers a key request only after the request is recorded by a majority, and only
/// after it has checked evidence and policy itself.
#[derive(Debug, Parser)]
#[command(
    name = "dstack-kms",
    version,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "Example:\n  dstack-kms --config node-1.toml --check-config\n  dstack-kms --config node-1.toml\n\nEvery key of the file can be set by environment: DSTACK_KMS__NODE__LISTEN=127.0.0.1:7001\nDSTACK_KMS_ADMIN_TOKEN or ADMIN_API_TOKEN sets dstack.admin.auth_token where nothing else does.\n\nSIGTERM waits up to 60 s for the repair of another node; a second signal ends the node at once, with status 130.\n\nExit status: 0 ended in order, 1 a human must look, 74 the store failed (start again), 75 the disk is full (free space, start again)"
)]
struct Arguments {
    /// TOML file with sections [cluster] and [node].
    #[arg(long, required = true)]
    config: Option<PathBuf>,
    /// Check the configuration and every file that it names, print it with all defaults, and end.
    #[arg(long)]
    check_config: bool,
    /// Join with a new key although this seat belongs to the key of another data folder. A resharing then replaces its share. A node that
    /// finds its folder empty asks for this once; mount the true folder instead if there is one.
    #[arg(long)]
    accept_share_loss: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Test this machine's TEE and its vendor's services as a node would use them, and print a report without secrets.
    #[command(after_help = "Example: sudo dstack-kms check-hardware gcp > report.txt")]
    CheckHardware(hardware_check::Arguments),
}

fn main() -> ExitCode {
    dstack_secret::return_freed_memory();
    let arguments = Arguments::parse();
    let result = match (&arguments.command, &arguments.config) {
        (Some(Command::CheckHardware(check)), _) => hardware_check::run(check),
        (None, config) => config.as_deref().context("--config is missing").and_then(|config| run(config, &arguments)),
    };
    let status = match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(reason = format!("{error:#}"), "node ends");
            // Logging may not be set up yet.
            eprint_line(&format!("dstack-kms: {error:#}"));
            ExitCode::from(start::exit_status::status(&error))
        }
    };
    flush_log();
    status
}

fn run(config: &Path, arguments: &Arguments) -> anyhow::Result<()> {
    let loaded = Config::load(config)?;
    if arguments.check_config {
        start::check::check(&loaded.config)?;
        print!("{}", loaded.effective);
        return Ok(());
    }
    let config = Config { accept_share_loss: arguments.accept_share_loss, ..loaded.config };
    let socket = start::systemd::NativeSocket::take(config.listen).context("node.listen")?;
    #[cfg(feature = "traces")]
    let (layer, _exporter) = {
        let seat = config.forming.is_empty().then(|| config.seat.0.to_string());
        let traces = config.traces.as_ref().map(|traces| dstack_traces::Traces::start(traces, "dstack-kms", seat)).transpose()?;
        (traces.as_ref().map(dstack_traces::Traces::layer), traces)
    };
    #[cfg(not(feature = "traces"))]
    let layer = None;
    init_service_logging(config.log_format, &config.log_level, layer).context("logging")?;
    let software = config.device.starts_with("software:");
    harden(Hardening { lock_memory: false, inspectable: software });
    let catalogue = metrics::catalogue().context("metrics")?;
    let metrics = Metrics::install(&catalogue).context("metrics")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(runtime_threads()).enable_all().build().context("runtime")?;
    let handle = runtime.handle().clone();
    // Actors need an actix system around them; everything else runs on the multi-thread runtime.
    let system = actix::System::with_tokio_rt(move || runtime);
    system.block_on(start::lifecycle::run(config, socket, metrics, handle))
}

/// One for every two cores (ADR 0031): more only wake each other to look for work. What computes for long has pools of its own.
fn runtime_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1))
}
