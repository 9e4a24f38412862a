//! `dstack audit`: verification, archiving and pruning of the audit log.
//!
//! The rules of a log belong to the audit crate, and its file format to the storage crate. Source: ADR 0006, ADR 0051.

mod archive;
pub(crate) mod openings;
pub(crate) mod prune;
pub(crate) mod remote;
mod replay;
mod verify;
#[cfg(feature = "chain")]
mod witnesses;

use clap::Subcommand;

use crate::failure::CommandResult;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Verify an archive or a node's whole log offline: records, bodies, log time, admissions and cosigned tree heads.
    #[command(after_help = verify::HELP)]
    Verify(verify::Arguments),
    /// Copy the log from the nodes into an archive, or bring an archive up to date.
    #[command(after_help = archive::HELP)]
    Archive(archive::Arguments),
    /// Propose that the nodes delete old records that an archive holds.
    #[command(after_help = prune::HELP)]
    Prune(prune::Arguments),
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Verify(arguments) => verify::run(&arguments),
        Command::Archive(arguments) => archive::run(&arguments),
        Command::Prune(arguments) => prune::run(&arguments),
    }
}
