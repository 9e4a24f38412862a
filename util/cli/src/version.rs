//! `dstack version`: the versions of this tool and of all nodes.
//!
//! A node's version is its own claim. Its measurement is verified, so equal hashes mean equal code.

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::codec::sha256;
use dstack_protocol::printable::line;

use crate::cluster::Overview;
use crate::context::{Context, GENESIS_VARIABLE, GenesisArgument, genesis_folder};
use crate::failure::{CommandResult, Failure};
use crate::node_tcb::NodeTcb;
use crate::nodes::{NodeArguments, Nodes, block_on};
use crate::table::{or_dash, table};

#[derive(Args)]
pub(crate) struct Arguments {
    /// Genesis folder, or its genesis.bin [default: the context's; without any, only this tool's version is printed]
    #[arg(long, env = GENESIS_VARIABLE, hide_env_values = true, value_name = "DIR", value_parser = genesis_folder)]
    genesis: Option<PathBuf>,
    #[command(flatten)]
    tcb: NodeTcb,
}

pub(crate) fn run(arguments: Arguments) -> CommandResult {
    let own = format!("dstack {}\n", env!("CARGO_PKG_VERSION"));
    let (genesis, nodes) = match arguments.genesis {
        Some(genesis) => (genesis, Vec::new()),
        None => match Context::load()? {
            Some(context) => (context.genesis, context.nodes),
            None => return Ok(own),
        },
    };
    let nodes = Nodes::new(&NodeArguments { genesis: GenesisArgument { genesis }, nodes, tcb: arguments.tcb })?;
    let overview = block_on(async { Ok(Overview::of(&nodes).await) })?;
    let rows = overview.nodes.iter().map(|row| {
        let measurement = row.measurement.as_ref().and_then(|digits| hex::decode(digits).ok());
        [
            or_dash(row.seat),
            line(&row.address),
            or_dash(row.version.as_ref()),
            or_dash(row.platform),
            or_dash(measurement.map(|bytes| format!("{:.16}…", hex::encode(sha256(&[&bytes]))))),
            if row.error.is_some() { row.note.clone() } else { String::new() },
        ]
    });
    let text = own + &table(["SEAT", "ADDRESS", "VERSION", "PLATFORM", "MEASUREMENT SHA-256", "NOTE"], rows);
    match overview.nodes.iter().filter(|row| row.error.is_some()).count() {
        0 => Ok(text),
        silent => Err(Failure::unable(format!("{silent} nodes did not answer"), "see `dstack cluster status`").with_stdout(text)),
    }
}
