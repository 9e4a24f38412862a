//! Real Safes, and the part of Safe's web interface that has owners sign a file of its transaction builder.

use std::ops::Range;

use dstack_onchain::functions::encode;
use dstack_onchain::{Address, U256};
use serde_json::{Value, json};

use super::{Anvil, Result, Rpc, bytes, prefixed, unexpected};

/// The parameters that a Safe's transaction and its hash share.
const TRANSACTION: &str = "address,uint256,bytes,uint8,uint256,uint256,uint256,address,address";

#[derive(Debug, Clone, Copy)]
pub struct Safe {
    pub address: Address,
    /// The library through which it makes several calls at once.
    pub multi_send: Address,
}

impl Anvil {
    /// A Safe whose owners are anvil's accounts with these numbers.
    pub fn safe(&self, owners: Range<usize>, threshold: usize) -> Result<Safe> {
        let address = self.create("SafeProxy", "(address)", &[&self.create("Safe", "()", &[])?.to_string()])?;
        let (owners, zero) = (Vec::from_iter(self.rpc.accounts()?.drain(owners).map(|owner| owner.to_string())), Address::ZERO.to_string());
        let arguments = [&format!("[{}]", owners.join(",")), &threshold.to_string(), &zero, "0x", &zero, &zero, "0", &zero];
        self.rpc.send(address, "setup(address[],uint256,address,bytes,address,address,uint256,address)", &arguments)?;
        Ok(Safe { address, multi_send: self.create("MultiSendCallOnly", "()", &[])? })
    }
}

impl Safe {
    /// Has `signers` owners sign the calls of a file of the transaction builder, and executes them.
    pub fn execute(&self, rpc: &Rpc, batch: &Value, signers: usize) -> Result<()> {
        let mut packed = Vec::new();
        for call in batch.get("transactions").and_then(Value::as_array).ok_or_else(|| unexpected("a file without transactions"))? {
            let [to, data] = ["to", "data"].map(|name| bytes(call.get(name).unwrap_or(&Value::Null)));
            let (to, data) = (to?, data?);
            packed.extend([&[0][..], &to, &[0; 32], &U256::from(data.len()).to_be_bytes::<32>(), &data].concat());
        }
        let data = prefixed(encode("multiSend(bytes)", &[prefixed(packed)]).map_err(unexpected)?);
        let (to, zero, nonce) = (self.multi_send.to_string(), Address::ZERO.to_string(), prefixed(rpc.call(self.address, "nonce()", &[])?));
        let with = |last| [&to, "0", &data, "1", "0", "0", "0", &zero, &zero, last];
        let hash = prefixed(rpc.call(self.address, &format!("getTransactionHash({TRANSACTION},uint256)"), &with(&nonce))?);
        let owners = rpc.call(self.address, "getOwners()", &[])?;
        let mut owners = Vec::from_iter(owners.chunks(32).skip(2).take(signers).filter_map(|word| word.get(12..)));
        owners.sort_unstable();
        let mut signatures = Vec::new();
        for owner in owners {
            signatures.extend(bytes(&rpc.request("eth_sign", json!([prefixed(owner), hash]))?)?);
            // This is how a Safe marks a signature of `eth_sign`.
            signatures.last_mut().into_iter().for_each(|v| *v += 4);
        }
        rpc.send(self.address, &format!("execTransaction({TRANSACTION},bytes)"), &with(&prefixed(signatures)))
    }
}
