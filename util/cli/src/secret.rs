//! `dstack secret`: the owner's side of sealed files.
//!
//! Never: takes the cluster's public key from a node; sends a plaintext or a file key anywhere.
//! Source: docs/secrets.md; ADR 0082.

mod inspect;
mod label;
mod require;
mod seal;

use clap::Subcommand;

pub(crate) use self::label::{EncryptionPin, new_version};
use crate::failure::CommandResult;

pub(crate) const HELP: &str =
    "A sealed file is an age file that only attested guests of the named app can open. Sealing needs the cluster's
pin, and no node. `dstack build --key` seals a compose project's `secrets`, `env_file` and `.env` by itself.
Read docs/secrets.md first. Any key from `dstack operator keygen` can sign; it need not be an operator's.

Example: dstack secret seal openai-key --app shop --key owner.key < key.txt";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Encrypt and sign a file for one or more apps.
    #[command(after_help = seal::HELP)]
    Seal(seal::Seal),
    /// Print recipients with which `age` encrypts a file for apps.
    #[command(after_help = seal::RECIPIENT_HELP)]
    Recipient(seal::Recipients),
    /// Sign a file that you have encrypted with `age`.
    #[command(after_help = seal::SIGN_HELP)]
    Sign(seal::Sign),
    /// Show who can open a file, and whether its signature holds.
    Inspect(inspect::Arguments),
    /// Propose that older versions of a file no longer open, which completes a rotation.
    #[command(after_help = require::HELP)]
    Require(require::Arguments),
    /// List the audit log's records of the openings of a file.
    #[command(after_help = crate::audit::openings::HELP)]
    Openings(crate::audit::openings::Arguments),
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Seal(arguments) => seal::seal(&arguments),
        Command::Recipient(arguments) => seal::recipients(&arguments),
        Command::Sign(arguments) => seal::sign(&arguments),
        Command::Inspect(arguments) => inspect::run(&arguments),
        Command::Require(arguments) => require::run(&arguments),
        Command::Openings(arguments) => crate::audit::openings::run(&arguments),
    }
}
