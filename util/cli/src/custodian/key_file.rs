//! A custodian's key file: one line with a seed, encrypted in the age format.
//!
//! The line alone is accepted too, so that `age -d` can open the file with any of its plugins.

mod encrypted;

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::Wire as _;
use dstack_secret::Secret;
use dstack_threshold::custodian_key::CustodianKey;

pub(super) use self::encrypted::{Keygen, generate};
use crate::failure::Failure;
use crate::files;

pub(super) const HELP: &str = "Asks for a passphrase, unless --recipient or --passphrase-file is given. Hand the printed public key to the
operators. Keep copies of the file away from the cluster and from the other custodians.

`age -d` opens the file too. To use a hardware token, encrypt its content again with age and the token's
plugin, and give `--key <(age -d …) --memory FILE` to the other commands.

Example: dstack custodian keygen --out carol.age";

const PREFIX: &[u8] = b"DSTACK-CUSTODIAN-KEY-1 ";
const FILE_BYTES_MAX: usize = 64 * 1024;

#[derive(Args)]
pub(crate) struct KeyFile {
    /// Custodian's key file.
    #[arg(long)]
    pub(super) key: PathBuf,
    /// File with the age identity that the key file is encrypted to.
    #[arg(long, conflicts_with = "passphrase_file")]
    identity: Option<PathBuf>,
    /// Read the passphrase from the first line of this file.
    #[arg(long)]
    passphrase_file: Option<PathBuf>,
}

impl KeyFile {
    pub(super) fn open(&self) -> Result<CustodianKey, Failure> {
        let file = files::read_secret(&self.key, FILE_BYTES_MAX)?;
        let line = if file.expose(|bytes| bytes.starts_with(PREFIX)) { file } else { file.expose(|bytes| self.decrypt(bytes))? };
        let seed = line.expose(|line| {
            let digits = line.strip_prefix(PREFIX).unwrap_or_default().trim_ascii();
            Secret::try_from_fn(|seed| hex::decode_to_slice(digits, seed))
        });
        Ok(CustodianKey::new(&seed.map_err(|_| self.unopened("it holds no custodian key"))?))
    }

    fn unopened(&self, why: impl std::fmt::Display) -> Failure {
        let hint = "give the file that `dstack custodian keygen` made, with its passphrase or with --identity";
        Failure::wrong(format!("cannot open {}: {why}", self.key.display()), hint)
    }
}

pub(super) fn public_line(key: &CustodianKey) -> String {
    format!("custodian={}\n", hex::encode(key.public().encode()))
}

pub(super) fn random<const N: usize>() -> Result<Secret<N>, Failure> {
    Secret::try_from_fn(|bytes| getrandom::fill(bytes))
        .map_err(|error| Failure::unable(format!("no randomness: {error}"), "see the operating system's log"))
}
