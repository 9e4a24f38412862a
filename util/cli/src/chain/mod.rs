//! `dstack chain`: the contracts that decide about apps, their owners, and the cluster's use of them.
//!
//! Never: believes one provider where several are given; takes a provider or a chain's state from a node. Source: ADR 0069.

mod check;
mod destination;
mod explain;
mod govern;
mod propose;
mod reading;
mod register_app;
mod show;

use std::time::Duration;

use clap::{Args, Subcommand};
use dstack_onchain::Address;
use dstack_protocol::Wire as _;
use dstack_protocol::chain::{ChainSettings, Grant};
use dstack_protocol::governance::{ActionKind, Object};

use self::reading::majority;
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::policy::entry::ActionArguments;

pub(crate) const HELP: &str = "Give your own JSON-RPC providers with --provider, or in DSTACK_PROVIDERS, where their keys stay out of the
process list. A majority of them must answer alike. docs/governance.md shows the commands in order.

Example: dstack chain show --genesis cluster --app-id APP";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Test providers for all that a node needs of them.
    Check(check::Arguments),
    /// Have the nodes ask a contract in place of their webhooks. It takes k approvals and the timelock.
    Set(SetArguments),
    /// Give contracts to a new AccessManager, under which additions wait and a guardian can remove and cancel.
    Govern(govern::Arguments),
    /// Prepare or send a call of a contract's owner.
    #[command(after_help = propose::HELP)]
    Propose(propose::Arguments),
    /// Create the contract of a new app, or register an existing one, and print the app's id.
    #[command(after_help = register_app::HELP)]
    RegisterApp(register_app::Arguments),
    /// Ask the cluster's contract about a guest, and show its reason and the call that mends it.
    Explain(explain::Arguments),
    /// Show the cluster's chain, each node's view and providers, the contracts' owners, and the calls that wait.
    Show(show::Arguments),
    /// Show the owners of contracts and the calls that wait, without a cluster.
    Owners(show::OwnersArguments),
}

#[derive(Args)]
pub(crate) struct SetArguments {
    /// Id of the chain, as `dstack chain check` prints it.
    #[arg(long, required_unless_present = "none")]
    chain_id: Option<u64>,
    /// Address of the DstackKms contract.
    #[arg(long, value_parser = dstack_onchain::address, value_name = "ADDRESS", required_unless_present = "none")]
    contract: Option<Address>,
    /// The 1 to 8 hosts at which nodes may have providers. Whoever runs a quorum of them decides about apps.
    #[arg(long, value_delimiter = ',', required_unless_present = "none")]
    host: Vec<String>,
    /// Number of a node's providers that must answer alike [default: a majority of the hosts]
    #[arg(long)]
    quorum: Option<u8>,
    /// Releases stop when the newest block is this old: 5s to 5m.
    #[arg(long, default_value = "30s", value_parser = args::duration)]
    age: Duration,
    /// A removal counts at most one block time and this long after its block: 1s to 1m.
    #[arg(long, default_value = "5s", value_parser = args::duration)]
    renew: Duration,
    /// head, or else safe or finalized: a guest must then be allowed in that block too.
    #[arg(long, default_value = "head", value_parser = |text: &str| Grant::from_name(text).ok_or("want head, safe or finalized"))]
    grant: Grant,
    /// End the use of a chain. Nodes then ask their webhooks again.
    #[arg(long, conflicts_with_all = ["chain_id", "contract", "host"])]
    none: bool,
    #[command(flatten)]
    action: ActionArguments,
}

pub(crate) fn run(command: Command) -> CommandResult {
    match command {
        Command::Check(arguments) => check::run(&arguments),
        Command::Set(arguments) => set(arguments),
        Command::Govern(arguments) => govern::run(&arguments),
        Command::Propose(arguments) => propose::run(&arguments),
        Command::RegisterApp(arguments) => register_app::run(&arguments),
        Command::Explain(arguments) => explain::run(&arguments),
        Command::Show(arguments) => show::run(&arguments),
        Command::Owners(arguments) => show::owners(&arguments),
    }
}

fn set(SetArguments { chain_id, contract, mut host, quorum, age, renew, grant, action, .. }: SetArguments) -> CommandResult {
    let Some((chain_id, contract)) = chain_id.zip(contract) else { return action.propose(ActionKind::SetChain, Object::Chain, Vec::new()) };
    host.sort_unstable();
    host.dedup();
    if host.len() > 8 || !host.iter().all(|host| dstack_protocol::sign::host_is_well_formed(host)) {
        return Err(Failure::usage("--host takes 1 to 8 host names in lower case", "give rpc.example, and not its URL"));
    }
    let settings = ChainSettings {
        chain_id,
        kms_contract: contract.into_array(),
        age_s: age.as_secs().try_into().unwrap_or(u16::MAX),
        renew_s: renew.as_secs().try_into().unwrap_or(u8::MAX),
        grant,
        quorum: quorum.unwrap_or_else(|| majority(host.len())),
        hosts: host,
    };
    settings.check().map_err(|error| Failure::usage(error.to_string(), "`dstack chain set --help` has the ranges"))?;
    action.propose(ActionKind::SetChain, Object::Chain, settings.encode())
}
