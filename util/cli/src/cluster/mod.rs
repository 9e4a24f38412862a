//! `dstack cluster`: formation, status and recovery of a cluster.

mod folder;
mod init;
mod plan;
mod rejoin;
mod status;

use clap::Subcommand;

use crate::failure::CommandResult;

pub(crate) use folder::{ClusterFolder, current_collateral, with_root};
pub(crate) use init::root_key;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Create the genesis document of a new cluster from a plan.
    #[command(after_help = plan::HELP)]
    Plan(plan::Arguments),
    /// Wait until all nodes attest to the new root keys, verify them, and print the pin.
    #[command(after_help = init::HELP)]
    Init(init::Arguments),
    /// Bring back a node that stopped on a fork.
    #[command(after_help = rejoin::HELP)]
    Rejoin(rejoin::Arguments),
    /// Show the status that each node reports.
    #[command(after_help = status::HELP)]
    Status(status::Arguments),
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Plan(arguments) => plan::run(&arguments),
        Command::Init(arguments) => init::run(&arguments),
        Command::Rejoin(arguments) => rejoin::run(&arguments),
        Command::Status(arguments) => status::run(&arguments),
    }
}
