//! `dstack app add-version`: a further compose hash for a registered app, which keeps its id and so its keys.

use clap::Args;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::{AppId, Wire as _};

use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, Nodes, block_on};
use crate::policy::entry::{self, ActionArguments};
use crate::policy::registry::{self, Standing};

pub(super) const HELP: &str =
    "Proposes the app's present policy with these hashes added, and prints the app_id that the new version must boot with.
That is not the id which `dstack app measure` prints for it. A second operator approves by running the same command.

Example: dstack app add-version shop --compose-hash $HASH --key alice.key";

#[derive(Args)]
pub(crate) struct Arguments {
    /// The name of exactly one app, or an app id.
    app: String,
    /// Compose hash of the new version; on Nitro, its image hash. May be repeated.
    #[arg(long = "compose-hash", required = true, value_delimiter = ',', value_parser = args::hash)]
    compose_hashes: Vec<[u8; 32]>,
    #[command(flatten)]
    action: ActionArguments,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.action.nodes)?;
    nodes.require_threshold("the policy in force")?;
    let app_id = match AppId::from_hex(&arguments.app) {
        Some(app_id) => app_id,
        None => super::show::named(&block_on(registry::apps(&nodes, COMMAND_TIMEOUT))?, &arguments.app)?,
    };
    let object = Object::App(app_id);
    let standing = block_on(Standing::of(&nodes, &object, COMMAND_TIMEOUT))?;
    // A first hash in an empty list would shut out every version that the authority allows.
    let Some(present) = standing.policy.filter(|policy| !standing.adopted && !policy.compose_hashes.is_empty()) else {
        let what = format!("app {app_id} is not registered, or an authority decides about its versions");
        return Err(Failure::wrong(what, "see `dstack app show`"));
    };
    if arguments.action.base_version.is_some_and(|version| version != standing.version) {
        return Err(Failure::wrong(format!("the policy in force has version {}", standing.version), "leave --base-version out"));
    }

    let mut next = present.clone();
    next.compose_hashes.extend(&arguments.compose_hashes);
    next.compose_hashes.sort_unstable();
    next.compose_hashes.dedup();
    if next == present {
        return Ok(format!("state=unchanged\napp_id={app_id}\n"));
    }
    let body = next.encode();
    AppPolicy::decode(&body)
        .map_err(|error| Failure::usage(format!("policy: {error}"), "drop old versions with `dstack policy propose`"))?;
    let out = entry::propose_once(&nodes, &arguments.action, ActionKind::SetAppPolicy, object, standing.version, body)?;
    Ok(format!("{out}app_id={app_id}\n"))
}
