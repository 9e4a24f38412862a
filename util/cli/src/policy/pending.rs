//! Pending actions with their approvals, and what each would change.
//!
//! Never: trusts a node's description of an action. The list and the present policy are quorum reads, and each action is checked against
//! its id.

use std::fmt;
use std::time::Duration;

use dstack_protocol::Wire as _;
use dstack_protocol::governance::{Action, ActionKind, Object};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::roster::Roster;
use dstack_protocol::rpc::PATH_ACTION;
use futures::StreamExt as _;
use serde::{Deserialize, Serialize};

use super::description::{self, Field};
use super::progress::APART_MS_MAX;
use super::registry::Standing;
use super::{proposal, roster};
use crate::args;
use crate::failure::Failure;
use crate::nodes::{ADVICE_TIMEOUT, Nodes, block_on};

/// Most actions that are fetched at a time.
const FETCHES_MAX: usize = 4;

/// An action as the nodes list it.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) id: String,
    /// Keys of the current operators who have approved, hex.
    pub(super) approved_by: Vec<String>,
    pub(super) needed: usize,
    pub(super) ready_since_ms: Option<u64>,
}

#[derive(Deserialize, Debug)]
pub(crate) struct PendingActions {
    pub(crate) actions: Vec<Row>,
    timelock_s: u64,
    log_time_ms: u64,
}

/// Tolerates the advance of log time between two answers.
impl PartialEq for PendingActions {
    fn eq(&self, other: &Self) -> bool {
        self.actions == other.actions && self.timelock_s == other.timelock_s && self.log_time_ms.abs_diff(other.log_time_ms) <= APART_MS_MAX
    }
}

/// A pending action, ready to be shown.
#[derive(Serialize, Debug)]
pub(crate) struct Change {
    id: String,
    /// Such as `1 of 2 approvals: bc93f0aa…`.
    waits: String,
    lacks_approvals: bool,
    /// `None` if the action or the present policy could not be read; `error` then says why.
    content: Option<Content>,
    error: Option<String>,
}

#[derive(Serialize, Debug, PartialEq, Eq)]
struct Content {
    what: String,
    app_id: Option<String>,
    void_after: String,
    /// Whether the object has changed since the action was proposed, so that the action cannot be applied any more.
    stale: bool,
    /// Every field of the action's body, and those of the present policy that it drops.
    diff: Vec<FieldDiff>,
    /// The command that approves the action.
    approve: String,
}

#[derive(Serialize, Debug, PartialEq, Eq)]
struct FieldDiff {
    name: &'static str,
    /// Each value with its mark: `-` goes, `+` comes, a space stays.
    values: Vec<(char, String)>,
}

impl PendingActions {
    pub(crate) async fn of(nodes: &Nodes, timeout: Duration) -> Result<Self, Failure> {
        nodes.agreed(PATH_ACTION, timeout, |body| serde_json::from_slice(body).ok()).await.map_err(|error| error.failure())
    }

    /// Formats `1 of 2 approvals: bc93f0aa…`, and the remaining timelock once the approvals are complete.
    pub(super) fn approval_status(&self, row: &Row) -> String {
        let names: Vec<String> = row.approved_by.iter().map(|key| format!("{key:.8}…")).collect();
        let left_s = row.ready_since_ms.map(|since| self.timelock_s.saturating_sub(self.log_time_ms.saturating_sub(since) / 1000));
        let timelock = left_s.map(|left_s| format!("; the timelock takes {left_s} s more")).unwrap_or_default();
        format!("{} of {} approvals: {}{timelock}", row.approved_by.len(), row.needed, names.join(" "))
    }

    /// Fetches the listed actions that have one of these ids. One that cannot be read is returned with the reason, never left out.
    pub(crate) async fn changes(&self, nodes: &Nodes, ids: &[String], timeout: Duration) -> Vec<Change> {
        let wanted = self.actions.iter().filter(|row| ids.contains(&row.id));
        let fetches: Vec<_> = wanted.map(|row| self.change(nodes, row, timeout)).collect();
        futures::stream::iter(fetches).buffered(FETCHES_MAX).collect().await
    }

