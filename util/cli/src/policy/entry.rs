//! Signing, storage and submission of governance entries.
//!
//! An entry file holds the entry's wire encoding.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::{UnixMillis, Wire};
use dstack_runtime::clock::{Clock as _, SystemClock};

use super::progress::{Progress, unproven_removal};
use super::review::{Accepted, review};
use super::{description, list, proposal};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{ADVICE_TIMEOUT, COMMAND_TIMEOUT, NodeArguments, Nodes, PAUSE, block_on};
use crate::operator::{OperatorKey, Yes, consent};
use crate::{files, landmark, revocations_seen};

/// The arguments that every new action has.
#[derive(Args)]
pub(crate) struct ActionArguments {
    #[command(flatten)]
    pub(crate) nodes: NodeArguments,
    /// Operator's key file.
    #[arg(long, env = crate::context::KEY_VARIABLE, hide_env_values = true)]
    pub(crate) key: PathBuf,
    /// Version of the object that the action builds on [default: the current version]
    #[arg(long)]
    pub(crate) base_version: Option<u64>,
    /// How long the action stays valid; at most 90 days.
    #[arg(long, default_value = "7d", value_parser = args::duration)]
    pub(crate) valid_for: Duration,
    /// Sign and write the entry to this file; send it later with `policy submit`. With --base-version no node is needed.
    #[arg(long)]
    pub(crate) sign_only: Option<PathBuf>,
    /// Show the action, and neither sign nor send it.
    #[arg(long, conflicts_with = "sign_only")]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) accepted: Accepted,
    #[command(flatten)]
    pub(crate) yes: Yes,
}

impl ActionArguments {
    /// As [`propose`], for a command that needs the nodes for nothing else.
    pub(crate) fn propose(&self, kind: ActionKind, object: Object, body: Vec<u8>) -> CommandResult {
        propose(&self.connect()?, self, kind, object, body)
    }

    /// The nodes, which are not contacted for an action that is signed offline.
    pub(crate) fn connect(&self) -> Result<Nodes, Failure> {
        Nodes::unless_offline(&self.nodes, self.base_version.is_some() && self.sign_only.is_some())
    }

