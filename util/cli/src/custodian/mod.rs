//! `dstack custodian`: the commands of a person who holds a share of the backup.
//!
//! Never: prints or stores a share; it exists in memory while `prove` or `deal` runs.
//! Source: threshold.md §7; ADR 0043.

mod deal;
mod key_file;
mod memory;
pub(crate) mod online;
mod prove;
pub(crate) mod request;
#[cfg(test)]
mod tests;
mod verification;

use clap::Subcommand;
use dstack_runtime::hardening::{Hardening, harden};

use crate::failure::CommandResult;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Generate an encrypted key file and print its public key.
    #[command(after_help = key_file::HELP)]
    Keygen(key_file::Keygen),
    /// Print the public key of a key file.
    PublicKey(key_file::KeyFile),
    /// Check this custodian's shares of the backup, and record that in the log.
    #[command(after_help = prove::HELP)]
    Prove(prove::Arguments),
    /// Verify a request for a recovery, and deal this custodian's shares to the new nodes. Works offline.
    #[command(after_help = deal::HELP)]
    Deal(deal::Arguments),
}

pub(crate) fn run(command: Command) -> CommandResult {
    // A core dump would contain the key.
    harden(Hardening { lock_memory: false, inspectable: false });
    match command {
        Command::Keygen(arguments) => key_file::generate(&arguments),
        Command::PublicKey(file) => file.open().map(|key| key_file::public_line(&key)),
        Command::Prove(arguments) => prove::run(&arguments),
        Command::Deal(arguments) => deal::run(&arguments),
    }
}
