//! `dstack policy approve`: review and signature of a pending action.
//!
//! Never: signs an action that has expired, belongs to another cluster, or has another id than the requested one.

use std::path::PathBuf;

use clap::Args;
use dstack_protocol::governance::Entry;
use dstack_protocol::{Refusal, RefusalCode};
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::proposal::{self, Proposal};
use super::review::{Accepted, learn_proofs, review};
use super::{description, entry};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{NodeArguments, Nodes, block_on};
use crate::operator::{OperatorKey, Yes, consent};

pub(crate) const HELP: &str = "An action's id is the hash of its content, so the id determines what you sign, and no node can substitute
another action. The command asks for confirmation; if standard input is not a terminal, --yes is required. To
sign offline, pass the proposal's entry file with --entry.

Examples: dstack policy approve --genesis cluster 6f1c… --key bob.key
          dstack policy approve --genesis cluster 6f1c… --entry proposal.bin --key bob.key --sign-only approval.bin";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// Action id that `policy propose` printed.
    #[arg(value_parser = args::action_id, required_unless_present = "entry")]
    action_id: Option<[u8; 16]>,
    /// Read the proposal from this entry file instead of fetching it from a node.
    #[arg(long)]
    entry: Option<PathBuf>,
    /// Operator's key file.
    #[arg(long, env = crate::context::KEY_VARIABLE, hide_env_values = true)]
    key: PathBuf,
    /// Your archive of the audit log; required for an action that prunes the log.
    #[arg(long)]
    archive: Option<PathBuf>,
    /// File of `dstack operator prove`; see `dstack policy operators --help`.
    #[arg(long = "proof", value_name = "FILE")]
    proofs: Vec<PathBuf>,
    #[command(flatten)]
    accepted: Accepted,
    /// Sign and write the entry to this file; send it later with `policy submit`.
    #[arg(long)]
    sign_only: Option<PathBuf>,
    /// Show the action, and neither sign nor send it.
    #[arg(long, conflicts_with = "sign_only")]
    dry_run: bool,
    #[command(flatten)]
    yes: Yes,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let is_offline = arguments.entry.is_some() && (arguments.sign_only.is_some() || arguments.dry_run);
    let nodes = Nodes::unless_offline(&arguments.nodes, is_offline)?;
    let key = OperatorKey::load(&arguments.key)?;
    let found = match (&arguments.entry, &arguments.action_id) {
        (Some(path), id) => {
            let from = path.display().to_string();
            let Entry::Propose { action, .. } = entry::load(path)? else {
                return Err(Failure::usage(format!("{from} holds no proposal"), "give the entry file of `policy propose`"));
            };
            let id = id.unwrap_or_else(|| action.id());
            Proposal::new(&id, action, &from)?
        }
        (None, Some(id)) => block_on(proposal::fetch(&nodes, id))?,
        (None, None) => return Err(Failure::usage("no action is named", "give its id, or --entry")),
    };
    let action = &found.action;
    if action.cluster_id != nodes.folder.cluster_id {
        let what = format!("the action is for cluster {}", action.cluster_id);
        return Err(Failure::wrong(what, "use the folder of that cluster, if you mean it"));
    }
    if entry::is_expired(action, SystemClock::new().now()) {
        return Err(Failure::refused("this machine's clock", &Refusal::new(RefusalCode::ActionExpired, "a time before not_after", "now")));
    }
    let mut shown = description::describe(action);
    if arguments.entry.is_none() {
        shown += &super::pending::difference(&nodes, action);
    }
    learn_proofs(&nodes.folder, &arguments.proofs)?;
    shown += &review(&nodes, action, &key.public_key(), &arguments.accepted).map_err(|it| it.with_stdout(shown.clone()))?;
    crate::audit::prune::check_archive(&nodes.folder, action, arguments.archive.as_deref()).map_err(|it| it.with_stdout(shown.clone()))?;
    if arguments.dry_run {
        return Ok(shown + "state=dry-run\n");
    }
    let consent = consent(&shown, arguments.yes)?;
    let approve = Entry::Approve { action_id: action.id(), approvals: vec![key.approve(action, &consent)] };
    entry::finish(&nodes, &approve, arguments.sign_only.as_deref(), &shown)
}
