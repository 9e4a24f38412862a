//! `dstack policy forget-keys`: reset of the signatures over an app's public keys.
//!
//! The keys themselves do not change: they derive from the root, and nodes combine them again.

use clap::Args;
use dstack_protocol::AppId;
use dstack_protocol::governance::{ActionKind, Object};

use super::entry::ActionArguments;
use crate::args;
use crate::failure::CommandResult;

pub(crate) const HELP: &str = "If a malicious node had the root sign a wrong key for an app, the app's certificate requests and GetAppKey
fail with SIGN_PINNED. This action discards the certificate of the app's CA and the signature over its
secp256k1 key; both are signed again at the next request. It needs k approvals and has no timelock.

It also discards the app's public env key, which another node then computes (after the third attempt, run
`dstack env retry`). Replace all secrets that were encrypted to a wrong key: the node that published it can
read them. Certificates issued under the wrong CA stay valid; revoke the app if they were misused.

Example: dstack policy forget-keys --genesis cluster --app-id $APP --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    action: ActionArguments,
    /// App id, hex.
    #[arg(long, value_parser = args::app_id)]
    app_id: AppId,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    arguments.action.propose(ActionKind::ForgetAppKeys, Object::App(arguments.app_id), Vec::new())
}
