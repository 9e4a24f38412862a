//! `dstack chain register-app`: a further app in a `DstackKms` contract.
//!
//! Anybody may register an app, so the call goes to the contract itself, and not through its owner. It allows no code yet.
//! Source: dstack/on-chain.md §3.

use std::path::PathBuf;

use dstack_onchain::abi::Kms;
use dstack_onchain::transaction::Call;
use dstack_onchain::{Address, SolCall as _, address};

use super::destination::{account, send, shown};
use super::reading::{Providers, Reading};
use crate::failure::{CommandResult, Failure};

pub(super) const HELP: &str =
    "Any key can do this, and pays the fee. The new app allows nothing until its owner adds a compose hash and a device,
or allows any device; `dstack chain explain` names the calls. Each run without --app-id creates another app.

Example: dstack chain register-app --contract KMS --owner SAFE --send-with payer.key";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Address of the DstackKms contract.
    #[arg(long, value_parser = address, value_name = "ADDRESS")]
    contract: Address,
    /// Owner of the new contract [default: the sender]
    #[arg(long, value_parser = address, value_name = "ADDRESS")]
    owner: Option<Address>,
    /// Register this contract, and create none.
    #[arg(long, value_parser = address, conflicts_with = "owner")]
    app_id: Option<Address>,
    /// File with the 64 hex digits of the secp256k1 key that sends the call.
    #[arg(long, value_name = "FILE")]
    send_with: PathBuf,
    #[command(flatten)]
    providers: Providers,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let (kms, sender) = (arguments.contract, account(&arguments.send_with)?);
    let reading = Reading::of(&arguments.providers)?;
    let (panel, head) = (&reading.panel, &reading.view.head);

    // A call to an address without code succeeds, and so does the registration of one.
    for contract in std::iter::once(kms).chain(arguments.app_id) {
        panel.require_contract(head, contract)?;
    }
    if panel.read(head, kms, &Kms::gatewayAppIdCall)?.is_none() {
        return Err(Failure::wrong(format!("{kms} is no DstackKms contract"), "`dstack chain show` names the cluster's"));
    }

    let call = match arguments.app_id {
        Some(app) => Call { to: kms, data: Kms::registerAppCall { app }.abi_encode(), meaning: format!("register {app}") },
        None => {
            let owner = arguments.owner.unwrap_or_else(|| sender.address());
            let data = Kms::deployAndRegisterAppCall { owner, ..Default::default() }.abi_encode();
            Call { to: kms, data, meaning: format!("create and register an app that belongs to {owner}") }
        }
    };
    let hash = send(&reading, &sender, &call)?;
    let out = format!("{}transaction={hash}\n", shown(&call));

    // Only the receipt has the new address, because another app can be created between a trial and the block.
    match panel.registered_app(&hash, kms) {
        Ok(Some(app)) => Ok(format!("{out}app_id={}\n", hex::encode(app))),
        Ok(None) | Err(_) => {
            Err(Failure::unable("the receipt names no app", "look for the event AppRegistered in that transaction").with_stdout(out))
        }
    }
}
