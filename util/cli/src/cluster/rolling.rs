//! `dstack cluster restart` and `upgrade`: an operator's command, run for one node after the other.
//!
//! The tool cannot know which machine that command reaches. So it runs it only while the cluster could spare *any* one holder, and goes on
//! only when the intended node has come back changed. A command that hits the wrong machine thus ends the run, and costs no share.
//! The next node follows from the nodes' reports alone, so two runs, or one and its interrupted predecessor, stop the same node.
//! Source: ADR 0080.

use std::fs::{File, TryLockError};
use std::io::Write as _;
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use dstack_ledger::seating::Standing;
use dstack_protocol::UnixMillis;
use dstack_protocol::genesis::SeatGrant;
use dstack_protocol::governance::Object;
use dstack_protocol::printable::line;
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::may_stop::margin_without;
use super::survey::{self, Report, Reports, Role};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, PAUSE, block_on};
use crate::policy::registry;
use crate::policy::roster::Seating;
use crate::waiting::Waiting;

pub(crate) const RESTART_HELP: &str =
    "For each member and spare, the longest running first, this waits until the cluster can spare a node, runs COMMAND in `sh`,
and waits until that node has restarted and holds a share. COMMAND finds the node in $NODE_HOST, $NODE_ADDRESS and
$NODE_SEAT. The first failure ends the run. It may be run again, and --since then passes over the nodes that are done.

Example: dstack cluster restart --run 'ssh $NODE_HOST systemctl restart dstack-kms'";

pub(crate) const UPGRADE_HELP: &str =
    "As `dstack cluster restart`, for each node whose evidence does not show the new measurement yet, so it may be run
again. It begins only if the operators have allowed that measurement. A node that seals cannot read the folder of
its old build; the file accept-share-loss in that folder lets it set the folder aside and join anew, once.

Example: dstack cluster upgrade --measurement $NEW --run 'ssh $NODE_HOST \"apt-get install --yes ./dstack-kms.deb &&
             touch /var/lib/dstack-kms/accept-share-loss && systemctl restart dstack-kms\"'";

#[derive(Args)]
struct Rolling {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Shell command that restarts the node at $NODE_HOST.
    #[arg(long, value_name = "COMMAND")]
    run: String,
    /// How long each wait may take.
    #[arg(long, default_value = "10m", value_parser = args::duration)]
    timeout: Duration,
    /// List the nodes, and run nothing.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Restart {
    #[command(flatten)]
    rolling: Rolling,
    /// Pass over nodes that have started since this time, which an earlier run has printed.
    #[arg(long, value_name = "TIME", value_parser = args::time)]
    since: Option<UnixMillis>,
}

#[derive(Args)]
pub(crate) struct Upgrade {
    #[command(flatten)]
    rolling: Rolling,
    /// The new measurement, as given to `dstack policy allow-node`; with several platforms, one for each.
    #[arg(long = "measurement", required = true, value_delimiter = ',')]
    measurements: Vec<String>,
}

/// What each node is to reach.
enum Goal {
    Restarted { since: Option<UnixMillis> },
    Measured(Vec<Vec<u8>>),
}

pub(crate) fn restart(arguments: &Restart) -> CommandResult {
    let nodes = Nodes::new(&arguments.rolling.nodes)?;
    tell(&format!("since={}", arguments.since.unwrap_or_else(|| SystemClock::new().now()).0 / 1000));
    arguments.rolling.run(&nodes, &Goal::Restarted { since: arguments.since })
}

pub(crate) fn upgrade(arguments: &Upgrade) -> CommandResult {
    let nodes = Nodes::new(&arguments.rolling.nodes)?;
    let measurements = arguments.measurements.iter().map(|text| allowed(&nodes, text)).collect::<Result<_, _>>()?;
    arguments.rolling.run(&nodes, &Goal::Measured(measurements))
}

/// Parses a measurement with which a restarted node will be admitted.
fn allowed(nodes: &Nodes, text: &str) -> Result<Vec<u8>, Failure> {
    let measurement = args::hex_bytes(text).map_err(|why| Failure::usage(format!("--measurement: {why}"), "give its bytes in hex"))?;
    let is_listed = nodes.folder.directory.allowed_nodes().any(|node| node.measurement == measurement);
    if !is_listed || block_on(registry::Standing::of(nodes, &Object::Measurement(measurement.clone()), COMMAND_TIMEOUT))?.revoked {
        let what = format!("the measurement {text:.16}… is not allowed, so an upgraded node would stay out");
        return Err(Failure::wrong(what, "run `dstack policy allow-node` and wait for the timelock, or undo its revocation"));
    }
    Ok(measurement)
}

impl Rolling {
    fn run(&self, nodes: &Nodes, goal: &Goal) -> CommandResult {
        let _only_run = lock(nodes)?;
        nodes.require_threshold("the roster in force")?;
        let standings = block_on(Seating::of(nodes, nodes.folder.directory.version(), COMMAND_TIMEOUT))?.standings();
        if standings.values().any(|standing| matches!(standing, Standing::Joining | Standing::Leaving)) {
            return Err(Failure::wrong("the roster is changing", "wait for it with `dstack cluster members --wait 10m`"));
        }
        let standing = |grant: &SeatGrant| standings.get(&grant.seat).copied();
        let mut remaining = Vec::from_iter(nodes.folder.seats().filter(|grant| standing(grant).is_some_and(Standing::is_current)));
        if self.dry_run {
            remaining.iter().for_each(|grant| tell(&format!("seat={} address={}", grant.seat, grant.address)));
            return Ok("state=dry-run\n".to_owned());
        }
        while !remaining.is_empty() {
            let (grant, before) = self.wait(nodes, |reports| {
                let grant = *remaining.iter().min_by_key(|grant| goal.rank(reports.get(&grant.seat.0))).expect("one remains");
                let before = reports.get(&grant.seat.0).cloned();
                if !before.as_ref().is_some_and(|report| goal.was_reached(report)) {
                    can_spare_any(nodes, reports)?;
                }
                Ok((grant, before))
            })?;
            let (state, report) = self.step(nodes, grant, before, standing(grant) == Some(Standing::Spare), goal)?;
            tell(&format!(
                "seat={} address={} version={:.32} state={state}",
                grant.seat,
                grant.address,
                report.version.unwrap_or_default()
            ));
            remaining.retain(|other| other.seat != grant.seat);
        }
        Ok("state=done\n".to_owned())
    }

