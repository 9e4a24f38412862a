//! `dstack policy operators`: the operators' keys and their quorums.
//!
//! Each new key needs a proof that it signs. Checking that it belongs to its person is up to the operators who approve.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use dstack_protocol::Wire as _;
use dstack_protocol::governance::{ActionKind, Object, OperatorsBody};
use dstack_protocol::limits::APPROVALS_MAX;

use super::entry::{self, ActionArguments};
use super::review::learn_proofs;
use crate::failure::{CommandResult, Failure};
use crate::operator::public_key;

pub(crate) const HELP: &str =
    "This action replaces the whole list, which `dstack cluster members` shows. It needs k approvals of the present
operators and waits for the timelock. If fewer than --approvals of the keys can sign, nothing can ever be changed
again. So the owner of each new key runs `dstack operator prove`, and everybody who signs the list needs that file.
If a key leaves or --approvals rises, each signer needs so many proofs that, with their own key, they reach --approvals.

Example: dstack policy operators --approvals 2 --revocation-approvals 1 --operator HEX,HEX --proof carol.proof --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// Public key of an operator who stays; may be repeated.
    #[arg(long = "operator", required_unless_present = "proofs", value_delimiter = ',')]
    operators: Vec<String>,
    /// File of `dstack operator prove` of an operator who joins or stays; may be repeated.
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
    keys.extend(learn_proofs(&nodes.folder, &arguments.proofs)?);
    let operators = Vec::from_iter(keys);
    let hint = format!("1 <= --revocation-approvals <= --approvals <= {}, the number of different keys", operators.len());
    if operators.len() > APPROVALS_MAX {
        return Err(Failure::usage(format!("{} operators, at most {APPROVALS_MAX}", operators.len()), "name fewer keys"));
    }
    let body = OperatorsBody { k: arguments.approvals, r: arguments.revocation_approvals, operators }.encode();
    OperatorsBody::decode(&body).map_err(|error| Failure::usage(error.to_string(), hint))?;
    entry::propose(&nodes, &arguments.action, ActionKind::SetOperators, Object::Operators, body)
}
