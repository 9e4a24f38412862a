//! `dstack-load`: load on a cluster of node processes, in one of several scenarios.
//!
//! Every scenario but `remote` and `state` starts a cluster of its own, on software TEEs, from the programs beside this one or in `DSTACK_BIN_DIR`. It
//! prints Markdown tables. Each module has the estimates that were written before its first run; `docs/performance.md` has the results.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failure ends the benchmark")]

mod agent;
mod apps;
mod files;
mod guests;
mod outages;
mod peers;
mod regions;
mod relay;
mod remote;
mod requests;
mod resharing;
mod scene;
mod state;

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use crate::guests::Connecting;
use crate::requests::{Protocol, Shape};
use crate::scene::Scene;

/// Load on a KMS cluster. Every scenario but `remote` and `state` starts nodes of its own on this machine.
#[derive(Debug, Parser)]
#[command(name = "dstack-load", version, after_help = "Example: cargo xtask bench load requests --rate 500 --connections 64")]
enum Scenario {
    /// Rate, latency and processor time of key requests
    Requests {
        #[arg(long, value_enum, default_value_t = Protocol::Dstack)]
        protocol: Protocol,
        #[command(flatten)]
        shape: Shape,
    },
    /// GetAppKey at a cluster of yours, from one of its guests. Each request is recorded in its audit log
    Remote {
        #[command(flatten)]
        target: remote::Target,
        #[command(flatten)]
        shape: Shape,
    },
    /// Time until many booting guests, each with evidence of its own, have their keys
    Storm {
        #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=50_000))]
        guests: u64,
        /// Emulated machines, each with an instance of the app and a disk key of its own. Each takes a few open files
        #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u16).range(1..))]
        machines: u16,
    },
    /// Memory of the nodes under a steady rate, and after it
    Soak {
        /// Requests a second
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
        rate: u32,
        /// Minutes of load
        #[arg(long, default_value_t = 17)]
        minutes: u32,
        /// Minutes without load that follow
        #[arg(long, default_value_t = 6)]
        quiet: u32,
    },
    /// Time from the leader's death or silence to the next answer, and from the start of all nodes to the first key
    Outages {
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
        rounds: u32,
        /// Releases a second while leaders die
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(5..))]
        rate: u32,
    },
    /// This build beside another commit and etcd; `cargo xtask bench peers` builds and fetches those
    Peers(peers::Peers),
    /// Latency, memory, a checkpoint and a start with many apps, and their move to new roots
    Apps {
        #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
        apps: u32,
        /// Releases a second meanwhile
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(5..))]
        rate: u32,
        /// End before the new roots
        #[arg(long)]
        no_move: bool,
    },
    /// A checkpoint, a start and a beacon of the state machine alone, with very many apps. A million take 5 GB of memory
    State {
        #[arg(long, value_delimiter = ',', default_value = "100,10000,100000,1000000", value_parser = clap::value_parser!(u32).range(1..))]
        apps: Vec<u32>,
    },
    /// Repair and refresh of shares under load
    Resharing {
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
        rounds: u32,
        /// Releases a second meanwhile
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(5..))]
        rate: u32,
    },
    /// Five nodes in three regions; needs root
    Regions {
        /// Releases a second
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(5..))]
        rate: u32,
    },
    /// Calls of the guest agent on its socket
    Agent,
    /// Opening of sealed files, beside `age -d` with `sha256sum`, and beside a derived key; needs age
    Files {
        /// Size of the large file
        #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=65_536))]
        mib: u64,
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
        rounds: u32,
    },
    /// A few requests of each kind, to check that this program works
    Check,
}

fn main() -> ExitCode {
    // A storm has thousands of connections open.
    dstack_runtime::hardening::raise_descriptor_limit();
    match Scenario::parse() {
        Scenario::Requests { protocol, shape } => _ = requests::run(&mut Scene::start(), protocol, &shape),
        Scenario::Remote { target, shape } => return status(remote::run(&target, &shape)),
        Scenario::Peers(peers) => return status(peers::run(&peers)),
        Scenario::Storm { guests, machines } => _ = requests::storm(&mut Scene::with(machines.into()), guests),
        Scenario::Soak { rate, minutes, quiet } => _ = requests::soak(&mut Scene::start(), rate, Duration::from_secs(60), minutes, quiet),
        Scenario::Outages { rounds, rate } => {
            let mut scene = Scene::start();
            outages::run(&mut scene, rounds, rate);
            outages::run_silent(&mut scene, rounds, rate);
        }
        Scenario::Apps { apps, rate, no_move } => apps::run(apps, rate, !no_move),
        Scenario::State { apps } => state::run(&apps),
        Scenario::Resharing { rounds, rate } => resharing::run(rate, rounds),
        Scenario::Regions { rate } => regions::run(rate),
        Scenario::Agent => _ = agent::run(&Scene::start(), &[1, 8, 64], Duration::from_secs(3)),
        Scenario::Files { mib, rounds } => files::run(&Scene::start(), mib, rounds),
        Scenario::Check => check(),
    }
    ExitCode::SUCCESS
}

fn status(outcome: anyhow::Result<()>) -> ExitCode {
    outcome.inspect_err(|error| eprintln!("dstack-load: {error:#}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn check() {
    let (mut scene, time) = (Scene::start(), Duration::from_millis(300));
    let shape = Shape { connect: vec![Connecting::Kept, Connecting::NewEvidence], connections: vec![2], rate: None, time };
    for protocol in [Protocol::Dstack, Protocol::Native] {
        assert_eq!(requests::run(&mut scene, protocol, &shape), 0, "requests have failed");
    }
    check_remote(&scene);
    assert_eq!(requests::storm(&mut scene, 8), 0, "requests of the storm have failed");
    assert_eq!(requests::soak(&mut scene, 5, Duration::from_secs(2), 1, 0), 0, "requests of the soak have failed");
    assert_eq!(agent::run(&scene, &[2], time), 0, "calls of the agent have failed");
    files::run(&scene, 1, 1);
    outages::run(&mut scene, 1, 15);
    peers::check();
    state::run(&[100]);
}

/// Runs `remote` from a command line, as a user would.
fn check_remote(Scene { cluster, guests, .. }: &Scene) {
    let root = cluster.dir().join("root-ca.pem");
    std::fs::write(&root, &guests.root).unwrap();
    let urls = cluster.dstack_urls().join(",");
    let line = ["dstack-load", "remote", "--url", &urls, "--root-ca", root.to_str().unwrap(), "--device", "tdx"];
    let options = ["--connect", "new-handshake", "--connections", "3", "--rate", "5", "--seconds", "1"];
    let Scenario::Remote { target, shape } = Scenario::parse_from([line, options].concat()) else { unreachable!() };
    remote::run_on(guests.machines[0].clone(), &target, &shape).unwrap();
}
