//! The chain as the user's own providers show it, and the cluster's settings for it.

use std::sync::mpsc;
use std::time::Duration;

use clap::Args;
use dstack_authority::AuthorityError;
use dstack_authority::chain::ProviderUrl;
use dstack_chain::{Chain, History, Panel};
use dstack_onchain::{Address, CallError};
use dstack_protocol::Wire as _;
use dstack_protocol::chain::{ChainSettings, Grant, View};
use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_STATUS;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::nodes::{COMMAND_TIMEOUT, Nodes, block_on};
use crate::waiting::Waiting;

pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn majority(count: usize) -> u8 {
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
pub(super) struct Providers {
    /// URL of a JSON-RPC provider; give several.
    #[arg(long, value_name = "URL", env = "DSTACK_PROVIDERS", hide_env_values = true, value_delimiter = ',', required = true)]
    pub(super) provider: Vec<String>,
}

/// A chain as a majority of the user's providers shows it.
pub(super) struct Reading {
    pub(super) chain: Chain,
    pub(super) chain_id: u64,
    pub(super) panel: Panel,
    pub(super) view: View,
}

/// The URLs are parsed here, because clap would print a wrong one with its key.
pub(super) fn chain_of(urls: &[String]) -> Result<Chain, Failure> {
    let urls = urls.iter().map(|url| Ok((url.parse::<ProviderUrl>()?, None)));
    Ok(Chain::new(urls.collect::<Result<Vec<_>, Failure>>()?, TIMEOUT)?)
}

/// The first chain that a quorum says it serves. A silent provider does not hold up an urgent command.
fn chain_id_of(chain: &Chain, quorum: usize) -> Result<u64, AuthorityError> {
    let (sender, answers) = mpsc::sync_channel(chain.providers().len());
    for (provider, sender) in chain.providers().iter().cloned().zip(std::iter::repeat(sender)) {
        // Without a thread, the provider counts as silent.
        let _ = std::thread::Builder::new().spawn(move || sender.send(provider.request_number("eth_chainId", &json!([]))));
    }
    let (mut ids, mut faults) = (Vec::new(), Vec::new());
    for answer in answers {
        match answer {
            Ok(id) if ids.iter().filter(|other| **other == id).count() + 1 >= quorum => return Ok(id),
            Ok(id) => ids.push(id),
            Err(error) => faults.push(error.to_string()),
        }
    }
    Err(AuthorityError::Chain(format!("no {quorum} providers serve one chain: {ids:?} {}", faults.join("; "))))
}

impl Reading {
    /// Reads the chain with this id, or the one that a majority serves.
    pub(super) fn new(chain: Chain, chain_id: Option<u64>, grant: Grant) -> Result<Self, Failure> {
        let mut waiting = Waiting::new();
        waiting.on("the providers");
        let quorum = usize::from(majority(chain.providers().len()));
        let chain_id = chain_id.map_or_else(|| chain_id_of(&chain, quorum), Ok)?;
        let panel = Panel::new(chain.providers().to_vec(), quorum, chain_id);
        Ok(Self { view: panel.current(grant)?, chain, chain_id, panel })
    }

    pub(super) fn of(providers: &Providers) -> Result<Self, Failure> {
        Self::new(chain_of(&providers.provider)?, None, Grant::Head)
    }

    pub(super) fn history(&self, manager: Address) -> Result<History, Failure> {
        let mut history = History::new(manager);
        history.update(&self.panel, &self.view)?;
        Ok(history)
    }
}

/// The chain that a quorum of nodes has in force.
pub(super) fn settings_of(nodes: &Nodes) -> Result<ChainSettings, Failure> {
    let read = |body: &[u8]| Some(serde_json::from_slice::<Value>(body).ok()?.pointer("/chain/settings").cloned());
    let encoded = block_on(async { nodes.agreed(PATH_STATUS, COMMAND_TIMEOUT, read).await.map_err(|error| error.failure()) })?;
    let settings = encoded.and_then(|encoded| ChainSettings::decode(&hex::decode(encoded.as_str()?).ok()?).ok());
    settings.ok_or_else(|| Failure::wrong("the cluster has no chain", "operators name one with `dstack chain set`"))
}
