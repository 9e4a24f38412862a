//! `dstack chain`: the contracts that decide about apps, their owners, and the cluster's use of them.
//!
//! Never: believes one provider where several are given; takes a provider or a chain's state from a node. Source: ADR 0069.

mod check;
mod explain;
mod govern;
mod propose;
mod show;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use dstack_authority::AuthorityError;
use dstack_authority::chain::{Chain, History, Panel, ProviderUrl};
use dstack_onchain::transaction::{Account, Call, Envelope, safe_batch};
use dstack_onchain::{Address, CallError};
use dstack_protocol::Wire as _;
use dstack_protocol::chain::{ChainSettings, Grant, View};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_STATUS;
use dstack_secret::Secret;
use serde_json::{Value, json};

use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, Nodes, block_on};
use crate::policy::entry::ActionArguments;
use crate::waiting::Waiting;
use crate::{args, files};

pub(crate) const HELP: &str = "Give your own JSON-RPC providers with --provider, or in DSTACK_PROVIDERS, where their keys stay out of the
process list. A majority of them must answer alike. docs/governance.md shows the commands in order.

Example: dstack chain show --genesis cluster --app-id APP";

const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a sent transaction is waited for, seconds.
const MINING_S_MAX: u32 = 180;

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

fn majority(count: usize) -> u8 {
    u8::try_from(count / 2 + 1).unwrap_or(u8::MAX)
}

impl From<AuthorityError> for Failure {
    fn from(error: AuthorityError) -> Self {
        match error {
            AuthorityError::Address { .. } => Self::usage(error.to_string(), "give each provider once, as an https URL"),
            AuthorityError::NoContract { .. } => Self::wrong(error.to_string(), "check the address, and the providers' chain"),
            _ => Self::unable(line(&error.to_string()), "test the providers with `dstack chain check`"),
        }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self::usage(error.to_string(), "`dstack chain propose --help` shows the form of arguments")
    }
}

#[derive(Args)]
struct Providers {
    /// URL of a JSON-RPC provider; give several.
    #[arg(long, value_name = "URL", env = "DSTACK_PROVIDERS", hide_env_values = true, value_delimiter = ',', required = true)]
    provider: Vec<String>,
}

/// A chain as a majority of the user's providers shows it.
struct Reading {
    chain: Chain,
    chain_id: u64,
    panel: Panel,
    view: View,
}

/// The URLs are parsed here, because clap would print a wrong one with its key.
fn chain_of(urls: &[String]) -> Result<Chain, Failure> {
    let urls = urls.iter().map(|url| Ok((url.parse::<ProviderUrl>()?, None)));
    Ok(Chain::new(urls.collect::<Result<Vec<_>, Failure>>()?, TIMEOUT)?)
}

impl Reading {
    /// Reads the chain with this id, or the one that a majority serves.
    fn new(chain: Chain, chain_id: Option<u64>, grant: Grant) -> Result<Self, Failure> {
        let mut waiting = Waiting::new();
        waiting.on("the providers");
        let (quorum, mut votes, mut faults) = (usize::from(majority(chain.providers().len())), BTreeMap::<_, usize>::new(), Vec::new());
        for provider in chain.providers().iter().filter(|_| chain_id.is_none()) {
            match provider.request_number("eth_chainId", &json!([])) {
                Ok(id) => *votes.entry(id).or_default() += 1,
                Err(error) => faults.push(error.to_string()),
            }
        }
        let no_majority = || AuthorityError::Chain(format!("no {quorum} providers serve one chain: {votes:?} {}", faults.join("; ")));
        let chain_id = chain_id.or_else(|| votes.iter().find(|(_, count)| **count >= quorum).map(|(id, _)| *id)).ok_or_else(no_majority)?;
        let panel = Panel::new(chain.providers().to_vec(), quorum, chain_id);
        Ok(Self { view: panel.observe(grant, None)?, chain, chain_id, panel })
    }

    fn of(providers: &Providers) -> Result<Self, Failure> {
        Self::new(chain_of(&providers.provider)?, None, Grant::Head)
    }

    fn history(&self, manager: Address) -> Result<History, Failure> {
        let mut history = History::new(manager);
        history.update(&self.panel, &self.view)?;
        Ok(history)
    }
}

/// The chain that a quorum of nodes has in force.
fn settings_of(nodes: &Nodes) -> Result<ChainSettings, Failure> {
    let read = |body: &[u8]| Some(serde_json::from_slice::<Value>(body).ok()?.pointer("/chain/settings").cloned());
    let encoded = block_on(async { nodes.agreed(PATH_STATUS, COMMAND_TIMEOUT, read).await.map_err(|error| error.failure()) })?;
    let settings = encoded.and_then(|encoded| ChainSettings::decode(&hex::decode(encoded.as_str()?).ok()?).ok());
    settings.ok_or_else(|| Failure::wrong("the cluster has no chain", "operators name one with `dstack chain set`"))
}

