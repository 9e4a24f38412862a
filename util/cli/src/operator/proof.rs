//! `dstack operator prove`: proof of possession of an operator's key, with the name that its holder goes by.
//!
//! A list of operators in which too few keys can sign locks the cluster for ever. So whoever signs such a list first verifies a proof for
//! each new key, and for enough of those that stay. The genesis folder keeps the proofs that it has seen, and so knows those operators by name.
//!
//! Never: shows who holds a key. Anybody can give any name, so a proof must come from its owner by a way that the operators trust.

use std::path::{Path, PathBuf};

use clap::Args;
use dstack_protocol::ClusterId;
use dstack_runtime::clock::{Clock as _, SystemClock};
use dstack_threshold::node_key::verify;

use super::{Consent, OperatorKey};
use crate::cluster::ClusterFolder;
use crate::context::GenesisArgument;
use crate::failure::{CommandResult, Failure};
use crate::files;

pub(super) const HELP: &str =
    "Give the file to each present operator, for the --proof of `dstack policy operators` and `dstack policy approve`.
It holds no secret, and is valid for 30 days and this cluster only. No node is asked.

Example: dstack operator prove --genesis cluster --key carol.key --name carol --out carol.proof";

const LABEL: &[u8] = b"DKMS-V1-OPERATOR-PROOF";
const FILE_BYTES_MAX: usize = 512;
/// An older proof still gives a name, but its key may have been lost since.
const AGE_DAYS_MAX: u64 = 30;
/// The directory of the genesis folder that has the known proofs.
const KNOWN: &str = "operators";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    genesis: GenesisArgument,
    /// Your key file.
    #[arg(long, env = crate::context::KEY_VARIABLE, hide_env_values = true)]
    key: PathBuf,
    /// The name that the other operators are shown.
    #[arg(long, value_parser = name)]
    name: String,
    /// Proof file to create.
    #[arg(long)]
    out: PathBuf,
}

/// A verified proof.
pub(crate) struct Proof {
    pub(crate) name: String,
    pub(crate) key: [u8; 32],
    /// The day on which it was made, counted from 1970.
    day: u64,
    signature: [u8; 64],
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let (folder, key) = (arguments.genesis.folder()?, OperatorKey::load(&arguments.key)?);
    // The signature authorizes nothing, so there is nothing to confirm.
    let day = today();
    let signature = key.sign(&signed_bytes(&folder.cluster_id, day, &arguments.name), &Consent(())).sig;
    let proof = Proof { name: arguments.name.clone(), key: key.public_key(), day, signature };
    files::write_new(&arguments.out, proof.text().as_bytes())?;
    Ok(key.line())
}

impl Proof {
    pub(crate) fn load(path: &Path, cluster_id: &ClusterId) -> Result<Self, Failure> {
        let invalid = || {
            let what = format!("{} is no proof of a key for cluster {cluster_id}", path.display());
            Failure::wrong(what, "have its owner run `dstack operator prove` with this cluster's genesis folder")
        };
        let proof = Self::parse(&files::read_text(path, FILE_BYTES_MAX)?).ok_or_else(invalid)?;
        verify(&proof.key, &signed_bytes(cluster_id, proof.day, &proof.name), &proof.signature).then_some(proof).ok_or_else(invalid)
    }

    /// The proof that the folder has for `key`.
    pub(crate) fn known(folder: &ClusterFolder, key: &[u8; 32]) -> Option<Self> {
        Self::load(&known_path(folder, key), &folder.cluster_id).ok().filter(|proof| proof.key == *key)
    }

    pub(crate) fn is_recent(&self) -> bool {
        today().abs_diff(self.day) <= AGE_DAYS_MAX
    }

    pub(crate) fn remember(&self, folder: &ClusterFolder) -> Result<(), Failure> {
        files::make_folder(&folder.dir.join(KNOWN))?;
        files::replace(&known_path(folder, &self.key), self.text().as_bytes())
    }

    fn text(&self) -> String {
        format!("{} {} {} {}\n", self.name, hex::encode(self.key), self.day, hex::encode(self.signature))
    }

    fn parse(text: &str) -> Option<Self> {
        let [name, key, day, signature] = Vec::from_iter(text.split_whitespace()).try_into().ok()?;
        let (name, key) = (self::name(name).ok()?, super::public_key(key).ok()?);
        Some(Self { name, key, day: day.parse().ok()?, signature: hex::FromHex::from_hex(signature).ok()? })
    }
}

fn known_path(folder: &ClusterFolder, key: &[u8; 32]) -> PathBuf {
    folder.dir.join(KNOWN).join(format!("{}.proof", hex::encode(key)))
}

/// Ed25519 hashes the public key into the signature, so the message need not name it.
fn signed_bytes(cluster_id: &ClusterId, day: u64, name: &str) -> Vec<u8> {
    [LABEL, &cluster_id.0, &day.to_be_bytes(), name.as_bytes()].concat()
}

fn today() -> u64 {
    SystemClock::new().now().0 / 86_400_000
}

fn name(text: &str) -> Result<String, String> {
    let fits = (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_@".contains(&byte));
    fits.then(|| text.to_owned()).ok_or_else(|| "want 1 to 64 letters, digits and the characters . - _ @".to_owned())
}
