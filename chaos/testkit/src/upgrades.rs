//! The rolling upgrades of the years demo, as `docs/operations.md` has them.
//!
//! Only the first upgrade changes code, from the last release to this build. Each later build is this one with bytes appended, which gives
//! it another measurement.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Context as _;
use dstack_processes::{Cluster, ClusterError, ENDING, FORMING, MachineKind, measure_executable, process, until};
use dstack_protocol::upgrade::Format;

use crate::life::{note, typed};
use dstack_dev::demo::short;

/// The builds that the nodes go through.
pub(crate) struct Upgrades {
    /// `dstack-kms` of the last release, on which the cluster forms.
    pub(crate) last_release: Option<PathBuf>,
    pub(crate) count: u8,
}

impl Upgrades {
    /// Updates the nodes of `seats` one at a time, `count` times.
    pub(crate) fn run(&self, cluster: &mut Cluster, seats: &[u16]) -> anyhow::Result<()> {
        let first = *seats.first().context("no node")?;
        let mut old = measure(cluster, first)?;
        for number in 1..=self.count {
            let (begun, program) = (Instant::now(), build(cluster, number)?);
            let new = measure_executable(&cluster.binaries, MachineKind::Tdx, &program)?;
            cluster.apply(cluster.policy("allow-node")?.args(["--platform", "tdx", "--measurement", &new]))?;
            seats.iter().try_for_each(|seat| install(cluster, *seat, &program))?;
            may_stop(cluster, first)?;
            typed(
                "policy allow-node",
                format!("build {number}, {}, runs on all nodes after {:.1} s", short(&new), begun.elapsed().as_secs_f64()),
            );
            match (number, &self.last_release) {
                (1, Some(last_release)) => try_downgrade(cluster, first, last_release)?,
                (1, None) => note("no downgrade is tried, because the last release was not built"),
                _ => fs::remove_file(file(cluster, number - 1))?,
            }
            cluster.apply(cluster.policy("revoke")?.args(["--measurement", &std::mem::replace(&mut old, new)]))?;
        }
        typed("policy revoke", "each build was revoked once no node ran it");
        Ok(())
    }
}

fn measure(cluster: &mut Cluster, seat: u16) -> Result<String, ClusterError> {
    let program = cluster.node(seat).program.clone();
    measure_executable(&cluster.binaries, MachineKind::Tdx, &program)
}

fn file(cluster: &Cluster, number: u8) -> PathBuf {
    cluster.dir().join(format!("dstack-kms-{number}"))
}

fn build(cluster: &Cluster, number: u8) -> anyhow::Result<PathBuf> {
    let program = file(cluster, number);
    fs::copy(cluster.binaries.path("dstack-kms")?, &program)?;
    fs::OpenOptions::new().append(true).open(&program)?.write_all(&[number])?;
    Ok(program)
}

fn may_stop(cluster: &Cluster, seat: u16) -> Result<(), ClusterError> {
    process::run(cluster.with_genesis(["cluster", "may-stop"])?.args([&seat.to_string(), "--wait", "5m"])).map(drop)
}

fn install(cluster: &mut Cluster, seat: u16, program: &Path) -> anyhow::Result<()> {
    may_stop(cluster, seat)?;
    restart(cluster, seat, program)
}

/// Another build cannot unseal the node's folder, so it starts on an empty one.
fn restart(cluster: &mut Cluster, seat: u16, program: &Path) -> anyhow::Result<()> {
    let node = cluster.node(seat);
    node.terminate(ENDING)?;
    fs::remove_dir_all(node.data_dir())?;
    program.clone_into(&mut node.program);
    node.arguments = vec!["--accept-share-loss".to_owned()];
    node.start()?;
    node.arguments.clear();
    Ok(())
}

fn try_downgrade(cluster: &mut Cluster, seat: u16, last_release: &Path) -> anyhow::Result<()> {
    let unexpected = |got: String| ClusterError::Unexpected { from: format!("node {seat}"), got };
    until("the new format", FORMING, || match cluster.node(seat).status()?.pointer("/state/format") {
        Some(format) if *format == Format::NEWEST.0 => Ok(()),
        format => Err(unexpected(format!("format {format:?}"))),
    })?;
    note(format!("the cluster has switched to format {} by itself", Format::NEWEST.0));
    let program = cluster.node(seat).program.clone();
    install(cluster, seat, last_release)?;
    let is_refused =
        || cluster.node(seat).log_text().contains("BUILD_TOO_OLD").then_some(()).ok_or_else(|| unexpected("no refusal".to_owned()));
    until("the last release to be refused", FORMING, is_refused)?;
    note(format!("node {seat} goes back to the last release, and gets no seat: BUILD_TOO_OLD; it returns to the new build"));
    cluster.node(seat).kill();
    restart(cluster, seat, &program)?;
    Ok(may_stop(cluster, seat % 3 + 1)?)
}
