//! Faults of a node's disk, which is an ext4 file system on a loop device.

use std::time::Instant;

use anyhow::ensure;
use dstack_processes::{ENDING, http};

use super::injection::{Injection, Target};
use crate::host::{run, spawn};
use crate::testbed::{DiskErrors, TICK, Testbed, file};

/// Kills the victim or all nodes, and discards what they have not flushed.
pub(super) fn power_cut(testbed: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    let seats = target.choose([vec![target.seat], testbed.seats()]);
    testbed.kill(&seats)?;
    let mut lost = 0;
    for seat in &seats {
        let (canary, text) = (testbed.cluster.node(*seat).data_dir().join(format!("canary-{}", target.id)), "never flushed");
        std::fs::write(&canary, text)?;
        testbed.machine(*seat).disk.cut_power()?;
        lost += u64::from(std::fs::read_to_string(&canary).unwrap_or_default() != text);
    }
    Ok(Injection::new(&seats, "SIGKILL, and a shutdown of the file system", move |_| Ok((lost, "disks that lost unflushed data"))))
}

pub(super) fn fill(testbed: &mut Testbed, &Target { seat, .. }: &Target) -> anyhow::Result<Injection> {
    let machine = testbed.machine(seat);
    machine.disk_errors = DiskErrors::Ongoing;
    machine.disk.fill()?;
    Ok(Injection::new(&[seat], "no space left", move |testbed| {
        testbed.machine(seat).disk.free()?;
        Ok((settle(testbed, seat)?.into(), "processes ended"))
    }))
}

/// Makes one flush of each thread fail, or all. A single failure is the harder case, because a retry would appear to succeed.
pub(super) fn fail_fsync(testbed: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    let (seat, pid) = (target.seat, testbed.pid(target.seat)?);
    let how = target.choose(["error=EIO:when=1", "error=EIO:when=3", "error=EIO:when=1+", "error=ENOSPC:when=2"]);
    testbed.machine(seat).disk_errors = DiskErrors::Ongoing;
    let mut strace = spawn("strace", &format!("strace -f -p {pid} -e trace=fsync,fdatasync -e inject=fsync,fdatasync:{how}"))?;
    Ok(Injection::new(&[seat], how, move |testbed| {
        strace.terminate(ENDING)?;
        let trace = strace.log_text();
        ensure!(trace.contains("attached"), "this machine does not let strace attach: {trace}");
        settle(testbed, seat)?;
        Ok((trace.matches("(INJECTED)").count() as u64, "flushes failed"))
    }))
}

/// Waits after a disk fault until the node, which may be shutting down, has exited or proves healthy. Returns whether it has exited.
fn settle(testbed: &mut Testbed, seat: u16) -> anyhow::Result<bool> {
    let (began, mut healthy) = (Instant::now(), 0);
    while testbed.pid(seat).is_ok() && healthy < HEALTH_CHECKS {
        ensure!(began.elapsed() < ENDING, "node {seat} neither works nor exits");
        let answer = http::get(testbed.cluster.node(seat).admin, "/healthz");
        healthy = if matches!(answer, Ok((200, _))) { healthy + 1 } else { 0 };
        testbed.wait(TICK)?;
    }
    testbed.machine(seat).disk_errors = DiskErrors::Over;
    Ok(testbed.pid(seat).is_err())
}

/// Backs the victim's disk up, and later restores the backup.
///
/// The backup is restored once all other nodes have everything that the victim may have acknowledged, and the fault lasts until the victim
/// has caught up. The simulator restores disks at any moment.
pub(super) fn restore(testbed: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    let (seat, others) = (target.seat, target.others.clone());
    let [data, backup] = [testbed.cluster.node(seat).data_dir(), file(seat, "backup")].map(|path| path.display().to_string());
    testbed.kill(&[seat])?;
    run(&format!("cp --archive {data} {backup}"))?;
    testbed.start(&[seat])?;
    Ok(Injection::new(&[seat], "the disk will be reset to this moment", move |testbed| {
        testbed.until(seat, "serve", |status| status.not_ready.is_none())?;
        testbed.kill(&[seat])?;
        let mut last = None;
        for other in &others {
            let status = testbed.until(*other, "serve", |status| status.not_ready.is_none() && status.raft.leader != Some(seat))?;
            last = last.max(status.raft.last_index);
        }
        // An entry beyond the end of every log was committed without the victim.
        let catch_up = |testbed: &mut Testbed, seat| testbed.until(seat, "catch up", |status| status.raft.applied_index > last).map(drop);
        others.iter().try_for_each(|other| catch_up(testbed, *other))?;
        let lost = audit_bytes(&data)?.saturating_sub(audit_bytes(&backup)?);
        run(&format!("find {data} -mindepth 1 -delete"))?;
        run(&format!("cp --archive {backup}/. {data}"))?;
        run(&format!("sync --file-system {data}"))?;
        std::fs::remove_dir_all(&backup)?;
        testbed.machine(seat).is_restored = true;
        testbed.start(&[seat])?;
        catch_up(testbed, seat)?;
        Ok((lost, "bytes of the audit log lost"))
    }))
}

fn audit_bytes(dir: &str) -> anyhow::Result<u64> {
    Ok(run(&format!("find {dir}/audit -type f -printf %s\\n"))?.lines().map(str::parse::<u64>).sum::<Result<_, _>>()?)
}

/// The number of successful health checks in a row after which a node has survived a disk error.
const HEALTH_CHECKS: usize = 10;