    async fn change(&self, nodes: &Nodes, row: &Row, timeout: Duration) -> Change {
        let (content, error) = match Content::fetch(nodes, &row.id, timeout).await {
            Ok(content) => (Some(content), None),
            Err(failure) => (None, Some(failure.what().to_owned())),
        };
        Change { id: row.id.clone(), waits: self.approval_status(row), lacks_approvals: row.approved_by.len() < row.needed, content, error }
    }
}

impl Content {
    async fn fetch(nodes: &Nodes, id: &str, timeout: Duration) -> Result<Self, Failure> {
        let id = args::action_id(id).map_err(|why| Failure::wrong(format!("the nodes list an action id: {why}"), "report this"))?;
        let late = |_| Failure::unable("no node gave this action in time", "ask again");
        let action = tokio::time::timeout(timeout, proposal::fetch(nodes, &id)).await.map_err(late)??.action;
        let mut content = Self::of(&action, &Standing::of(nodes, &action.object, timeout).await?);
        if action.kind == ActionKind::SetRoster {
            content.diff = diff(&roster::fields(&roster::in_force(nodes, timeout).await?.0), &description::body(&action));
        }
        Ok(content)
    }

    fn of(action: &Action, now: &Standing) -> Self {
        let state = |revoked: bool| vec![Field::new("state", [if revoked { "REVOKED" } else { "not revoked" }])];
        let (before, after) = match (action.kind, AppPolicy::decode(&action.body)) {
            (ActionKind::SetAppPolicy | ActionKind::SetDelegation, Ok(policy)) => (now.fields(), description::policy_fields(&policy)),
            (ActionKind::Revoke | ActionKind::Unrevoke, _) => (state(now.revoked), state(action.kind == ActionKind::Revoke)),
            _ => (Vec::new(), description::body(action)),
        };
        let archive = if action.kind == ActionKind::PruneAuditLog { " --archive ARCHIVE" } else { "" };
        Self {
            what: description::headline(action),
            app_id: if let Object::App(app_id) = &action.object { Some(app_id.to_string()) } else { None },
            void_after: description::utc(action.not_after),
            stale: action.base_version != now.version,
            diff: diff(&before, &after),
            approve: format!("dstack policy approve {}{archive}", hex::encode(action.id())),
        }
    }
}

/// The lines by which `action` changes the policy or roster in force, for the one who signs it. Empty if there is none, or the nodes do not
/// tell it.
pub(super) fn difference(nodes: &Nodes, action: &Action) -> String {
    if action.kind == ActionKind::SetRoster {
        let (Ok((present, _)), Ok(next)) = (block_on(roster::in_force(nodes, ADVICE_TIMEOUT)), Roster::decode(&action.body)) else {
            return String::new();
        };
        let lines = changed_lines(&diff(&roster::fields(&present), &roster::fields(&next)));
        return format!("compared with the roster in force:\n{lines}{}", roster::threshold_change(&present, &next).unwrap_or_default());
    }
    if !matches!(action.kind, ActionKind::SetAppPolicy | ActionKind::SetDelegation) || action.base_version == 0 {
        return String::new();
    }
    let standing = block_on(Standing::of(nodes, &action.object, ADVICE_TIMEOUT)).ok().filter(|standing| standing.policy.is_some());
    let Some(content) = standing.map(|standing| Content::of(action, &standing)) else { return String::new() };
    match changed_lines(&content.diff) {
        lines if lines.is_empty() => "it equals the policy in force\n".to_owned(),
        lines => format!("compared with the policy in force:\n{lines}"),
    }
}

