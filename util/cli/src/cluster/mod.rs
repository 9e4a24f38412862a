//! `dstack cluster`: formation, membership, status and repair of a cluster.

pub(crate) mod backup_warning;
pub(crate) mod folder;
pub(crate) mod form;
mod init;
mod may_stop;
mod members;
mod membership;
mod overview;
mod plan;
mod refresh;
mod rejoin;
mod resume;
mod rolling;
mod root_epoch;
mod roster_draft;
pub(crate) mod status;
mod step_down;
pub(crate) mod survey;
mod verdict;

use clap::Subcommand;

use crate::failure::CommandResult;

pub(crate) use folder::{ClusterFolder, RECOVERY_FILE, current_collateral, read_recovery, with_root};
pub(crate) use init::root_key;
pub(crate) use overview::Overview;
pub(crate) use plan::read_seats;
pub(crate) use survey::seat_list;

pub(crate) const HELP: &str =
    "A node whose disk is lost keeps its seat: start it with `dstack-kms --accept-share-loss`. Another machine needs a new
seat: see `dstack cluster replace --help`.";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Verify the machines of `dstack deploy`, and make a cluster of them.
    #[command(after_help = form::HELP)]
    Form(form::Arguments),
    /// Create the genesis document of a new cluster from a plan.
    #[command(after_help = [plan::HELP, plan::CA_CHOICE].join("\n\n"))]
    Plan(plan::Arguments),
    /// Wait until all nodes attest to the new root keys, verify them, and print the pin.
    #[command(after_help = init::HELP)]
    Init(init::Arguments),
    /// Add machines as members or spares.
    #[command(after_help = membership::JOIN_HELP)]
    Join(Box<membership::Join>),
    /// Remove seats.
    #[command(after_help = membership::LEAVE_HELP)]
    Leave(membership::Leave),
    /// Put another machine in the place of a seat.
    #[command(after_help = membership::REPLACE_HELP)]
    Replace(Box<membership::Replace>),
    /// Change the address or labels of seats, or the rules for placement and spares.
    #[command(after_help = membership::SET_HELP)]
    Set(Box<membership::Set>),
    /// Let restarted nodes go on although too few others have confirmed their disks.
    #[command(after_help = resume::HELP)]
    Resume(resume::Arguments),
    /// Tell by the exit code whether the cluster can spare a node now.
    #[command(after_help = may_stop::HELP)]
    MayStop(may_stop::Arguments),
    /// Tell by the exit code whether a machine of `dstack deploy` can be deleted.
    #[command(after_help = form::may_remove::HELP)]
    MayRemove(form::may_remove::Arguments),
    /// Restart all nodes, one at a time.
    #[command(after_help = rolling::RESTART_HELP)]
    Restart(rolling::Restart),
    /// Bring all nodes to a new build, one at a time.
    #[command(after_help = rolling::UPGRADE_HELP)]
    Upgrade(rolling::Upgrade),
    /// Replace all shares now; no key changes.
    #[command(after_help = refresh::HELP)]
    Refresh(refresh::Arguments),
    /// Bring back a node that stopped on a fork.
    #[command(after_help = rejoin::HELP)]
    Rejoin(rejoin::Arguments),
    /// Print the keys to register as root epoch 0 with a dstack authority.
    #[command(after_help = root_epoch::HELP)]
    RootEpoch(root_epoch::Arguments),
    /// Show at a glance whether the cluster releases keys, and how each node does.
    #[command(after_help = status::HELP)]
    Status(status::Arguments),
    /// List the seats with their machines, and the operators.
    #[command(after_help = members::HELP)]
    Members(members::Arguments),
    /// Make the leader hand over to another node.
    #[command(after_help = step_down::HELP)]
    StepDown(step_down::Arguments),
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Form(arguments) => form::run(&arguments),
        Command::Plan(arguments) => plan::run(&arguments),
        Command::Init(arguments) => init::run(&arguments),
        Command::Join(arguments) => membership::join(&arguments),
        Command::Leave(arguments) => membership::leave(&arguments),
        Command::Replace(arguments) => membership::replace(&arguments),
        Command::Set(arguments) => membership::set(&arguments),
        Command::Resume(arguments) => resume::run(&arguments),
        Command::MayStop(arguments) => may_stop::run(&arguments),
        Command::MayRemove(arguments) => form::may_remove::run(arguments),
        Command::Restart(arguments) => rolling::restart(&arguments),
        Command::Upgrade(arguments) => rolling::upgrade(&arguments),
        Command::Refresh(arguments) => refresh::run(&arguments),
        Command::Rejoin(arguments) => rejoin::run(&arguments),
        Command::RootEpoch(arguments) => root_epoch::run(&arguments),
        Command::Status(arguments) => status::run(&arguments),
        Command::Members(arguments) => members::run(&arguments),
        Command::StepDown(arguments) => step_down::run(&arguments),
    }
}
