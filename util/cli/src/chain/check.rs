//! `dstack chain check`: the test of providers for all that a node needs.

use std::time::Instant;

use dstack_authority::AuthorityError;
use dstack_chain::{Panel, Provider, SETTLED_LAG_S_MAX};
use dstack_onchain::{Address, address};
use dstack_protocol::chain::Grant;
use dstack_protocol::printable::line;
use dstack_runtime::clock::{Clock as _, SystemClock};
use serde_json::json;

use super::reading::{Reading, chain_of};
use crate::failure::{CommandResult, Failure};
use crate::table::table;

/// Number of blocks before the newest whose state a provider must prove.
const PROOF_WINDOW: u64 = 8;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// URLs of the providers.
    #[arg(env = "DSTACK_PROVIDERS", hide_env_values = true, value_delimiter = ',', required = true)]
    url: Vec<String>,
    /// The contract whose code and storage they must prove. Give the KMS contract, because the default has no storage.
    #[arg(long, value_parser = address, value_name = "ADDRESS", default_value = "0x4e59b44847b379578588920ca78fbf26c0b4956c")]
    contract: Address,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let reading = Reading::new(chain_of(&arguments.url)?, None, Grant::Head)?;
    let (mut rows, mut faults) = (Vec::new(), Vec::new());
    for provider in reading.chain.providers() {
        let row = examine(&reading, provider, arguments.contract).unwrap_or_else(|error| {
            faults.push(line(&error.to_string()));
            ["unfit", "-", "-", "-"].map(str::to_owned)
        });
        let [state, block, time, finalized] = row;
        rows.push([provider.host().to_owned(), state, block, time, finalized]);
    }
    let (head, now_s) = (reading.view.head, SystemClock::new().now().0 / 1000);
    let mut out = format!("chain_id={} block={} age_s={}\n", reading.chain_id, head.number, now_s.saturating_sub(head.time));
    out += &table(["HOST", "STATE", "BLOCK", "PROOF", "FINALIZED STATE"], rows);
    if reading.chain.providers().len() < 3 {
        out += "warning: with fewer than three providers, one of them can stop a node or deceive it\n";
    }
    match faults.is_empty() {
        true => Ok(out),
        false => Err(Failure::wrong(faults.join("\n"), "give the nodes other providers").with_stdout(out)),
    }
}

/// A node needs equal blocks, logs, and proofs by block hash for as long as a view serves. Only `--grant finalized` needs the older state.
fn examine(reading: &Reading, provider: &std::sync::Arc<Provider>, contract: Address) -> Result<[String; 4], AuthorityError> {
    let (alone, view) = (|| Panel::new(vec![provider.clone()], 1, reading.chain_id), &reading.view);
    alone().confirm(Grant::Head, view, None, 0).map_err(|error| AuthorityError::Chain(format!("{}: {error}", provider.host())))?;
    let head = format!("{:#x}", view.head.number);
    provider.request("eth_getLogs", &json!([{"address": contract.to_string(), "fromBlock": head, "toBlock": head}]))?;
    // Each panel has its own cache.
    let prove = |block| alone().implementation(block, contract);
    alone().code(&view.head, contract)?;
    let (earlier, begun) = (alone().block(view.head.number.saturating_sub(PROOF_WINDOW).max(1))?, Instant::now());
    prove(&view.head)?;
    let time = format!("{} ms", begun.elapsed().as_millis());
    prove(&earlier).map_err(|error| AuthorityError::Chain(format!("{error}; it must keep the state of {PROOF_WINDOW} earlier blocks")))?;
    // A view may have an older settled block, and then serves for a while.
    let (blocks, seconds) = (view.head.number.saturating_sub(view.settled.number), view.head.time.saturating_sub(view.settled.time));
    let depth = (SETTLED_LAG_S_MAX + 60).saturating_mul(blocks) / seconds.max(1);
    let oldest = alone().block(view.settled.number.saturating_sub(depth).max(1))?;
    Ok(["ok".to_owned(), alone().head()?.number.to_string(), time, if prove(&oldest).is_ok() { "yes" } else { "no" }.to_owned()])
}
