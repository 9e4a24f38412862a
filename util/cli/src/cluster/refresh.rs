//! `dstack cluster refresh`: replacement of all shares ahead of the daily refresh.
//!
//! The request names the epoch to replace, so repeating or replaying it causes no second resharing.

use std::time::{Duration, Instant};

use clap::Args;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_STATUS;

use super::survey::{self, Report, Resharing};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, Nodes, PAUSE, block_on};
use crate::policy::entry::{self, ActionArguments};
use crate::waiting::Waiting;

pub(crate) const HELP: &str =
    "Gives every node that answers a new share, and waits until the log orders the erasure of the old ones. Old and
new shares cannot be combined. No key of an app changes, and neither do the custodians' shares. The request
needs r approvals, has no timelock, and stays in force if this command is interrupted. It takes t + 1 nodes.

Example: dstack cluster refresh --genesis cluster --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// Epoch to replace; nothing is signed if that has happened. Needed to sign offline [default: the active one]
    #[arg(long)]
    epoch: Option<u64>,
    /// How long to wait for the new shares.
    #[arg(long, default_value = "2m", value_parser = args::duration)]
    timeout: Duration,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let action = &arguments.action;
    let nodes = if arguments.epoch.is_some() && action.sign_only.is_some() { action.connect()? } else { Nodes::new(&action.nodes)? };
    let (active, is_requested) = match arguments.epoch.filter(|_| action.sign_only.is_some()) {
        Some(epoch) => (epoch, false),
        None => block_on(active_epoch(&nodes))?,
    };
    let epoch = arguments.epoch.unwrap_or(active);
    if !(1..=active).contains(&epoch) {
        return Err(Failure::wrong(format!("epoch {epoch} has no shares; the active one is {active}"), "see `dstack cluster status`"));
    }
    let out = match epoch < active || is_requested {
        true => "state=applied\n".to_owned(),
        false => entry::propose(&nodes, action, ActionKind::Refresh, Object::Shares, epoch.to_be_bytes().to_vec())?,
    };
    if action.dry_run || action.sign_only.is_some() || out.lines().any(|line| line == "state=pending") {
        return Ok(out);
    }
    match block_on(replaced(&nodes, epoch, arguments.timeout)) {
        Ok(new) => Ok(format!("{out}epoch={new}\n")),
        Err(failure) => Err(failure.with_stdout(out)),
    }
}

/// The active epoch, and whether its refresh is requested.
async fn active_epoch(nodes: &Nodes) -> Result<(u64, bool), Failure> {
    let read = |body: &[u8]| serde_json::from_slice::<Report>(body).ok()?.resharing.map(|state| (state.epoch, state.refresh_requested));
    nodes.agreed(PATH_STATUS, COMMAND_TIMEOUT, read).await.map_err(|error| error.failure())
}

/// Waits until enough nodes report that `epoch` is kept no longer, and returns the lowest active epoch among them.
async fn replaced(nodes: &Nodes, epoch: u64, timeout: Duration) -> Result<u64, Failure> {
    let (began, mut waiting) = (Instant::now(), Waiting::new());
    loop {
        let states = survey::ask(nodes).await.unwrap_or_default().into_values().filter_map(|report| report.resharing);
        let (done, behind): (Vec<Resharing>, Vec<Resharing>) =
            states.partition(|state| state.epoch.saturating_sub(state.epochs_kept) >= epoch);
        if let Some(new) = done.iter().map(|state| state.epoch).min().filter(|_| done.len() >= nodes.enough()) {
            return Ok(new);
        }
        let awaited = match behind.iter().max_by_key(|state| state.epoch) {
            Some(Resharing { ceremony: Some(open), .. }) => open.describe(),
            Some(state) if !state.not_live.is_empty() => format!("{} to use epoch {}", state.not_live.join(", "), state.epoch),
            _ => format!("a resharing, which needs {} nodes; {} answer", nodes.folder.threshold + 1, done.len() + behind.len()),
        };
        if began.elapsed() >= timeout {
            let hint = format!("see `dstack cluster status`; the request stays in force, and --epoch {epoch} waits for it again");
            return Err(Failure::unable(format!("the refresh still waits for {}", line(&awaited)), hint));
        }
        waiting.on(awaited);
        tokio::time::sleep(PAUSE).await;
    }
}
