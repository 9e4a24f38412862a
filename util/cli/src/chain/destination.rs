//! Prepared calls as a file for a Safe, or as transactions of a plain key.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use dstack_onchain::abi::revert_reason;
use dstack_onchain::evm::Outcome;
use dstack_onchain::transaction::{Account, Call, Envelope, safe_batch};
use dstack_protocol::printable::line;
use dstack_secret::Secret;
use serde_json::json;

use super::reading::Reading;
use crate::failure::{CommandResult, Failure};
use crate::files;
use crate::waiting::Waiting;

/// How long a sent transaction is waited for, seconds.
const MINING_S_MAX: u32 = 180;

/// Where prepared calls go.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub(super) struct Destination {
    /// Write them to a new file for Safe's transaction builder.
    #[arg(long, value_name = "FILE")]
    pub(super) out: Option<PathBuf>,
    /// Send them through the first provider, signed by the secp256k1 key in this file, which has 64 hex digits.
    #[arg(long, value_name = "FILE")]
    send_with: Option<PathBuf>,
}

impl Destination {
    pub(super) fn deliver(&self, reading: &Reading, name: &str, calls: &[Call]) -> CommandResult {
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
pub(super) fn shown(call: &Call) -> String {
    let data = if call.data.len() <= 356 { format!("0x{}", hex::encode(&call.data)) } else { format!("({} bytes)", call.data.len()) };
    format!("call: {}\n  to={} data={data}\n", call.meaning, call.to)
}

pub(super) fn write(reading: &Reading, path: &Path, name: &str, calls: &[Call]) -> CommandResult {
    files::write_new(path, format!("{:#}\n", safe_batch(reading.chain_id, name, calls)).as_bytes())?;
    Ok(format!("{}file={}\n", String::from_iter(calls.iter().map(shown)), path.display()))
}

pub(super) fn account(path: &Path) -> Result<Account, Failure> {
    let text = files::read_secret(path, 128)?;
    let digits = |key: &mut [u8; 32]| text.expose(|text| hex::decode_to_slice(text.strip_prefix(b"0x").unwrap_or(text).trim_ascii(), key));
    let account = Secret::try_from_fn(digits).ok().and_then(|key| Account::new(&key).ok());
    account.ok_or_else(|| Failure::wrong(format!("{} has no secp256k1 key", path.display()), "give a file with its 64 hex digits"))
}

/// Sends a call that succeeds in a trial, and waits until a majority of the providers has its block. It returns the transaction's hash.
pub(super) fn send(reading: &Reading, account: &Account, call: &Call) -> Result<String, Failure> {
    const GAS_PRICE_MAX: u64 = 500_000_000_000;
    let provider = reading.chain.providers().first().ok_or_else(|| Failure::usage("no provider is given", "give --provider"))?;
    let (from, prefixed) = (account.address().to_string(), |bytes: &[u8]| format!("0x{}", hex::encode(bytes)));
    let trial = json!([{"from": from, "to": call.to.to_string(), "data": prefixed(&call.data)}]);
    let gas = provider.request_number("eth_estimateGas", &trial).map_err(|error| {
        let trial = reading.panel.head().and_then(|head| reading.panel.run(&head, account.address(), call.to, &call.data));
        trial.ok().and_then(|trial| failure_of(&trial.outcome)).unwrap_or_else(|| error.into())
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
            Ok(false) => {
                return Err(Failure::wrong(format!("the transaction {hash} has failed"), "the contract has changed meanwhile; try again"));
            }
            Err(_) => std::thread::sleep(Duration::from_millis(250)),
        }
    }
    Err(Failure::unable(format!("the providers show no block with {hash}"), "look it up before you send it again"))
}

pub(super) fn failure_of(outcome: &Outcome) -> Option<Failure> {
    let reason = match outcome {
        Outcome::Returned(_) => return None,
        Outcome::Reverted(data) => line(&revert_reason(data)),
        Outcome::Failed(what) => format!("it {what}"),
    };
    Some(Failure::wrong(format!("the contract refuses the call: {reason}"), "`dstack chain owners` shows who may call, and what waits"))
}
