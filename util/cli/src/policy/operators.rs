//! `dstack policy operators`: the operators' keys and their quorums.
//!
//! Each new key needs a [`Proof`]. Checking that it belongs to its person is up to the operators who approve.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use dstack_protocol::Wire as _;
use dstack_protocol::governance::{ActionKind, Object, OperatorsBody};
use dstack_protocol::limits::APPROVALS_MAX;

use super::entry::{self, ActionArguments};
use crate::cluster::ClusterFolder;
use crate::failure::{CommandResult, Failure};
use crate::operator::proof::Proof;
use crate::operator::public_key;

pub(crate) const HELP: &str =
    "This action replaces the whole list, which `dstack cluster members` shows. It needs k approvals of the present
operators and waits for the timelock. If fewer than --approvals of the keys can sign, nothing can ever be changed
again. So the owner of each new key runs `dstack operator prove`, and everybody who signs the list needs that file.

Example: dstack policy operators --approvals 2 --revocation-approvals 1 --operator HEX,HEX --proof carol.proof --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// Public key of an operator who stays; may be repeated.
    #[arg(long = "operator", required_unless_present = "proofs", value_delimiter = ',')]
    operators: Vec<String>,
    /// File of `dstack operator prove` of an operator who joins; may be repeated.
    #[arg(long = "proof", value_name = "FILE")]
    proofs: Vec<PathBuf>,
    /// Approvals that a change needs (k).
    #[arg(long)]
    approvals: u8,
    /// Approvals that a revocation needs (r).
    #[arg(long)]
    revocation_approvals: u8,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let named = arguments.operators.iter().map(|text| public_key(text).map_err(|why| Failure::usage(why, "mend --operator")));
    let mut keys = named.collect::<Result<BTreeSet<_>, _>>()?;
    let nodes = arguments.action.connect()?;
    keys.extend(learn(&nodes.folder, &arguments.proofs)?);
    let operators = Vec::from_iter(keys);
    let hint = format!("1 <= --revocation-approvals <= --approvals <= {}, the number of different keys", operators.len());
    if operators.len() > APPROVALS_MAX {
        return Err(Failure::usage(format!("{} operators, at most {APPROVALS_MAX}", operators.len()), "name fewer keys"));
    }
    let body = OperatorsBody { k: arguments.approvals, r: arguments.revocation_approvals, operators }.encode();
    OperatorsBody::decode(&body).map_err(|error| Failure::usage(error.to_string(), hint))?;
    entry::propose(&nodes, &arguments.action, ActionKind::SetOperators, Object::Operators, body)
}

/// Verifies proof files, keeps them in the folder, and returns their keys.
pub(super) fn learn(folder: &ClusterFolder, proofs: &[PathBuf]) -> Result<Vec<[u8; 32]>, Failure> {
    let learn_one = |path: &PathBuf| {
        let proof = Proof::load(path, &folder.cluster_id)?;
        proof.remember(folder).map(|()| proof.key)
    };
    proofs.iter().map(learn_one).collect()
}

/// The difference from the operators in force, for `signer` to read. Fails if a new key has no proof.
pub(super) fn review(folder: &ClusterFolder, next: &OperatorsBody, signer: &[u8; 32]) -> CommandResult {
    let present = folder.directory.operators();
    let described = |key: &[u8; 32]| {
        let name = Proof::known(folder, key).map(|proof| format!(" {}", proof.name)).unwrap_or_default();
        format!("{}{name}{}", hex::encode(key), if key == signer { " (YOUR OWN KEY)" } else { "" })
    };
    let mut text = "compared with the operators in force:\n".to_owned();
    if (present.k, present.r) != (next.k, next.r) {
        text += &format!("- approvals     {} for a change, {} for a revocation\n", present.k, present.r);
        text += &format!("+ approvals     {} for a change, {} for a revocation\n", next.k, next.r);
    }
    for key in present.keys.iter().filter(|key| !next.operators.contains(key)) {
        text += &format!("- operator      {}\n", described(key));
    }
    for key in next.operators.iter().filter(|key| !present.keys.contains(*key)) {
        if Proof::known(folder, key).is_none() {
            let what = format!("nobody has shown that the new key {} can sign", hex::encode(key));
            return Err(Failure::wrong(what, "have its owner run `dstack operator prove`, and give that file as --proof"));
        }
        text += &format!("+ operator      {}\n", described(key));
    }
    if usize::from(next.k) == next.operators.len() {
        text += "warning: every key must sign, so after the loss of one nothing can ever be changed again\n";
    }
    Ok(text)
}