/// Where prepared calls go.
#[derive(Args)]
#[group(required = true, multiple = false)]
struct Destination {
    /// Write them for Safe's transaction builder.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Send them through the first provider, signed by the secp256k1 key in this file, which has 64 hex digits.
    #[arg(long, value_name = "FILE")]
    send_with: Option<PathBuf>,
}

impl Destination {
    fn deliver(&self, reading: &Reading, name: &str, calls: &[Call]) -> CommandResult {
        match (&self.out, &self.send_with) {
            (Some(path), _) => write(reading, path, name, calls),
            (None, key_file) => {
                let account = account(key_file.as_deref().unwrap_or(Path::new("")))?;
                calls.iter().try_fold(String::new(), |out, call| match send(reading, &account, call) {
                    Ok(hash) => Ok(format!("{out}{}transaction={hash}\n", shown(call))),
                    Err(failure) => Err(failure.with_stdout(out)),
                })
            }
        }
    }
}

/// A call in words, with the calldata unless it is too long to compare on a wallet.
fn shown(call: &Call) -> String {
    let data = if call.data.len() <= 356 { format!("0x{}", hex::encode(&call.data)) } else { format!("({} bytes)", call.data.len()) };
    format!("call: {}\n  to={} data={data}\n", call.meaning, call.to)
}

fn write(reading: &Reading, path: &Path, name: &str, calls: &[Call]) -> CommandResult {
    files::replace(path, format!("{:#}\n", safe_batch(reading.chain_id, name, calls)).as_bytes())?;
    Ok(format!("{}file={}\n", String::from_iter(calls.iter().map(shown)), path.display()))
}

fn account(path: &Path) -> Result<Account, Failure> {
    let text = files::read_secret(path, 128)?;
    let digits = |key: &mut [u8; 32]| text.expose(|text| hex::decode_to_slice(text.strip_prefix(b"0x").unwrap_or(text).trim_ascii(), key));
    let account = Secret::try_from_fn(digits).ok().and_then(|key| Account::new(&key).ok());
    account.ok_or_else(|| Failure::wrong(format!("{} has no secp256k1 key", path.display()), "give a file with its 64 hex digits"))
}

/// Sends a call that succeeds in a trial, and waits until a majority of the providers has its block. It returns the transaction's hash.
fn send(reading: &Reading, account: &Account, call: &Call) -> Result<String, Failure> {
    const GAS_PRICE_MAX: u64 = 500_000_000_000;
    let provider = reading.chain.providers().first().ok_or_else(|| Failure::usage("no provider is given", "give --provider"))?;
    let (from, prefixed) = (account.address().to_string(), |bytes: &[u8]| format!("0x{}", hex::encode(bytes)));
    let trial = json!([{"from": from, "to": call.to.to_string(), "data": prefixed(&call.data)}]);
    let gas = provider.request_number("eth_estimateGas", &trial).map_err(|error| {
        let outcome = reading.panel.head().and_then(|head| reading.panel.run(&head, account.address(), call.to, &call.data));
        outcome.ok().and_then(|outcome| propose::failure_of(&outcome)).unwrap_or_else(|| error.into())
    })?;
    let envelope = Envelope {
        chain_id: reading.chain_id,
        nonce: provider.request_number("eth_getTransactionCount", &json!([from, "pending"]))?,
        gas_price: provider.request_number("eth_gasPrice", &json!([]))?.saturating_mul(2),
        gas: gas.saturating_add(gas / 4),
    };
    // One provider could otherwise spend the account's balance on a fee.
    if envelope.gas_price > GAS_PRICE_MAX || envelope.gas > 10_000_000 {
        let what = format!("{} asks for {} gas at {} wei", provider.host(), envelope.gas, envelope.gas_price);
        return Err(Failure::wrong(what, "use another provider, or --out and a wallet"));
    }
    let signed = account.sign(call, envelope);
    let (hash, mut waiting) = (dstack_onchain::keccak256(&signed).to_string(), Waiting::new());
    provider.request("eth_sendRawTransaction", &json!([prefixed(&signed)]))?;
    for _ in 0..MINING_S_MAX * 4 {
        waiting.on(format!("the block of {hash}"));
        match reading.panel.has_succeeded(&hash) {
            Ok(true) => return Ok(hash),
            Ok(false) => return Err(Failure::wrong(format!("the transaction {hash} has failed"), "the contract has changed meanwhile; try again")),
            Err(_) => std::thread::sleep(Duration::from_millis(250)),
        }
    }
    Err(Failure::unable(format!("the providers show no block with {hash}"), "look it up before you send it again"))
}
