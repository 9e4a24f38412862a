//! `dstack secret require`: a minimum version of a file in its app's policy.
//!
//! A signature never expires, so a host can present any file that the owner once signed. The holders refuse one below this minimum.

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::{AppId, Wire as _};

use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, Nodes, block_on};
use crate::policy::entry::{self, ActionArguments};
use crate::policy::registry::Standing;

pub(super) const HELP: &str =
    "Proposes the app's present policy with this file's version as the minimum for its name. Deploy the file first: a
guest whose host has an older one no longer starts. A second operator approves by running the same command.
Guests that run keep what they have opened, so revoke a leaked credential at its issuer too.

Example: dstack secret require dist/cluster/env.age --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    /// The current sealed file.
    file: PathBuf,
    /// The app, if the file is sealed for several.
    #[arg(long, value_name = "APP_ID", value_parser = args::app_id)]
    app: Option<AppId>,
    #[command(flatten)]
    action: ActionArguments,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let (header, _) = crate::sealed_file::open(&arguments.file)?;
    let nodes = Nodes::new(&arguments.action.nodes)?;
    nodes.require_threshold("the policy in force")?;
    let labels = header.keys.iter().map(|key| &key.label).filter(|label| label.cluster_id == nodes.folder.cluster_id);
    let labels = Vec::from_iter(labels.filter(|label| arguments.app.is_none_or(|app_id| app_id == label.app_id)));
    let [label] = labels[..] else {
        let what = format!("expected one recipient in this cluster, got {}", labels.len());
        return Err(Failure::usage(what, "name one of the apps in `dstack secret inspect` with --app"));
    };

    let object = Object::App(label.app_id);
    let standing = block_on(Standing::of(&nodes, &object, COMMAND_TIMEOUT))?;
    let Some(mut policy) = standing.policy.filter(|_| !standing.adopted) else {
        return Err(Failure::wrong(format!("app {} has no policy of its own", label.app_id), "register it with `dstack policy propose`"));
    };
    if arguments.action.base_version.is_some_and(|version| version != standing.version) {
        return Err(Failure::wrong(format!("the policy in force has version {}", standing.version), "leave --base-version out"));
    }
    let min = policy.min_file_versions.entry(label.name.clone()).or_default();
    if *min >= label.version {
        return Ok(format!("min_version={min}\nstate=unchanged\n"));
    }
    *min = label.version;
    let body = policy.encode();
    AppPolicy::decode(&body)
        .map_err(|error| Failure::usage(format!("policy: {error}"), "drop unused names with `dstack policy propose`"))?;
    entry::propose_once(&nodes, &arguments.action, ActionKind::SetAppPolicy, object, standing.version, body)
}
