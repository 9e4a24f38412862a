//! `dstack policy list`: registered apps, and pending actions with their approvals.
//!
//! Never: trusts a node's description of an action. The action is fetched and checked against its id.

use clap::Args;
use dstack_protocol::printable::line;
use serde_json::{Value, json};

use super::pending::PendingActions;
use super::registry::{self, App};
use super::{description, proposal};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, NodeArguments, Nodes, block_on};

pub(crate) const HELP: &str = "--pending shows each pending action, its approvals, and what it still waits for. Check it regularly: during
the timelock an unwanted proposal can still be stopped, by revoking its object or by replacing the operators.

Examples: dstack policy list --genesis cluster
          dstack policy list --genesis cluster --pending";

#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    nodes: NodeArguments,
    /// List pending actions instead of apps.
    #[arg(long)]
    pending: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The `waits=` line of a pending action; empty if the nodes do not report it. `already` is an operator whose approval was a duplicate.
pub(super) async fn approval_status(nodes: &Nodes, id: &[u8; 16], already: Option<[u8; 32]>) -> String {
    let Ok(listed) = PendingActions::of(nodes, COMMAND_TIMEOUT).await else { return String::new() };
    let Some(row) = listed.actions.iter().find(|row| row.id == hex::encode(id)) else { return String::new() };
    let again = if already.is_some_and(|key| row.approved_by.contains(&hex::encode(key))) { "; you have approved already" } else { "" };
    format!("waits={}{again}\n", listed.approval_status(row))
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    block_on(async { if arguments.pending { actions(&nodes, arguments.json).await } else { apps(&nodes, arguments.json).await } })
}

async fn actions(nodes: &Nodes, as_json: bool) -> CommandResult {
    let listed = PendingActions::of(nodes, COMMAND_TIMEOUT).await?;
    let (mut text, mut rows) = (String::new(), Vec::new());
    for row in &listed.actions {
        let id = args::action_id(&row.id).map_err(|why| Failure::wrong(format!("a node lists an action id: {why}"), "ask another node"))?;
        // Skip an action that was applied or voided in the meantime.
        let Ok(found) = proposal::fetch(nodes, &id).await else { continue };
        let (what, approval_status) = (description::headline(&found.action), listed.approval_status(row));
        let ends = description::utc(found.action.not_after);
        text += &format!("action={}\n  {what}\n  {approval_status}\n  void after {ends}\n", row.id);
        rows.push(json!({
            "id": row.id, "what": what, "approvals": row.approved_by.len(), "needed": row.needed, "approved_by": row.approved_by,
            "ready_since_ms": row.ready_since_ms, "not_after_ms": found.action.not_after.0,
        }));
    }
    Ok(if as_json { format!("{}\n", Value::Array(rows)) } else { format!("{text}{} actions wait\n", rows.len()) })
}

async fn apps(nodes: &Nodes, as_json: bool) -> CommandResult {
    let apps = registry::apps(nodes, COMMAND_TIMEOUT).await?;
    if as_json {
        return Ok(format!("{}\n", json!(apps)));
    }
    Ok(apps.iter().map(app_line).collect::<String>() + &format!("{} apps\n", apps.len()))
}

fn app_line(app: &App) -> String {
    let state = if app.revoked || app.adopted { app.state().to_owned() } else { format!("version {}", app.version) };
    format!("{}  {state:<12} {}\n", app.app_id, line(app.name.as_deref().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_apps_stay_on_their_line() {
        let name = Some("web\u{1b}[2J\n0404  version 1".to_owned());
        let app = App { app_id: "0303".to_owned(), name, version: 7, revoked: false, adopted: false };
        assert_eq!(app_line(&app), "0303  version 7    web\\u001b[2J\\u000a0404  version 1\n");
        assert!(app_line(&App { revoked: true, adopted: true, ..app }).contains("REVOKED"));
    }
}
