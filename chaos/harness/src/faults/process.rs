//! Faults of a process: signals, its wall clock, and its share of the processor.

use anyhow::Context as _;
use dstack_protocol::Seat;
use dstack_rules::Event;

use super::injection::{Injection, Target};
use crate::host::{run, spawn};
use crate::testbed::{Testbed, set_clock};

pub(super) fn kill(testbed: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    sigkill(testbed, &[target.seat])
}

pub(super) fn kill_all(testbed: &mut Testbed, _: &Target) -> anyhow::Result<Injection> {
    sigkill(testbed, &testbed.seats())
}

fn sigkill(testbed: &mut Testbed, seats: &[u16]) -> anyhow::Result<Injection> {
    let killed = testbed.kill(seats)? as u64;
    Ok(Injection::new(seats, "SIGKILL", move |_| Ok((killed, "processes killed"))))
}

pub(super) fn sigterm(testbed: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    let has_exited = testbed.terminate(target.seat)?.is_some();
    Ok(Injection::new(&[target.seat], "SIGTERM", move |_| Ok((has_exited.into(), "processes ended"))))
}

pub(super) fn pause(testbed: &mut Testbed, &Target { seat, .. }: &Target) -> anyhow::Result<Injection> {
    testbed.cluster.node(seat).pause()?;
    Ok(Injection::new(&[seat], "SIGSTOP", move |testbed| {
        let node = testbed.cluster.node(seat);
        let sockets = run(&format!("ss --net node{seat} --tcp --numeric --no-header sport != :{}", node.admin.port()))?;
        node.resume()?;
        Ok((sockets.lines().filter_map(second_number).sum(), "bytes left unread"))
    }))
}

pub(super) fn clock_jump(testbed: &mut Testbed, target: &Target) -> anyhow::Result<Injection> {
    // Within the tolerated skew, beyond it, and beyond the lifetime of a node's certificate.
    let (seat, offset_s) = (target.seat, target.choose([60, -60, 300, -300, 7200, -7200]));
    let offset_ms = offset_s * 1000;
    testbed.recorder.record(Event::Clock { node: Seat(seat), offset_ms });
    set_clock(seat, offset_s)?;
    Ok(Injection::new(&[seat], &format!("{offset_s:+} s"), move |testbed| {
        let measured_s = testbed.until(seat, "answer", |_| true)?.clock_offset_s();
        set_clock(seat, 0)?;
        testbed.until(seat, "show the true time", |status| status.clock_offset_s() == 0)?;
        testbed.recorder.record(Event::Clock { node: Seat(seat), offset_ms: 0 });
        Ok((measured_s, "seconds that the node's clock was off"))
    }))
}

/// Confines a node to one processor, at idle priority beside a busy loop. It then gets at most 3 % of that processor.
pub(super) fn starve(testbed: &mut Testbed, &Target { seat, .. }: &Target) -> anyhow::Result<Injection> {
    let pid = testbed.pid(seat)?;
    let own = std::fs::read_to_string("/proc/self/status")?;
    let all = own.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).context("no list of processors")?.trim().to_owned();
    let first = all.split([',', '-']).next().unwrap_or_default();
    let mut busy_loop = spawn("busy-loop", &format!("taskset --cpu-list {first} nice -n 10 md5sum /dev/zero"))?;
    reschedule(pid, "idle", first)?;
    let before = waited_ns(pid)?;
    Ok(Injection::new(&[seat], "idle priority beside a busy loop", move |_| {
        busy_loop.check_running()?;
        busy_loop.kill();
        reschedule(pid, "other", &all)?;
        Ok((waited_ns(pid)?.saturating_sub(before) / 1_000_000_000, "seconds that threads waited to run"))
    }))
}

/// Sets the scheduling policy and the processors of all threads of a process.
fn reschedule(pid: u32, policy: &str, processors: &str) -> anyhow::Result<()> {
    for line in [format!("chrt --all-tasks --{policy} --pid 0 {pid}"), format!("taskset --all-tasks --cpu-list --pid {processors} {pid}")] {
        // One pass misses a thread that starts meanwhile, and fails if one exits.
        run(&line).or(run(&line)).or(run(&line))?;
    }
    Ok(())
}

/// The time that the threads of a process have spent in a run queue.
fn waited_ns(pid: u32) -> anyhow::Result<u64> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    Ok(threads.filter_map(|thread| second_number(&std::fs::read_to_string(thread.path().join("schedstat")).ok()?)).sum())
}

fn second_number(line: &str) -> Option<u64> {
    line.split_whitespace().nth(1)?.parse().ok()
}
