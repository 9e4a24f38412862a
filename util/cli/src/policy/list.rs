//! `dstack policy list`: registered apps, and pending actions with their approvals.
//!
//! Never: trusts a node's description of an action. The action is fetched and checked against its id.

use clap::Args;
use dstack_protocol::printable::line;
use dstack_protocol::rpc::{PATH_ACTION, PATH_POLICY};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{description, proposal};
use crate::args;
use crate::failure::{CommandResult, Failure};
use crate::nodes::{COMMAND_TIMEOUT, CallError, NodeArguments, Nodes, block_on};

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

/// An action as a node lists it.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
struct Row {
    id: String,
    /// Counts current operators only.
    approvals: usize,
    needed: usize,
    ready_since_ms: Option<u64>,
}

#[derive(Deserialize, Debug)]
struct PendingActions {
    actions: Vec<Row>,
    timelock_s: u64,
    log_time_ms: u64,
}

/// Ignores log time, which advances between two answers.
impl PartialEq for PendingActions {
    fn eq(&self, other: &Self) -> bool {
        self.actions == other.actions && self.timelock_s == other.timelock_s
    }
}

impl PendingActions {
    async fn of(nodes: &Nodes) -> Result<Self, CallError> {
        nodes.agreed(PATH_ACTION, COMMAND_TIMEOUT, |body| serde_json::from_slice(body).ok()).await
    }

    /// Formats `1 of 2 approvals: bc93f0aa…`, and the remaining timelock once the approvals are complete.
    fn approval_status(&self, row: &Row, operators: &[[u8; 32]]) -> String {
        let names: Vec<String> =
            operators.iter().map(|key| format!("{}…", hex::encode(key.first_chunk::<4>().unwrap_or(&[0; 4])))).collect();
        let left_s = row.ready_since_ms.map(|since| self.timelock_s.saturating_sub(self.log_time_ms.saturating_sub(since) / 1000));
        let timelock = left_s.map(|left_s| format!("; the timelock takes {left_s} s more")).unwrap_or_default();
        format!("{} of {} approvals: {}{timelock}", row.approvals, row.needed, names.join(" "))
    }
}

/// The `waits=` line of a pending action; empty if the nodes do not report it. `already` is an operator whose approval was a duplicate.
pub(super) async fn approval_status(nodes: &Nodes, id: &[u8; 16], already: Option<[u8; 32]>) -> String {
    let (Ok(listed), Ok(found)) = (PendingActions::of(nodes).await, proposal::fetch(nodes, id).await) else { return String::new() };
    let Some(row) = listed.actions.iter().find(|row| row.id == hex::encode(id)) else { return String::new() };
    let again = if already.is_some_and(|key| found.approved_by.contains(&key)) { "; you have approved already" } else { "" };
    format!("waits={}{again}\n", listed.approval_status(row, &found.approved_by))
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let nodes = Nodes::new(&arguments.nodes)?;
    block_on(async { if arguments.pending { actions(&nodes, arguments.json).await } else { apps(&nodes, arguments.json).await } })
}

async fn actions(nodes: &Nodes, as_json: bool) -> CommandResult {
    let listed = PendingActions::of(nodes).await.map_err(|error| error.failure())?;
    let (mut text, mut rows) = (String::new(), Vec::new());
    for row in &listed.actions {
        let id = args::action_id(&row.id).map_err(|why| Failure::wrong(format!("a node lists an action id: {why}"), "ask another node"))?;
        // Skip an action that was applied or voided in the meantime.
        let Ok(found) = proposal::fetch(nodes, &id).await else { continue };
        let (what, approval_status) = (description::headline(&found.action), listed.approval_status(row, &found.approved_by));
        let ends = description::utc(found.action.not_after);
        text += &format!("action={}\n  {what}\n  {approval_status}\n  void after {ends}\n", row.id);
        rows.push(json!({
            "id": row.id, "what": what, "approvals": row.approvals, "needed": row.needed,
            "approved_by": found.approved_by.iter().map(hex::encode).collect::<Vec<_>>(),
            "ready_since_ms": row.ready_since_ms, "not_after_ms": found.action.not_after.0,
        }));
    }
    Ok(if as_json { format!("{}\n", Value::Array(rows)) } else { format!("{text}{} actions wait\n", rows.len()) })
}

async fn apps(nodes: &Nodes, as_json: bool) -> CommandResult {
    let mut apps: Vec<Value> = Vec::new();
    loop {
        let after = apps.last().and_then(|app| app.get("app_id")?.as_str()).map(|app_id| format!("?after={app_id}")).unwrap_or_default();
        let read = |body: &[u8]| {
            let page: Value = serde_json::from_slice(body).ok()?;
            page.get("apps")?.as_array().cloned()
        };
        let page = nodes.agreed(&format!("{PATH_POLICY}{after}"), COMMAND_TIMEOUT, read).await.map_err(|error| error.failure())?;
        // Pages must ascend, or the listing might never end.
        let id = |app: Option<&Value>| app.and_then(|app| app.get("app_id")?.as_str()).and_then(|text| args::app_id(text).ok());
        let Some(first) = page.first() else { break };
        if id(Some(first)).is_none() || id(apps.last()) >= id(Some(first)) {
            return Err(Failure::wrong("the nodes' lists of apps are out of order", "use a `dstack` of the cluster's version"));
        }
        apps.extend(page);
    }
    if as_json {
        return Ok(format!("{}\n", Value::Array(apps)));
    }
    Ok(apps.iter().map(app_line).collect::<String>() + &format!("{} apps\n", apps.len()))
}

fn app_line(app: &Value) -> String {
    let text = |name: &str| app.get(name).and_then(Value::as_str).map(line).unwrap_or_default();
    let flag = |name: &str| app.get(name).and_then(Value::as_bool).unwrap_or_default();
    let version = app.get("version").and_then(Value::as_u64).unwrap_or_default();
    let state = match (flag("revoked"), flag("adopted")) {
        (true, _) => "REVOKED".to_owned(),
        (false, true) => "adopted".to_owned(),
        (false, false) => format!("version {version}"),
    };
    format!("{}  {state:<12} {}\n", text("app_id"), text("name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_missing_approvals_and_the_timelock() {
        let body = br#"{"actions":[{"id":"aa","approvals":1,"needed":2,"ready_since_ms":null},
            {"id":"bb","approvals":2,"needed":2,"ready_since_ms":1000000}],"timelock_s":3600,"log_time_ms":1600000}"#;
        let listed: PendingActions = serde_json::from_slice(body).unwrap();
        assert_eq!(listed.approval_status(&listed.actions[0], &[[0xab; 32]]), "1 of 2 approvals: abababab…");
        let both = listed.approval_status(&listed.actions[1], &[[0xab; 32], [1; 32]]);
        assert_eq!(both, "2 of 2 approvals: abababab… 01010101…; the timelock takes 3000 s more");
    }

    #[test]
    fn names_of_apps_stay_on_their_line() {
        let app = json!({ "app_id": "0303", "name": "web\u{1b}[2J\n0404  version 1", "version": 7, "revoked": false, "adopted": false });
        assert_eq!(app_line(&app), "0303  version 7    web\\u001b[2J\\u000a0404  version 1\n");
        assert!(app_line(&json!({ "app_id": "0303", "revoked": true, "adopted": true })).contains("REVOKED"));
    }
}
