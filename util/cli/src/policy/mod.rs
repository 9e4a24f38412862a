//! `dstack policy`: actions of the operator quorum.
//!
//! Never: decides whether an action is valid; every node does that itself.
//! Source: architecture.md §9.

mod allow_node;
mod approve;
mod custodians;
pub(crate) mod description;
mod draft;
pub(crate) mod entry;
mod forget_keys;
mod list;
mod operators;
pub(crate) mod pending;
mod progress;
mod proposal;
mod propose;
pub(crate) mod registry;
mod resume;
mod review;
mod revoke;
pub(crate) mod roster;
mod seat_hosts;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use dstack_protocol::governance::{Entry, Object};

use self::registry::Standing;
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, block_on};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Propose an app's policy (the first one registers the app), or the policy for apps delegated to the authority.
    #[command(after_help = propose::HELP)]
    Propose(Box<propose::Arguments>),
    /// Show what a pending action does, and approve it.
    #[command(after_help = approve::HELP)]
    Approve(approve::Arguments),
    /// Allow a node measurement, before nodes of a new version are started.
    #[command(after_help = allow_node::HELP)]
    AllowNode(allow_node::Arguments),
    /// Replace the operators, or their quorums.
    #[command(after_help = operators::HELP)]
    Operators(operators::Arguments),
    /// Name the custodians of the backup, or replace them.
    #[command(after_help = custodians::HELP)]
    Custodians(custodians::Arguments),
    /// Set the hosts that a seat's server certificate may name.
    #[command(after_help = seat_hosts::HELP)]
    SeatHosts(seat_hosts::Arguments),
    /// Have an app's keys signed again after the root signed a wrong one.
    #[command(after_help = forget_keys::HELP)]
    ForgetKeys(forget_keys::Arguments),
    /// Revoke an app, measurement, platform, seat, generation or the delegation, with immediate effect.
    #[command(after_help = revoke::HELP)]
    Revoke(revoke::Arguments),
    /// Undo a revocation; needs k approvals and waits for the timelock.
    #[command(after_help = revoke::UNDO_HELP)]
    Unrevoke(revoke::Arguments),
    /// Let log time catch up after an outage of more than a day; `cluster status` shows when this is needed.
    #[command(after_help = resume::HELP)]
    Resume(resume::Arguments),
    /// Send entries that were signed offline.
    Submit(Submit),
    /// List registered apps, or with --pending the actions that wait for approvals or their timelock.
    #[command(after_help = list::HELP)]
    List(list::Arguments),
    /// Show an app's policy and version, as a quorum of nodes reports them.
    Show(Show),
}

#[derive(Args)]
pub(crate) struct Submit {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Entry files that `--sign-only` wrote, sent in this order. A proposal and its approvals are sent as one.
    #[arg(required = true)]
    entries: Vec<PathBuf>,
    #[command(flatten)]
    accepted: review::Accepted,
    /// Read the entries and print the ids of their actions, but send nothing.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct Show {
    #[command(flatten)]
    nodes: NodeArguments,
    /// App id, hex, or `delegation`.
    #[arg(value_parser = app_or_delegation)]
    app_id: Object,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Print a file to edit and give to `policy propose --file`.
    #[arg(long, conflicts_with = "json")]
    toml: bool,
}

/// Keyword that selects the delegation in place of an app id.
pub(crate) const DELEGATION: &str = "delegation";

fn app_or_delegation(text: &str) -> Result<Object, String> {
    if text == DELEGATION { Ok(Object::Delegation) } else { args::app_id(text).map(Object::App) }
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Propose(arguments) => propose::run(&arguments),
        Command::AllowNode(arguments) => allow_node::run(&arguments),
        Command::Approve(arguments) => approve::run(&arguments),
        Command::Operators(arguments) => operators::run(&arguments),
        Command::Custodians(arguments) => custodians::run(arguments),
        Command::SeatHosts(arguments) => seat_hosts::run(&arguments),
        Command::ForgetKeys(arguments) => forget_keys::run(&arguments),
        Command::Revoke(arguments) => revoke::run(&arguments, revoke::Direction::Revoke),
        Command::Unrevoke(arguments) => revoke::run(&arguments, revoke::Direction::Undo),
        Command::Resume(arguments) => resume::run(&arguments),
        Command::Submit(arguments) => submit(&arguments),
        Command::List(arguments) => list::run(&arguments),
        Command::Show(arguments) => show(&arguments),
    }
}

fn submit(arguments: &Submit) -> CommandResult {
    let nodes = Nodes::unless_offline(&arguments.nodes, arguments.dry_run)?;
    let entries = arguments.entries.iter().map(|path| entry::load(path)).collect::<Result<Vec<_>, _>>()?;
    let mut out = String::new();
    for entry in &entry::merged(entries) {
        if let (false, Entry::Propose { action, .. }) = (arguments.dry_run, entry) {
            out += &review::review_against_nodes(&nodes, action, &arguments.accepted).map_err(|it| it.with_stdout(out.clone()))?;
        }
        let state = if arguments.dry_run { "state=dry-run\n".to_owned() } else { block_on(entry::send(&nodes, entry))? };
        out += &format!("action={}\n{state}", hex::encode(entry::action_id(entry)));
    }
    Ok(out)
}

fn show(arguments: &Show) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    let standing = block_on(Standing::of(&nodes, &arguments.app_id, COMMAND_TIMEOUT))?;
    let text = match &standing.policy {
        _ if arguments.json => format!("{:#}\n", standing.json()),
        Some(policy) if arguments.toml => toml::to_string(&draft::Draft::of(&arguments.app_id, policy))
            .map_err(|error| Failure::unable(error.to_string(), "report this"))?,
        _ => standing.describe(&arguments.app_id),
    };
    standing.shown(&arguments.app_id, text)
}
