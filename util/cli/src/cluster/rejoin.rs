//! `dstack cluster rejoin`: recovery of a node that stopped on a fork.
//!
//! The operator sees the fork before signing. A node that has not stopped is not affected.

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::rejoin::{Rejoin, fork_hash};
use dstack_protocol::rpc::{PATH_REJOIN, PATH_STATUS};
use dstack_protocol::{Seat, Wire as _, printable};
use serde_json::Value;

use crate::failure::{CommandResult, Failure};
use crate::nodes::{NodeArguments, Nodes, block_on};
use crate::operator::{OperatorKey, Yes, consent};

pub(crate) const HELP: &str =
    "A node stops with FORK when a cosigned tree head contradicts its log. Its process keeps running and keeps its
share. First read FORK.txt in its data folder, which names the nodes that signed both histories, and revoke
the seats of those at fault. With three seats, revoke after the rejoin: it needs both other nodes.

If only leaders contradict the node (`contradicted` in its status), compare the
log sizes of all nodes first: the minority is wrong.

This command then makes the node set its log aside and fetch the cluster's. It serves again once the other
nodes have confirmed it.

Example: dstack cluster rejoin 2 --genesis cluster --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Seat of the stopped node.
    seat: u16,
    /// Operator's key file.
    #[arg(long, env = crate::context::KEY_VARIABLE, hide_env_values = true)]
    key: PathBuf,
    /// Show the fork, and neither sign nor send the request.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    yes: Yes,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let key = OperatorKey::load(&arguments.key)?;
    let seat = Seat(arguments.seat);
    let grant = nodes.folder.seats().find(|grant| grant.seat == seat);
    let address = grant.map(|grant| grant.address.clone());
    let address = address.ok_or_else(|| Failure::usage(format!("the cluster has no seat {seat}"), "see `dstack cluster status`"))?;
    let fork = block_on(async {
        let status = nodes.get(&address, PATH_STATUS).await.map_err(|error| error.failure())?;
        let status: Value = serde_json::from_slice(&status.body).unwrap_or_default();
        let fork = ["fork", "contradicted"].into_iter().find_map(|name| status.get(name)?.as_str());
        let sound = || Failure::wrong(format!("nobody contradicts the log of seat {seat}"), "see `dstack cluster status`");
        fork.map(str::to_owned).ok_or_else(sound)
    })?;
    let shown = format!("seat {seat} stopped: {}\n", printable::line(&fork));
    if arguments.dry_run {
        return Ok(shown + "state=dry-run\n");
    }
    let consent = consent(&format!("{shown}have this node drop its log and join anew\n"), arguments.yes)?;
    let fork_hash = fork_hash(&fork);
    let signed = key.sign(&Rejoin::signed_bytes(&nodes.folder.cluster_id, seat, &fork_hash), &consent);
    let request = Rejoin { seat, fork_hash, operator: signed.operator, sig: signed.sig };
    block_on(async { nodes.post(&address, PATH_REJOIN, request.encode()).await.map_err(|error| error.failure()) })?;
    Ok(format!("{shown}state=rejoining\n"))
}
