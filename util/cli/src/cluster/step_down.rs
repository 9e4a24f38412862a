//! `dstack cluster step-down`: a transfer of the leadership.
//!
//! The leader and its term, before and after, are what `t` nodes agree on.

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::rpc::{PATH_STATUS, PATH_STEP_DOWN};
use dstack_protocol::step_down::StepDown;
use dstack_protocol::{Seat, Wire as _};
use serde_json::Value;

use super::Overview;
use crate::context::KEY_VARIABLE;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, block_on};
use crate::operator::{OperatorKey, Yes, consent};

pub(crate) const HELP: &str =
    "The leader hands over to a ready node; one operator's signature suffices. Requests wait for a moment meanwhile.
SIGTERM hands over too, so a restart needs no step-down. A leader that ignores the request must be revoked.

Example: dstack cluster step-down --to 2 --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Seat that is to lead [default: the ready node that is least behind]
    #[arg(long, value_name = "SEAT")]
    to: Option<u16>,
    /// Operator's key file.
    #[arg(long, env = KEY_VARIABLE, hide_env_values = true)]
    key: PathBuf,
    /// Show the transfer, and neither sign nor send the request.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    yes: Yes,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let key = OperatorKey::load(&arguments.key)?;
    let ((leader, term), overview) = block_on(async { Ok((leadership(&nodes, 0).await?, Overview::of(&nodes).await)) })?;
    if arguments.to == Some(leader) {
        return Ok(format!("leader={leader}\nstate=unchanged\n"));
    }
    let see_status = |what: String| Failure::wrong(what, "see `dstack cluster status`");
    let leading = overview.nodes.iter().find(|row| row.seat == Some(leader) && row.status.is_some());
    let address = &leading.ok_or_else(|| see_status(format!("the leader, seat {leader}, does not answer")))?.address;
    let candidates =
        overview.nodes.iter().filter(|row| row.ready && row.seat != Some(leader) && arguments.to.is_none_or(|to| row.seat == Some(to)));
    let successor = candidates.min_by_key(|row| row.behind.unwrap_or(i64::MAX)).and_then(|row| row.seat).ok_or_else(|| {
        see_status(arguments.to.map_or_else(|| "no other node is ready".to_owned(), |to| format!("seat {to} has no node that is ready")))
    })?;
    let shown = format!("seat {leader} hands the leadership of term {term} to seat {successor}\n");
    if arguments.dry_run {
        return Ok(shown + "state=dry-run\n");
    }
    let consent = consent(&shown, arguments.yes)?;
    let mut request = StepDown { seat: Seat(leader), term, successor: Seat(successor), operator: key.public_key(), sig: [0; 64] };
    request.sig = key.sign(&request.signed_bytes(&nodes.folder.cluster_id), &consent).sig;
    let (elected, _) = block_on(async {
        nodes.post(address, PATH_STEP_DOWN, request.encode()).await.map_err(|error| error.failure())?;
        leadership(&nodes, term.saturating_add(1)).await
    })?;
    if elected == leader || arguments.to.is_some_and(|to| to != elected) {
        return Err(Failure::wrong(format!("seat {elected} won the election"), "run the command again").with_stdout(shown));
    }
    Ok(format!("{shown}leader={elected}\nstate=transferred\n"))
}

/// The leader and its term, which is at least `term_min`.
async fn leadership(nodes: &Nodes, term_min: u64) -> Result<(u16, u64), Failure> {
    let read = |body: &[u8]| {
        let status: Value = serde_json::from_slice(body).ok()?;
        let number = |name| status.get("raft")?.get(name)?.as_u64();
        Some((u16::try_from(number("leader")?).ok()?, number("term").filter(|term| *term >= term_min)?))
    };
    let unled = |error| Failure::wrong(format!("the nodes agree on no new leader: {error}"), "see `dstack cluster status`");
    nodes.agreed(PATH_STATUS, COMMAND_TIMEOUT / 4, read).await.map_err(unled)
}
