//! `dstack recover`: the way back after the loss of too many nodes.
//!
//! Operators sign a document, new nodes start from it, and custodians deal their shares to these nodes. Source: threshold.md §7; ADR 0044.

mod description;
mod plan;
mod submit;

use clap::Subcommand;

use crate::failure::CommandResult;

pub(crate) use description::describe;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Make and sign the recovery document, from a surviving disk or a pulled copy.
    #[command(after_help = plan::HELP, mut_arg("key", |key| key.required_unless_present("rehearse")))]
    Plan(Box<plan::Arguments>),
    /// Verify another operator's recovery document, and sign it too.
    #[command(after_help = plan::APPROVE_HELP)]
    Approve(plan::Approve),
    /// Fetch the request for the custodians from the new nodes, or hand in their deals.
    #[command(after_help = submit::HELP)]
    Submit(submit::Arguments),
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Plan(arguments) => plan::run(&arguments),
        Command::Approve(arguments) => plan::approve(&arguments),
        Command::Submit(arguments) => submit::run(&arguments),
    }
}
