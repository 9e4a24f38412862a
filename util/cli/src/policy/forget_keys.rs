//! `dstack policy forget-keys`. Owns: naming the app. Never: changes a key: those of an app follow from the root, and nodes combine them anew.

use clap::Args;
use dstack_protocol::AppId;
use dstack_protocol::governance::{ActionKind, Object};

use super::entry::{self, Signing};
use crate::args;
use crate::failure::CommandResult;
use crate::nodes::{NodeArguments, Nodes};

pub(crate) const HELP: &str =
    "Where a lying node had the root sign a wrong key for an app, its certificates and its GetAppKey fail with SIGN_PINNED.
This forgets the certificate of the app's CA and the signature of its secp256k1 key; the next guest that asks has them signed anew.
It forgets the app's env public key too, and another node computes it (after the third attempt: `dstack env retry`). Secrets that were
encrypted to a wrong one are known to the node that published it: replace them.
Needs k approvals and no timelock. Certificates that were issued under the wrong CA stay valid: revoke the app if they were misused.

Example: dstack policy forget-keys --genesis cluster --app-id $APP --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    #[command(flatten)]
    signing: Signing,
    /// The app.
    #[arg(long, value_parser = args::app_id)]
    app_id: AppId,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    entry::propose(&nodes, &arguments.signing, ActionKind::ForgetAppKeys, Object::App(arguments.app_id), Vec::new())
}
