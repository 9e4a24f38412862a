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
use crate::policy::entry::{self, ActionArguments};
use crate::table::table;

pub(crate) const HELP: &str =
    "A generation is one set of the four roots; dstack calls its number the root epoch. Each step takes k approvals and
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
    /// Public key of the generation's root `prf`, as `dstack generation list` shows it [default: what a quorum of nodes reports]
    #[arg(long, value_parser = args::hash, value_name = "HEX")]
    pk_prf: Option<[u8; 32]>,
}

pub(crate) fn run(command: Command) -> CommandResult {
    let propose = |kind, Numbered { generation, action }| action.propose(kind, Object::Generation(Generation(generation)), Vec::new());
    match command {
        Command::List(nodes) => list(&Nodes::new(&nodes)?),
        Command::New(arguments) => propose(ActionKind::NewGeneration, arguments),
        Command::Destroy(arguments) => propose(ActionKind::DestroyGeneration, arguments),
        Command::Move(MoveArguments { to, at_once, pinned, pk_prf }) => {
            if pinned.len() > PINNED_MAX {
                return Err(Failure::usage(format!("{} apps are pinned, at most {PINNED_MAX} may be", pinned.len()), "move later"));
            }
            let pace = if at_once { Pace::AtOnce } else { Pace::NextBoot };
            let nodes = to.action.connect()?;
            let pk_prf = pk_prf.map_or_else(|| reported_key(&nodes, to.generation), Ok)?;
            let body = Move { generation: Generation(to.generation), pk_prf: Some(pk_prf), pace, pinned: pinned.into_iter().collect() };
            entry::propose(&nodes, &to.action, ActionKind::MoveApps, Object::Apps, body.encode())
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
    /// Absent before the key generation.
    pk_prf: Option<String>,
    stage: String,
    apps: u64,
    presents_ca: bool,
    note: String,
}

/// The generations, as a quorum of nodes reports them.
fn reported(nodes: &Nodes) -> Result<Vec<Row>, Failure> {
    let read = |body: &[u8]| serde_json::from_slice::<Status>(body).ok();
    let status = block_on(async { nodes.agreed(PATH_STATUS, COMMAND_TIMEOUT, read).await.map_err(|error| error.failure()) })?;
    Ok(status.generations)
}

fn reported_key(nodes: &Nodes, generation: u32) -> Result<[u8; 32], Failure> {
    if nodes.is_offline {
        return Err(Failure::usage("a move names the public key of its roots", "give --pk-prf, from `dstack generation list`"));
    }
    let row = reported(nodes)?.into_iter().find(|row| row.generation == generation);
    let key = row.and_then(|row| args::hash(&row.pk_prf?).ok());
    key.ok_or_else(|| Failure::wrong(format!("generation {generation} has no roots yet"), "see `dstack generation list`"))
}

fn list(nodes: &Nodes) -> CommandResult {
    let generations = reported(nodes)?;
    let rows = generations.iter().map(|row| {
        let ca = if row.presents_ca { "presented" } else { "-" };
        [row.generation.to_string(), line(&row.stage), row.apps.to_string(), ca.to_owned(), line(&row.note)]
    });
    let keys =
        generations.iter().filter_map(|row| Some(format!("pk_prf of generation {}: {}\n", row.generation, line(row.pk_prf.as_ref()?))));
    Ok(table(["GENERATION", "STAGE", "APPS", "CA", "NOTE"], rows) + &String::from_iter(keys))
}
