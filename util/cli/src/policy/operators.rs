//! `dstack policy operators`: the operators' keys and their quorums.
//!
//! Checking that a key belongs to its person is up to the operators who approve.

use std::collections::BTreeSet;

use clap::Args;
use dstack_protocol::Wire as _;
use dstack_protocol::governance::{ActionKind, Object, OperatorsBody};
use dstack_protocol::limits::APPROVALS_MAX;

use super::entry::ActionArguments;
use crate::args;
use crate::failure::{CommandResult, Failure};

pub(crate) const HELP: &str =
    "This action replaces the whole list, which `dstack cluster members` shows. It needs k approvals of the present
operators and waits for the timelock. Get each public key from its owner in person: if fewer than --approvals
of the new keys can sign, nothing can ever be changed again.

Example: dstack policy operators --approvals 2 --revocation-approvals 1 --operator HEX,HEX,HEX --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// Public key that `operator keygen` printed; may be repeated.
    #[arg(long = "operator", required = true, value_delimiter = ',', value_parser = args::hash)]
    operators: Vec<[u8; 32]>,
    /// Approvals that a change needs (k).
    #[arg(long)]
    approvals: u8,
    /// Approvals that a revocation needs (r).
    #[arg(long)]
    revocation_approvals: u8,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let operators = Vec::from_iter(arguments.operators.iter().copied().collect::<BTreeSet<_>>());
    let hint = format!("1 <= --revocation-approvals <= --approvals <= {}, the number of different keys", operators.len());
    if operators.len() > APPROVALS_MAX {
        return Err(Failure::usage(format!("{} operators, at most {APPROVALS_MAX}", operators.len()), "name fewer keys"));
    }
    let body = OperatorsBody { k: arguments.approvals, r: arguments.revocation_approvals, operators }.encode();
    OperatorsBody::decode(&body).map_err(|error| Failure::usage(error.to_string(), hint))?;
    arguments.action.propose(ActionKind::SetOperators, Object::Operators, body)
}
