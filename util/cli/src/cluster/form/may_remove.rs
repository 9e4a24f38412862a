//! `dstack cluster may-remove`: the check of `down.sh` before it deletes a machine.
//!
//! A yes needs positive evidence: the cluster has given the machine's seat up, or the machine has none yet. That a cluster does not know the
//! machine shows nothing, because it may be the wrong cluster.

use std::path::PathBuf;

use clap::Args;
use dstack_ledger::seating::Standing;

use super::machine::Machine;
use crate::cluster::folder::GENESIS_FILE;
use crate::context::{GenesisArgument, genesis_folder};
use crate::failure::{CommandResult, Failure};
use crate::node_tcb::NodeTcb;
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, block_on};
use crate::policy::roster::Seating;

pub(crate) const HELP: &str = "The answer is yes, with exit code 0, if the machine's seat is retired or the machine still waits for one.

Example: dstack cluster may-remove up kms-2";

#[derive(Args)]
pub(crate) struct Arguments {
    /// Output folder of `dstack deploy`.
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// The machine's name in nodes.toml.
    name: String,
    /// Genesis folder [default: DIR/cluster]
    #[arg(long, value_name = "DIR", value_parser = genesis_folder)]
    genesis: Option<PathBuf>,
    #[command(flatten)]
    tcb: NodeTcb,
}

pub(crate) fn run(Arguments { folder, name, genesis, tcb }: Arguments) -> CommandResult {
    let identity = super::read_identity(&folder)?;
    let expected = identity.nodes.iter().find(|node| node.name == name);
    let machine = Machine::of(&folder, expected.ok_or_else(|| Failure::usage(format!("no machine is named {name}"), "see nodes.toml"))?)?;
    let genesis = GenesisArgument { genesis: genesis.unwrap_or_else(|| folder.join("cluster")) };
    let is_formed = genesis.join(GENESIS_FILE).exists();
    let nodes = is_formed.then(|| Nodes::new(&NodeArguments { genesis, nodes: Vec::new(), tcb })).transpose()?;
    let seated = nodes.as_ref().and_then(|nodes| {
        let grant = nodes.folder.directory.grants().iter().rfind(|grant| machine.is(&grant.platform_identity))?;
        Some((nodes, grant.seat))
    });

    let Some((nodes, seat)) = seated else {
        let what =
            format!("{name} has no seat in this genesis folder and does not wait for one, so it may hold a share of another cluster");
        machine.ask([0; 32]).map_err(|_| Failure::wrong(what, "name the genesis folder of its cluster in DSTACK_GENESIS"))?;
        return Ok("may_remove=yes\n".to_owned());
    };
    let standings = block_on(Seating::of(nodes, nodes.folder.directory.version(), COMMAND_TIMEOUT))?.standings();
    if standings.get(&seat).copied().is_some_and(Standing::is_current) {
        let hint = format!("run `dstack cluster leave {seat}` or `replace {seat}` first, and wait until the roster is settled");
        return Err(Failure::wrong(format!("{name} has seat {seat}, which would be lost with the machine"), hint));
    }
    Ok("may_remove=yes\n".to_owned())
}
