//! `dstack cluster resume`: an operator's consent that restarted nodes go on although too few others confirmed their disks.
//!
//! Never: decides whether a disk is old. The positions are the nodes' own claims, and only the operators know what happened last.
//! Source: ADR 0056.

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::printable::line;
use dstack_protocol::recovery::Landmark;
use dstack_protocol::resume::Resume;
use dstack_protocol::rpc::{PATH_RESUME, PATH_STATUS};
use dstack_protocol::{Seat, Wire as _};
use serde::Deserialize;
use serde_json::Value;

use super::overview::{NodeRow, Overview};
use crate::failure::{CommandResult, Failure};
use crate::nodes::{CallError, NodeArguments, Nodes, block_on};
use crate::operator::{OperatorKey, Yes, consent};
use crate::policy::description::utc;
use crate::table::{or_dash, table};
use crate::{args, landmark};

pub(crate) const HELP: &str =
    "After each start a node neither votes nor serves until enough others have confirmed that its disk is not an old
copy. Start the missing nodes if you can. Otherwise each of k operators runs this command, and a majority of the
nodes then suffices. A signature is valid for one start of one node.

Example: dstack cluster resume --genesis cluster --key alice.key";

const RISK: &str = "These nodes will go on with the newest log that a majority of the nodes has. If their disks are old copies, every later
change is undone: revoked apps, nodes and operators are accepted again. Afterwards check the latest revocations.
";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Seats whose nodes may go on [default: all that wait]
    #[arg(value_name = "SEAT")]
    seats: Vec<u16>,
    /// Operator's key file.
    #[arg(long, env = crate::context::KEY_VARIABLE, hide_env_values = true)]
    key: PathBuf,
    /// Show the nodes, and neither sign nor send anything.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    yes: Yes,
}

/// The member `resume` of a status document.
#[derive(Deserialize)]
struct Wait {
    start_id: String,
    waits_for: String,
    approvals: u16,
    needed: u16,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let key = OperatorKey::load(&arguments.key)?;
    let before = block_on(async { Ok(Overview::of(&nodes).await) })?;
    let mut shown = describe(&before, landmark::recall(&nodes.folder)?.as_ref());
    if before.nodes.iter().all(|row| row.status.is_none()) {
        return Err(Failure::unable("no node answers", "start the nodes, or name them with --node").with_stdout(shown));
    }
    let waiting = before.nodes.iter().filter_map(|row| {
        let seat = row.seat.filter(|seat| arguments.seats.is_empty() || arguments.seats.contains(seat))?;
        let wait = wait(row.status.as_ref()?)?;
        Some((seat, row.address.as_str(), args::hash(&wait.start_id).ok()?, wait.needed))
    });
    let waiting: Vec<_> = waiting.collect();
    if waiting.is_empty() {
        return Ok(shown + "state=unchanged\n");
    }
    shown += &format!("RESUME {}\n{RISK}", super::seat_list(&waiting.iter().map(|(seat, ..)| *seat).collect::<Vec<_>>()));
    if arguments.dry_run {
        return Ok(shown + "state=dry-run\n");
    }
    let consent = consent(&shown, arguments.yes)?;
    let requests = waiting.iter().map(|&(seat, address, start_id, _)| {
        let signed = key.sign(&Resume::signed_bytes(&nodes.folder.cluster_id, Seat(seat), &start_id), &consent);
        send(&nodes, address, Resume { seat: Seat(seat), start_id, operator: signed.operator, sig: signed.sig })
    });
    let outcomes = block_on(async { Ok(futures::future::join_all(requests).await) })?;
    let mut is_complete = true;
    for ((seat, _, _, needed), outcome) in waiting.into_iter().zip(outcomes) {
        let approvals = outcome.map_err(|error| error.failure().with_stdout(shown.clone()))?.map_or(needed, |wait| wait.approvals);
        is_complete &= approvals >= needed;
        shown += &format!("seat={seat} approvals={approvals} needed={needed}\n");
    }
    Ok(shown + if is_complete { "state=resumed\n" } else { "state=pending\nnext: another operator runs this command\n" })
}

/// Posts `request`, and returns the node's wait after it, or `None` if that is over.
async fn send(nodes: &Nodes, address: &str, request: Resume) -> Result<Option<Wait>, CallError> {
    let posted = nodes.post(address, PATH_RESUME, request.encode()).await;
    let status = serde_json::from_slice(&nodes.get(address, PATH_STATUS).await?.body).unwrap_or_default();
    // A node that was confirmed in the meantime refuses the request.
    wait(&status).map(|wait| posted.map(|_| wait)).transpose()
}

fn wait(status: &Value) -> Option<Wait> {
    Wait::deserialize(status.get("resume")?).ok()
}

/// The position of each node, and that which this folder remembers.
fn describe(overview: &Overview, remembered: Option<&Landmark>) -> String {
    let rows = overview.nodes.iter().map(|row| {
        let entries = row.status.as_ref().and_then(|status| status.pointer("/raft/last_index")?.as_u64());
        let note =
            row.status.as_ref().and_then(wait).map_or_else(|| row.note.clone(), |wait| format!("waits: {:.200}", line(&wait.waits_for)));
        [or_dash(row.seat), line(&row.address), or_dash(row.log), or_dash(entries), note]
    });
    let text = table(["SEAT", "ADDRESS", "LOG", "RAFT INDEX", "NOTE"], rows);
    let Some(Landmark { size, log_time, .. }) = remembered else {
        return text + "warning: this genesis folder remembers no head to compare the logs with\n";
    };
    let is_reached = |row: &NodeRow| row.log.and_then(|log| u64::try_from(log).ok()).is_some_and(|log| log >= *size);
    let warning =
        if overview.nodes.iter().any(is_reached) { "" } else { "WARNING: no node has applied that many, so THE DISKS MAY BE OLD\n" };
    format!("{text}this genesis folder remembers a log of {size} records, at {}\n{warning}", utc(*log_time))
}

#[cfg(test)]
mod tests {
    use dstack_protocol::UnixMillis;

    use super::super::overview::tests::three;
    use super::*;

    #[test]
    fn logs_that_are_shorter_than_the_remembered_one_are_pointed_out() {
        let warns = |size| {
            let remembered = Landmark { lineage: 0, founders: [0; 32], actions: 0, size, log_root: [0; 32], log_time: UnixMillis(0) };
            describe(&three(|_, _| {}), Some(&remembered)).contains("MAY BE OLD")
        };
        assert_eq!([55012, 55013].map(warns), [false, true]);
    }
}