fn changed_lines(diff: &[FieldDiff]) -> String {
    let values = diff.iter().flat_map(|field| field.values.iter().map(|(mark, value)| (mark, field.name, value)));
    values.filter(|(mark, ..)| **mark != ' ').map(|(mark, name, value)| format!("{mark} {name:<13} {value}\n")).collect()
}

/// Compares fields by name and their values as sets.
fn diff(before: &[Field], after: &[Field]) -> Vec<FieldDiff> {
    let values = |fields: &[Field], name: &str| -> Vec<String> {
        fields.iter().filter(|field| field.name == name).flat_map(|field| field.values.clone()).collect()
    };
    let dropped = before.iter().filter(|old| after.iter().all(|new| new.name != old.name));
    let compared = after.iter().chain(dropped).map(|field| {
        let (old, new) = (values(before, field.name), values(after, field.name));
        let gone = old.iter().filter(|value| !new.contains(value)).map(|value| ('-', value.clone()));
        let rest = new.iter().map(|value| (if old.contains(value) { ' ' } else { '+' }, value.clone()));
        FieldDiff { name: field.name, values: gone.chain(rest).collect() }
    });
    compared.collect()
}

/// For a terminal: the values that change, and the command that approves.
impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(content) = &self.content else {
            return writeln!(out, "pending {}: cannot be read: {}", self.id, self.error.as_deref().unwrap_or_default());
        };
        writeln!(out, "pending: {}\n  {}; void after {}", content.what, self.waits, content.void_after)?;
        out.write_str(&changed_lines(&content.diff))?;
        match (content.stale, self.lacks_approvals) {
            (true, _) => writeln!(out, "  it builds on an earlier version and cannot be applied"),
            (false, true) => writeln!(out, "  to approve:   {}", content.approve),
            (false, false) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::{AppId, ClusterId, UnixMillis};

    use super::*;

    #[test]
    fn shows_missing_approvals_and_the_timelock() {
        let body = br#"{"actions":[{"id":"aa","approved_by":["ababababab"],"needed":2,"ready_since_ms":null},
            {"id":"bb","approved_by":["ababababab","0101010101"],"needed":2,"ready_since_ms":1000000}],
            "timelock_s":3600,"log_time_ms":1600000}"#;
        let listed: PendingActions = serde_json::from_slice(body).unwrap();
        assert_eq!(listed.approval_status(&listed.actions[0]), "1 of 2 approvals: abababab…");
        assert_eq!(listed.approval_status(&listed.actions[1]), "2 of 2 approvals: abababab… 01010101…; the timelock takes 3000 s more");
    }

    #[test]
    fn a_diff_marks_each_value_and_keeps_dropped_fields() {
        let before = [Field::new("hash", ["a", "b"]), Field::new("paths", ["/x"])];
        let after = [Field::new("hash", ["b", "c"]), Field::new("gpus", ["1"])];
        let fields = diff(&before, &after);
        let lines: Vec<String> =
            fields.iter().flat_map(|field| field.values.iter().map(|(mark, value)| format!("{mark}{} {value}", field.name))).collect();
        assert_eq!(lines, ["-hash a", " hash b", "+hash c", "+gpus 1", "-paths /x"]);
    }

    #[test]
    fn an_action_on_an_earlier_version_is_stale() {
        let now = br#"{"version":2,"revoked":true,"adopted":null,"policy_bytes":null,"pending_actions":[],"log_time_ms":1}"#;
        let now = Standing::read(now).unwrap();
        let on = |base_version| {
            let (cluster_id, object) = (ClusterId([1; 32]), Object::App(AppId([3; 20])));
            Content::of(
                &Action { cluster_id, kind: ActionKind::Unrevoke, object, base_version, body: vec![], not_after: UnixMillis(9) },
                &now,
            )
        };
        assert!(on(1).stale && !on(2).stale);
        assert_eq!(on(2).diff[0].values, [('-', "REVOKED".to_owned()), ('+', "not revoked".to_owned())]);
    }
}