    fn not_after(&self, now: UnixMillis) -> UnixMillis {
        now.plus_ms(u64::try_from(self.valid_for.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Builds an action, asks for confirmation, signs it, and submits it or writes it to a file.
pub(crate) fn propose(nodes: &Nodes, arguments: &ActionArguments, kind: ActionKind, object: Object, body: Vec<u8>) -> CommandResult {
    let key = OperatorKey::load(&arguments.key)?;
    // Expiry is checked against log time, which stands still while the cluster is down.
    let (base_version, now) = match arguments.base_version {
        Some(base_version) => (base_version, SystemClock::new().now()),
        None => {
            let progress = block_on(async { Progress::of(nodes, &object, COMMAND_TIMEOUT).await.map_err(|error| error.failure()) })?;
            (progress.version, progress.log_time)
        }
    };
    let not_after = arguments.not_after(now);
    let action = Action { cluster_id: nodes.folder.cluster_id, kind, object, base_version, body, not_after };
    // Never sign an action that nodes cannot decode.
    let action = Action::decode(&action.encode()).map_err(|error| Failure::usage(error.to_string(), "mend the arguments"))?;
    let mut shown = description::describe(&action);
    if arguments.base_version.is_none() {
        shown += &super::pending::difference(nodes, &action);
    }
    shown += &review(nodes, &action, &key.public_key(), &arguments.accepted)?;
    if arguments.dry_run {
        return Ok(format!("{shown}state=dry-run\n"));
    }
    let consent = consent(&shown, arguments.yes)?;
    let approvals = vec![key.approve(&action, &consent)];
    finish(nodes, &Entry::Propose { action, approvals }, arguments.sign_only.as_deref(), &shown)
}

/// As [`propose`], for a body that was drafted from `base_version`. If the same change is pending, that action is approved instead.
pub(crate) fn propose_once(
    nodes: &Nodes,
    arguments: &ActionArguments,
    kind: ActionKind,
    object: Object,
    base_version: u64,
    body: Vec<u8>,
) -> CommandResult {
    let key = OperatorKey::load(&arguments.key)?;
    let progress = block_on(async { Progress::of(nodes, &object, COMMAND_TIMEOUT).await.map_err(|error| error.failure()) })?;
    let not_after = arguments.not_after(progress.log_time);
    let drafted = Action { cluster_id: nodes.folder.cluster_id, kind, object, base_version, body, not_after };
    // An action that was applied or voided in the meantime cannot be fetched.
    let pending = progress.pending.iter().filter_map(|id| block_on(proposal::fetch(nodes, &args::action_id(id).ok()?)).ok());
    let (same, rivals): (Vec<Action>, Vec<Action>) = (pending.map(|found| found.action))
        .filter(|action| action.not_after >= progress.log_time)
        .partition(|action| *action == Action { not_after: action.not_after, ..drafted.clone() });
    let action = same.first().unwrap_or(&drafted);
    let mut shown = description::describe(action) + &super::pending::difference(nodes, action);
    shown += &review(nodes, action, &key.public_key(), &arguments.accepted)?;
    for rival in &rivals {
        shown += &format!("warning: action {} is pending too, and whichever is applied first voids the other\n", hex::encode(rival.id()));
    }
    if arguments.dry_run {
        return Ok(format!("{shown}state=dry-run\n"));
    }
    let approvals = vec![key.approve(action, &consent(&shown, arguments.yes)?)];
    let entry =
        if same.is_empty() { Entry::Propose { action: drafted, approvals } } else { Entry::Approve { action_id: action.id(), approvals } };
    finish(nodes, &entry, arguments.sign_only.as_deref(), &shown)
}

/// Writes or sends a signed entry.
pub(crate) fn finish(nodes: &Nodes, entry: &Entry, sign_only: Option<&Path>, shown: &str) -> CommandResult {
    let head = format!("{shown}action={}\n", hex::encode(action_id(entry)));
    match sign_only {
        Some(path) => {
            files::write_new(path, &entry.encode())?;
            Ok(format!("{head}state=signed\n"))
        }
        None => match block_on(send(nodes, entry)) {
            Ok(state) => Ok(head + &state),
            Err(failure) => Err(failure.with_stdout(head)),
        },
    }
}

pub(crate) fn action_id(entry: &Entry) -> [u8; 16] {
    match entry {
        Entry::Propose { action, .. } => action.id(),
        Entry::Approve { action_id, .. } | Entry::Activate { action_id, .. } => *action_id,
    }
}

/// Reads an entry file.
pub(crate) fn load(path: &Path) -> Result<Entry, Failure> {
    let bytes = files::read(path, Entry::BYTES_MAX)?;
    Entry::decode(&bytes).map_err(|error| Failure::wrong(format!("{}: {error}", path.display()), "give a file that --sign-only wrote"))
}

/// Adds each approval to the proposal of its action, if that comes earlier in `entries`.
///
/// A log that has stopped cannot take a proposal, so a node would not know the action of an approval that follows it.
pub(crate) fn merged(entries: Vec<Entry>) -> Vec<Entry> {
    let mut merged: Vec<Entry> = Vec::new();
    for entry in entries {
        let earlier = merged.iter_mut().find(|earlier| action_id(earlier) == action_id(&entry));
        match (earlier, entry) {
            (Some(Entry::Propose { approvals, .. }), Entry::Approve { approvals: more, .. }) => {
                approvals.extend(more);
                approvals.sort_by_key(|approval| approval.operator);
                approvals.dedup_by_key(|approval| approval.operator);
            }
            (_, entry) => merged.push(entry),
        }
    }
    merged
}

/// Submits an entry and reports the state of its action: `applied`, `pending` with the reason, or `recorded` if the state is unknown.
pub(crate) async fn send(nodes: &Nodes, entry: &Entry) -> Result<String, Failure> {
    let (action, signers) = match entry {
        Entry::Approve { action_id, approvals } => (proposal::fetch(nodes, action_id).await.ok().map(|found| found.action), approvals),
        Entry::Propose { action, approvals } => (Some(action.clone()), approvals),
        Entry::Activate { .. } => {
            return Err(Failure::wrong("an activation is no entry of operators", "nothing: nodes do that by themselves"));
        }
    };
    let new = nodes.submit(entry, COMMAND_TIMEOUT).await?;
    let recorded = || Ok("state=recorded\n".to_owned());
    let Some(action) = action else { return recorded() };
    let id = action.id();
    // An applied action raises the version of its object; a pending one is listed.
    let mut answered = false;
    for _ in 0..4 {
        let progress = Progress::of(nodes, &action.object, ADVICE_TIMEOUT).await;
        answered = progress.is_ok();
        match progress {
            Ok(progress) if progress.pending.contains(&hex::encode(id)) => {
                let already = if new { None } else { signers.first().map(|approval| approval.operator) };
                let status = list::approval_status(nodes, &id, already).await;
                let why = if action.kind == ActionKind::Revoke { unproven_removal(&progress.revoking) } else { String::new() };
                return Ok(format!("state=pending\n{status}{why}"));
            }
            Ok(progress) if progress.version > action.base_version => {
                if let Err(failure) = revocations_seen::keep(&nodes.folder, &action) {
                    eprintln!("warning: this revocation is not remembered for a recovery: {}", failure.what());
                }
                landmark::remember_after(nodes, Some(&action)).await;
                // Nodes and later commands read these from the roster file.
                if matches!(action.kind, ActionKind::SetRoster | ActionKind::SetOperators | ActionKind::AllowNodeMeasurement) {
                    nodes.follow().await?;
                }
                return Ok(format!("state=applied\n{}", follow_up_note(&action)));
            }
            _ => tokio::time::sleep(PAUSE).await,
        }
    }
    if action.kind == ActionKind::Revoke && !answered {
        return Ok(
            "state=recorded\nnote: too few nodes answer now; if this has stopped the cluster, see `dstack policy unrevoke --help`\n"
                .to_owned(),
        );
    }
    recorded()
}

/// A note on the manual steps that remain.
fn follow_up_note(action: &Action) -> &'static str {
    match (action.kind, &action.object) {
        (ActionKind::Revoke, Object::Seat(_)) => {
            "note: the others answer this node no more; see `dstack cluster replace --help`\n\
             note: end its process only if `dstack status` says that the cluster serves; otherwise that may LOSE ALL KEYS\n"
        }
        (ActionKind::Revoke, _) => "note: running guests keep the keys that they hold; stop them\n",
        (ActionKind::SetRoster, _) => "note: `dstack cluster members --wait 10m` returns when the nodes match the roster\n",
        _ => "",
    }
}

/// Whether an action has expired by this machine's clock. `Resume` is exempt: it expires by log time, which is then far behind.
pub(crate) fn is_expired(action: &Action, now: UnixMillis) -> bool {
    action.kind != ActionKind::Resume && action.not_after < now
}
