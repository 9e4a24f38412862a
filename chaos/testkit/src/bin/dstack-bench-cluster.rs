//! A cluster for a load generator of another build: three nodes, one app without a limit on its rate, and machines for its guests.
//!
//! It prints one line of JSON with their addresses, and ends them when its standard input closes. `cargo xtask bench peers` copies this
//! file into older commits, so it may use only what the testkit of commit f4f5f67 had.
#![forbid(unsafe_code)]

use std::io::Read as _;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use dstack_processes::process::run;
use dstack_processes::{Cluster, ClusterSpec, MachineKind, value};

const MACHINES: usize = 64;

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args_os().skip(1);
    let compose = PathBuf::from(arguments.next().context("usage: dstack-bench-cluster DOCKER_COMPOSE [OPTION OF THE POLICY]...")?);
    let machines: Vec<String> = (0..MACHINES).map(|number| format!("guest-{number}")).collect();
    let guests = machines.iter().map(|name| (name.clone(), MachineKind::Tdx)).collect();
    let mut cluster = Cluster::start(&ClusterSpec { guests, dstack: true, ..ClusterSpec::default() })?;
    let app = cluster.measure("guests", &compose, MachineKind::Tdx)?;

    let mut propose = cluster.policy("propose")?;
    propose.args(["--app-id", &app.app_id, "--name", &app.name, "--platform", "tdx", "--compose-hash", &app.compose_hash]);
    propose.args(["--allow-legacy", "--class", "disk,env,k256,custom,p256", "--path", "prefix:"]);
    propose.args(["--rate", "100000", "--burst", "1000000"]);
    // Older commits do not know the options that describe emulated guests.
    if run(cluster.dstack()?.args(["policy", "propose", "--help"]))?.contains("--boot-only") {
        propose.args(arguments);
    } else {
        propose.arg("--any-os-image");
    }
    let state = value(&run(&mut propose)?, "state")?;
    ensure!(state == "applied", "the app's policy is {state}");

    let devices: Vec<String> = machines.iter().map(|name| cluster.device.text(name)).collect();
    println!("{}", serde_json::json!({ "urls": cluster.dstack_urls(), "devices": devices, "compose": app.compose }));
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(cluster.check_running()?)
}
