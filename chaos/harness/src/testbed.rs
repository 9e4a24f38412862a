//! The cluster under test, with a network namespace, a disk and a wall clock for each node.
//!
//! Owns: starting and stopping nodes, and recording why a process ended.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use dstack_processes::{Binaries, Cluster, ClusterSpec, ENDING, FORMING, MachineKind, Process, SmallDisk};
use dstack_protocol::{NodeIndex, RootTag, Seat};
use dstack_rules::{Event, StopCause};

use crate::observer::{Files, Poller, Status};
use crate::recorder::Recorder;
use crate::{clients, host, network};

pub(crate) struct Testbed {
    pub(crate) cluster: Cluster,
    pub(crate) recorder: Recorder,
    pub(crate) liar: Option<u16>,
    /// The process that delays packets, from its first use on.
    pub(crate) delay_line: Option<Process>,
    machines: BTreeMap<u16, Machine>,
    /// The indices of the shares that the nodes had when the cluster formed.
    holders: BTreeSet<NodeIndex>,
}

pub(crate) struct Machine {
    pub(crate) disk: SmallDisk,
    pub(crate) disk_errors: DiskErrors,
    /// Whether the next process starts on an older copy of the disk.
    pub(crate) is_restored: bool,
    files: Files,
    poller: Option<Poller>,
}

/// The disk errors that were injected since the process started.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum DiskErrors {
    Never,
    Ongoing,
    /// The process has survived so far. If it exits at a later write, it is restarted at once, as by a process manager.
    Over,
}

impl Testbed {
    /// Prepares the network, the disks and the configuration, but starts no node.
    pub(crate) fn new(nodes: u16, liar: Option<u16>, recorder: Recorder) -> anyhow::Result<Self> {
        host::mount_private()?;
        let rogue = Binaries::find()?.folder().with_file_name("insecure-test").join("dstack-kms");
        let mut cluster = Cluster::plan(&ClusterSpec {
            nodes,
            namespaces: network::create(nodes)?,
            guests: clients::APPS.map(|name| (name.to_owned(), MachineKind::Tdx)).into(),
            seat_programs: liar.map(|seat| (seat, rogue)).into_iter().collect(),
            // With so short a log, a node that was away often needs a snapshot.
            more_config: "checkpoint_every_entries = 100\nlog_kept_entries = 10".to_owned(),
            dstack: true,
            dir: Some(host::DIR.into()),
            ..ClusterSpec::default()
        })?;
        let mut machines = BTreeMap::new();
        for node in cluster.nodes() {
            if node.seat.is_multiple_of(2) {
                node.reconfigure("\"redb\"", "\"sled\"")?;
            }
            set_clock(node.seat, 0)?;
            let environment = [
                ("LD_PRELOAD", host::find(LIBFAKETIME).unwrap_or_default()),
                ("FAKETIME_TIMESTAMP_FILE", file(node.seat, "clock")),
                ("FAKETIME_CACHE_DURATION", "0".into()),
                ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
                ("DSTACK_ROGUE_SOCKET", file(node.seat, "rogue")),
            ];
            node.environment = environment.map(|(name, value)| (name.to_owned(), value.display().to_string())).into();
            let disk = SmallDisk::mount(&node.data_dir(), DISK_MIB)?;
            let files = Files::open(Seat(node.seat), node.data_dir(), &node.log())?;
            machines.insert(node.seat, Machine { disk, disk_errors: DiskErrors::Never, is_restored: false, files, poller: None });
        }
        Ok(Self { cluster, recorder, liar, delay_line: None, machines, holders: BTreeSet::new() })
    }

    /// Starts the nodes, and waits until each has a share of every root.
    pub(crate) fn form(&mut self) -> anyhow::Result<()> {
        self.start(&self.seats())?;
        self.cluster.init()?;
        for seat in self.seats() {
            let status = self.until(seat, "serve", Status::is_complete)?;
            self.holders.extend(status.share(RootTag::Prf));
        }
        self.observe_roots()
    }

    pub(crate) fn seats(&self) -> Vec<u16> {
        self.machines.keys().copied().collect()
    }

    pub(crate) fn machine(&mut self, seat: u16) -> &mut Machine {
        self.machines.get_mut(&seat).expect("every seat has a machine")
    }

    pub(crate) fn pid(&mut self, seat: u16) -> anyhow::Result<u32> {
        self.cluster.node(seat).pid().with_context(|| format!("node {seat} does not run"))
    }

    pub(crate) fn status(&mut self, seat: u16) -> anyhow::Result<Status> {
        Status::fetch(self.cluster.node(seat).admin)
    }

    /// Waits until a node's status meets a condition, which `what` names.
    pub(crate) fn until(&mut self, seat: u16, what: &str, holds: impl Fn(&Status) -> bool) -> anyhow::Result<Status> {
        let began = Instant::now();
        loop {
            match self.status(seat) {
                Ok(status) if holds(&status) => return Ok(status),
                last => ensure!(began.elapsed() < FORMING, "node {seat} did not {what} within {FORMING:?}: {last:?}"),
            }
            self.wait(TICK)?;
            self.pid(seat)?;
        }
    }

    /// Starts those of `seats` that do not run.
    pub(crate) fn start(&mut self, seats: &[u16]) -> anyhow::Result<()> {
        self.observe()?;
        for (&seat, machine) in self.machines.iter_mut().filter(|(seat, _)| seats.contains(seat)) {
            let node = self.cluster.node(seat);
            if node.pid().is_none() {
                let _absent_for_honest_nodes = std::fs::remove_file(file(seat, "rogue"));
                self.recorder.record(Event::Started { node: Seat(seat), kept_records: !std::mem::take(&mut machine.is_restored) });
                node.start()?;
                machine.disk_errors = DiskErrors::Never;
                machine.poller = (self.liar != Some(seat)).then(|| Poller::start(Seat(seat), node.admin, self.recorder.clone()));
            }
        }
        Ok(())
    }