    /// Brings one node to the goal, and returns what was done with its last report.
    fn step(
        &self,
        nodes: &Nodes,
        grant: &SeatGrant,
        before: Option<Report>,
        is_spare: bool,
        goal: &Goal,
    ) -> Result<(&'static str, Report), Failure> {
        let (seat, is_done) = (grant.seat.0, before.as_ref().is_some_and(|report| goal.was_reached(report)));
        if matches!(goal, Goal::Restarted { .. }) && before.as_ref().is_some_and(|report| report.started_ms.is_none()) {
            let what = format!("seat {seat} runs an earlier release, whose restart cannot be observed");
            return Err(Failure::wrong(what, "upgrade it, or restart it by hand after `dstack cluster may-stop`"));
        }
        if !is_done {
            self.command(grant)?;
        }
        let after = self.wait(nodes, |reports| {
            let report = reports.get(&seat).ok_or_else(|| format!("seat {seat} to answer with an allowed measurement"))?;
            if !is_done && !goal.is_reached(before.as_ref(), report) {
                return Err(format!("seat {seat} to {}; the command may have reached another machine", goal.verb()));
            }
            let serves = is_spare || (report.ready && report.role == Role::Holder);
            serves.then(|| report.clone()).ok_or_else(|| format!("seat {seat} to hold a share"))
        })?;
        Ok((if is_done { "unchanged" } else { "restarted" }, after))
    }

    fn command(&self, grant: &SeatGrant) -> Result<(), Failure> {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(&self.run);
        shell.env("NODE_HOST", grant.host()).env("NODE_ADDRESS", &grant.address).env("NODE_SEAT", grant.seat.to_string());
        let why = match shell.status() {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        Err(Failure::wrong(format!("the command for seat {} at {} failed: {why}", grant.seat, grant.address), AGAIN))
    }

    /// Asks the nodes until `check` holds. Its error says what it waits for.
    fn wait<T>(&self, nodes: &Nodes, check: impl Fn(&Reports) -> Result<T, String>) -> Result<T, Failure> {
        let (began, mut waiting) = (Instant::now(), Waiting::new());
        loop {
            let awaited = match block_on(survey::ask(nodes)).map(|reports| check(&reports)) {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(awaited)) => awaited,
                Err(failure) => format!("any node to answer; {}", failure.what()),
            };
            if began.elapsed() >= self.timeout {
                return Err(Failure::wrong(format!("no further node is touched: still waiting for {awaited}"), AGAIN));
            }
            waiting.on(awaited);
            std::thread::sleep(PAUSE);
        }
    }
}

const AGAIN: &str = "mend the nodes that `dstack status` does not show as ready, and run this command again";

impl Goal {
    /// Whether an earlier run has dealt with this node.
    fn was_reached(&self, report: &Report) -> bool {
        match self {
            Self::Restarted { since } => since.zip(report.started_ms).is_some_and(|(since, started_ms)| started_ms >= since.0),
            Self::Measured(wanted) => report.measurements.iter().any(|measurement| wanted.contains(measurement)),
        }
    }

    /// The node of the lowest rank is next, and among equals the first seat. A restart takes the one that has run longest.
    fn rank(&self, report: Option<&Report>) -> Option<u64> {
        report.filter(|report| matches!(self, Self::Restarted { .. }) && !self.was_reached(report))?.started_ms
    }

    fn is_reached(&self, before: Option<&Report>, report: &Report) -> bool {
        match self {
            Self::Restarted { .. } => before.is_none_or(|before| before.started_ms != report.started_ms),
            Self::Measured(_) => self.was_reached(report),
        }
    }

    fn verb(&self) -> &'static str {
        match self {
            Self::Restarted { .. } => "restart",
            Self::Measured(_) => "run the new measurement",
        }
    }
}

fn can_spare_any(nodes: &Nodes, reports: &Reports) -> Result<(), String> {
    let margin = |seat: &u16| margin_without(reports.clone(), *seat, nodes.folder.threshold, nodes.folder.genesis.f);
    reports.keys().try_for_each(|seat| margin(seat).map(drop))
}

/// Keeps a second run with this genesis folder out, since both could find a margin at the same moment.
fn lock(nodes: &Nodes) -> Result<Option<File>, Failure> {
    let folder = File::open(&nodes.folder.dir).ok();
    if let Some(Err(TryLockError::WouldBlock)) = folder.as_ref().map(File::try_lock) {
        return Err(Failure::wrong("another restart or upgrade runs with this genesis folder", "wait until it has ended"));
    }
    Ok(folder)
}

/// Prints a line at once, so that an interrupted run has said how far it came.
fn tell(text: &str) {
    let _closed_pipe = writeln!(std::io::stdout(), "{}", line(text));
}
