//! Load on a cluster that somebody else has started, from inside one of its guests.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use dstack_tee::SharedDevice;

use crate::guests::{Guests, Listener};
use crate::requests::{COLUMNS, Shape, cells};

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// Listeners for dstack's protocol, as `https://HOST:PORT`
    #[arg(long, required = true, value_delimiter = ',', value_parser = |url: &str| Listener::parse(url).map_err(|error| format!("{error:#}")))]
    url: Vec<Listener>,
    /// PEM file with the cluster's root CA
    #[arg(long)]
    root_ca: PathBuf,
    /// This guest's TEE device, as for dstack-util. The policy of its app must allow legacy mode and the rate
    #[arg(long)]
    device: String,
}

pub(crate) fn run(target: &Target, shape: &Shape) -> anyhow::Result<()> {
    run_on(dstack_tee::open(&target.device).context("--device")?, target, shape)
}

/// The same with a device that is open already. An emulated machine knows its app only on the connection that booted it.
pub(crate) fn run_on(device: SharedDevice, target: &Target, shape: &Shape) -> anyhow::Result<()> {
    let root = std::fs::read_to_string(&target.root_ca).with_context(|| format!("--root-ca {}", target.root_ca.display()))?;
    let guests = Guests::new(vec![device], target.url.clone(), root);
    let runtime = tokio::runtime::Runtime::new()?;
    println!("\n| series | {} |\n| --- |{}", COLUMNS.join(" | "), " ---: |".repeat(COLUMNS.len()));
    for (name, connecting, clients, plan) in shape.series() {
        let series = runtime.block_on(runtime.block_on(guests.prepare(connecting, clients, plan))?);
        println!("| {name} | {} |", cells(&series));
        ensure!(series.served() > 0, "no request was served");
    }
    Ok(())
}