    /// Sends SIGKILL to those of `seats` that run, and returns how many they were.
    pub(crate) fn kill(&mut self, seats: &[u16]) -> anyhow::Result<usize> {
        self.observe()?;
        let running: Vec<u16> = seats.iter().copied().filter(|seat| self.pid(*seat).is_ok()).collect();
        // All are frozen first, so that none sees another one die.
        running.iter().try_for_each(|seat| self.cluster.node(*seat).pause())?;
        running.iter().try_for_each(|seat| self.stopped(*seat, StopCause::Killed))?;
        Ok(running.len())
    }

    /// Sends SIGTERM and waits for the exit. A shutdown that fails or hangs counts as a stop without a cause.
    pub(crate) fn terminate(&mut self, seat: u16) -> anyhow::Result<Option<ExitStatus>> {
        self.observe()?;
        let ended = self.cluster.node(seat).terminate(ENDING);
        let cause = match &ended {
            Ok(None) => return Ok(None),
            // A process that has just started has no signal handler yet.
            Ok(Some(status)) if status.success() || status.signal() == Some(SIGTERM) => StopCause::Killed,
            Ok(Some(status)) => StopCause::Itself(format!("{status} after SIGTERM")),
            Err(error) => StopCause::Itself(format!("after SIGTERM: {error}")),
        };
        self.stopped(seat, cause)?;
        Ok(ended.ok().flatten())
    }

    /// Observes the nodes for some time.
    pub(crate) fn wait(&mut self, duration: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        while began.elapsed() < duration {
            std::thread::sleep(TICK);
            self.observe()?;
        }
        Ok(())
    }

    /// Waits until the last resharing has ended at every node.
    pub(crate) fn await_repair(&mut self) -> anyhow::Result<()> {
        self.seats().into_iter().try_for_each(|seat| self.until(seat, "replace its shares", Status::is_repaired).map(drop))
    }

    /// Makes the last observations, stops the nodes, and copies their logs into `logs`.
    pub(crate) fn finish(mut self, logs: &Path) -> anyhow::Result<()> {
        let observed = self.observe_roots();
        let killed = self.kill(&self.seats());
        for node in self.cluster.nodes() {
            std::fs::copy(node.log(), logs.join(format!("{}.log", node.name())))?;
        }
        killed.and(observed)
    }

    /// Records new log lines, and the processes that have ended by themselves.
    fn observe(&mut self) -> anyhow::Result<()> {
        let recorder = self.recorder.clone();
        for seat in self.seats() {
            self.machine(seat).files.read_log(&recorder);
            let Ok(Some(status)) = self.cluster.node(seat).wait(Duration::ZERO) else { continue };
            let reason = format!("{status}: {}", self.cluster.node(seat).log_text().lines().last().unwrap_or_default());
            recorder.say(&format!("  node {seat} ended with {reason}"));
            let errors = self.machine(seat).disk_errors;
            let is_expected = errors != DiskErrors::Never && status.code().is_some_and(|code| DISK_EXITS.contains(&code));
            self.stopped(seat, if is_expected { StopCause::BadDisk } else { StopCause::Itself(reason) })?;
            if errors == DiskErrors::Over {
                self.start(&[seat])?;
            }
        }
        Ok(())
    }

    /// Reaps a process and reads its audit files, before a fault can take them away.
    fn stopped(&mut self, seat: u16, cause: StopCause) -> anyhow::Result<()> {
        let recorder = self.recorder.clone();
        self.cluster.node(seat).kill();
        self.machine(seat).poller = None;
        recorder.record(Event::Stopped { node: Seat(seat), cause });
        if self.liar == Some(seat) { Ok(()) } else { self.machine(seat).files.read_audit(&recorder) }
    }

    fn observe_roots(&mut self) -> anyhow::Result<()> {
        let liar = self.liar;
        for seat in self.seats().into_iter().filter(|seat| liar != Some(*seat)) {
            let (node, status) = (Seat(seat), self.status(seat)?);
            let missing = RootTag::ALL.into_iter().filter(|root| status.share(*root).is_none());
            for event in status.roots(node, &self.holders).into_iter().chain(missing.map(|root| Event::ShareMissing { node, root })) {
                self.recorder.record(event);
            }
        }
        Ok(())
    }
}

/// The path of a file that belongs to a node but is not on its disk.
pub(crate) fn file(seat: u16, extension: &str) -> PathBuf {
    Path::new(host::DIR).join(format!("node-{seat}.{extension}"))
}

/// Sets the offset of a node's wall clock. libfaketime reads it once a second.
pub(crate) fn set_clock(seat: u16, offset_s: i64) -> std::io::Result<()> {
    std::fs::write(file(seat, "new"), format!("{offset_s:+}\n"))?;
    std::fs::rename(file(seat, "new"), file(seat, "clock"))
}

pub(crate) const LIBFAKETIME: &str = "faketime/libfaketimeMT.so.1";
pub(crate) const TICK: Duration = Duration::from_millis(50);
const DISK_MIB: u64 = 256;
/// The exit statuses for a failed store and for a full disk (docs/nodes.md).
const DISK_EXITS: [i32; 2] = [74, 75];
const SIGTERM: i32 = 15;
