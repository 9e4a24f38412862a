//! `dstack policy custodians`: the holders of the backup, and their threshold.
//!
//! Checking that a key belongs to its person is up to the operators.

use clap::Args;
use dstack_ledger::view;
use dstack_policy::governance::{has_valid_keys, version};
use dstack_protocol::Wire as _;
use dstack_protocol::custodians::{Custodian, Custodians};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::limits::CUSTODIANS_MAX;

use super::entry::{self, ActionArguments};
use crate::args;
use crate::custodian::online;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, block_on};

pub(crate) const HELP: &str =
    "Any THRESHOLD of the custodians can restore the roots after all nodes are lost, and so can also compute every
key. Get each public key from its owner in person. This action replaces the whole list; it needs k approvals
and waits for the timelock. The nodes then make a package, which counts once THRESHOLD custodians have run
`dstack custodian prove`. Earlier packages stay readable for their custodians.

Example: dstack policy custodians --genesis cluster --threshold 2 --custodian HEX,HEX,HEX --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// Number of custodians that a recovery needs; at least 2.
    #[arg(long)]
    threshold: u8,
    /// Public key that `custodian keygen` printed; up to 7.
    #[arg(long = "custodian", required = true, value_delimiter = ',', value_parser = custodian)]
    custodians: Vec<Custodian>,
}

fn custodian(text: &str) -> Result<Custodian, String> {
    let custodian = Custodian::decode(&args::hex_bytes(text)?).ok().filter(has_valid_keys);
    custodian.ok_or_else(|| "want the 128 hex digits that `dstack custodian keygen` printed".to_owned())
}

pub(crate) fn run(Arguments { action, threshold, custodians }: Arguments) -> CommandResult {
    let body = |version| {
        let invalid =
            |what| Failure::usage(what, format!("name 2 to {CUSTODIANS_MAX} different custodians, and a threshold from 2 to their number"));
        let list = Custodians::numbered(version, threshold, custodians.iter().copied());
        let body = list.ok_or_else(|| invalid(format!("version {version} has no indices for {} custodians", custodians.len())))?.encode();
        Custodians::decode(&body).map_err(|error| invalid(error.to_string())).map(|_| body)
    };
    // A wrong list is reported before any node is asked.
    body(0)?;
    let nodes = action.connect()?;
    let base_version = match action.base_version {
        Some(version) => version,
        None => {
            let state = block_on(async { online::extract(&nodes, COMMAND_TIMEOUT).await.map_err(|error| error.failure()) })?;
            let is_same = |named: Custodians| {
                (named.threshold, named.members.len()) == (threshold, custodians.len())
                    && custodians.iter().all(|key| named.index_of(key).is_some())
            };
            if view::custodians(&state).is_some_and(is_same) {
                return Ok("these custodians are in force already\nstate=applied\n".to_owned());
            }
            version(&state.governance, &Object::Custodians)
        }
    };
    let action = ActionArguments { base_version: Some(base_version), ..action };
    entry::propose(&nodes, &action, ActionKind::SetCustodians, Object::Custodians, body(base_version)?)
}
