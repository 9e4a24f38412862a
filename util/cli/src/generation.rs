//! `dstack generation`: the replacement of the roots.
//!
//! Never: decides whether a step is due; the nodes refuse one that is not. Source: ADR 0059.

use clap::{Args, Subcommand};
use dstack_protocol::generation::{Move, PINNED_MAX, Pace};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_STATUS;
use dstack_protocol::{AppId, Generation, Wire as _};
use serde::Deserialize;

use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, block_on};
use crate::policy::entry::ActionArguments;
use crate::table::table;

pub(crate) const HELP: &str =
    "A generation is one set of the three roots; dstack calls its number the root epoch. Each step takes k approvals and
the timelock. The order is: new, the custodians' proofs, move, move --at-once, destroy. Read docs/generations.md first,
because a move changes every key of every app.

Example: dstack generation new 1 --genesis cluster --key alice.key";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List the generations with their stage, as a quorum of nodes reports them.
    List(NodeArguments),
    /// Have the nodes generate new roots. No app uses them yet.
    New(Numbered),
    /// Give the apps keys of the new roots, from their next boot on.
    Move(MoveArguments),
    /// Erase the shares of the old roots. Data that only their keys open is lost for ever.
    Destroy(Numbered),
}

#[derive(Args)]
pub(crate) struct Numbered {
    /// Number of the generation.
    generation: u32,
    #[command(flatten)]
    action: ActionArguments,
}

#[derive(Args)]
pub(crate) struct MoveArguments {
    #[command(flatten)]
    to: Numbered,
    /// Also refuse the old keys and certificates to running guests, and present the new root CA.
    #[arg(long)]
    at_once: bool,
    /// Ids of apps that stay with the old roots. Each move names all of them again.
    #[arg(long, value_delimiter = ',', value_parser = args::app_id, value_name = "APP_ID")]
    pinned: Vec<AppId>,
}

pub(crate) fn run(command: Command) -> CommandResult {
    let propose = |kind, Numbered { generation, action }| action.propose(kind, Object::Generation(Generation(generation)), Vec::new());
    match command {
        Command::List(nodes) => list(&Nodes::new(&nodes)?),
        Command::New(arguments) => propose(ActionKind::NewGeneration, arguments),
        Command::Destroy(arguments) => propose(ActionKind::DestroyGeneration, arguments),
        Command::Move(MoveArguments { to, at_once, pinned }) => {
            if pinned.len() > PINNED_MAX {
                return Err(Failure::usage(format!("{} apps are pinned, at most {PINNED_MAX} may be", pinned.len()), "move later"));
            }
            let pace = if at_once { Pace::AtOnce } else { Pace::NextBoot };
            let body = Move { generation: Generation(to.generation), pace, pinned: pinned.into_iter().collect() };
            to.action.propose(ActionKind::MoveApps, Object::Apps, body.encode())
        }
    }
}

#[derive(Deserialize, PartialEq)]
struct Status {
    #[serde(default)]
    generations: Vec<Row>,
}

#[derive(Deserialize, PartialEq)]
struct Row {
    generation: u32,
    stage: String,
    apps: u64,
    presents_ca: bool,
    note: String,
}

fn list(nodes: &Nodes) -> CommandResult {
    let read = |body: &[u8]| serde_json::from_slice::<Status>(body).ok();
    let status = block_on(async { nodes.agreed(PATH_STATUS, COMMAND_TIMEOUT, read).await.map_err(|error| error.failure()) })?;
    let rows = status.generations.iter().map(|row| {
        let ca = if row.presents_ca { "presented" } else { "-" };
        [row.generation.to_string(), line(&row.stage), row.apps.to_string(), ca.to_owned(), line(&row.note)]
    });
    Ok(table(["GENERATION", "STAGE", "APPS", "CA", "NOTE"], rows))
}
