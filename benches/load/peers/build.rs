//! A cluster of any commit, started by that commit's `dstack-bench-cluster` and called by our guests.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use dstack_benches::series::Plan;
use dstack_processes::{MachineKind, emulated_guests};
use tokio::runtime::Runtime;

use crate::guests::{Connecting, Guests};
use crate::scene::{boot, compose};

pub(super) struct Build {
    guests: Guests,
    _cluster: Running,
}

/// Ends the cluster when it is dropped.
struct Running(Child);

#[derive(serde::Deserialize)]
struct Addresses {
    urls: Vec<String>,
    devices: Vec<String>,
    compose: PathBuf,
}

impl Build {
    pub(super) fn start(programs: &Path, runtime: &Runtime) -> anyhow::Result<Self> {
        let program = programs.join("dstack-bench-cluster");
        let mut command = Command::new(&program);
        command.arg(compose()).args(emulated_guests(MachineKind::Tdx));
        command.env("DSTACK_BIN_DIR", programs).stdin(Stdio::piped()).stdout(Stdio::piped());
        let (mut cluster, mut line) = (Running(command.spawn().with_context(|| program.display().to_string())?), String::new());
        BufReader::new(cluster.0.stdout.as_mut().unwrap()).read_line(&mut line)?;
        let Addresses { urls, devices, compose } =
            serde_json::from_str(&line).with_context(|| format!("{} formed no cluster", program.display()))?;
        let machines = devices.iter().enumerate().map(|(number, device)| boot(device, &compose, number)).collect();
        Ok(Self { guests: runtime.block_on(Guests::of_new_cluster(&urls, machines, false)), _cluster: cluster })
    }

    /// Requests a second. A series with a failure has no rate.
    pub(super) fn rate(&self, runtime: &Runtime, connecting: Connecting, connections: usize, plan: Plan) -> anyhow::Result<f64> {
        let series = runtime.block_on(runtime.block_on(self.guests.prepare(connecting, connections, plan))?);
        ensure!(series.failed() == 0, "requests have failed: {:?}", series.failures);
        Ok(series.rate())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The wait closes its standard input first.
        let _ended_or_gone = self.0.wait();
    }
}
