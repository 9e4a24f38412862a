//! Governance state of an object, as a quorum of nodes reports it.
//!
//! Never: decides how many approvals an action needs; every node computes that itself.

use std::time::Duration;

use dstack_protocol::UnixMillis;
use dstack_protocol::governance::Object;
use dstack_protocol::rpc::PATH_POLICY;
use serde_json::Value;

use crate::nodes::{CallError, Nodes};

/// Largest difference between the log times of two answers that count as equal.
pub(super) const APART_MS_MAX: u64 = 300_000;

#[derive(Debug)]
pub(super) struct Progress {
    /// The time against which the expiry of actions is checked.
    pub(super) log_time: UnixMillis,
    /// 0 if no action has changed the object yet.
    pub(super) version: u64,
    /// Ids of pending actions, hex.
    pub(super) pending: Vec<String>,
    /// The nodes that would remain if the object were revoked; null if that takes no node away.
    pub(super) revoking: Value,
}

/// Tolerates the advance of log time between two answers.
impl PartialEq for Progress {
    fn eq(&self, other: &Self) -> bool {
        let same = self.version == other.version && self.pending == other.pending && self.revoking == other.revoking;
        same && self.log_time.0.abs_diff(other.log_time.0) <= APART_MS_MAX
    }
}

impl Progress {
    pub(super) async fn of(nodes: &Nodes, object: &Object, timeout: Duration) -> Result<Self, CallError> {
        nodes.agreed(&format!("{PATH_POLICY}/{}", object.path_name()), timeout, Self::read).await
    }

    fn read(body: &[u8]) -> Option<Self> {
        let reported: Value = serde_json::from_slice(body).ok()?;
        let pending = reported.get("pending_actions")?.as_array()?.iter();
        Some(Self {
            log_time: UnixMillis(reported.get("log_time_ms")?.as_u64()?),
            version: reported.get("version")?.as_u64()?,
            pending: pending.filter_map(Value::as_str).map(str::to_owned).collect(),
            revoking: reported.get("revoking").cloned().unwrap_or_default(),
        })
    }
}

/// Describes the reported impact of a revocation on the nodes.
pub(super) fn revocation_impact(revoking: &Value) -> String {
    let numbers = ["before", "after", "needed", "approvals_without_proof"].map(|name| revoking.get(name).and_then(Value::as_u64));
    let [Some(before), Some(after), Some(needed), Some(k)] = numbers else { return String::new() };
    let leaves = format!("  leaves        {after} of {before} nodes in force; {needed} are needed\n");
    if leaves_no_node(revoking) {
        return leaves;
    }
    if after < needed {
        return format!("{leaves}THIS STOPS THE CLUSTER, and needs {k} approvals\n{WAY_BACK}\n");
    }
    format!("{leaves}  approvals     {k}, unless {needed} of those nodes sign that they serve now\n")
        + &format!("note: {k} approvals apply it even while fewer serve, and that stops the cluster; see `dstack status`\n")
        + &format!("note: {WAY_BACK}\n")
}

/// Whether no node would be in force. None could then put an `Unrevoke` into the log.
pub(super) fn leaves_no_node(revoking: &Value) -> bool {
    revoking.get("after").and_then(Value::as_u64) == Some(0)
}

/// Takes the place of [`revocation_impact`] where no quorum of nodes was asked, or answered.
pub(super) fn unknown_impact() -> String {
    format!("warning: the nodes have not said how many would remain; if those are too few, THIS STOPS THE CLUSTER\n{WAY_BACK}\n")
}

/// Explains why the revocation of a node is pending, and what to do.
pub(super) fn unproven_removal(revoking: &Value) -> String {
    let Some(needed) = revoking.get("needed").and_then(Value::as_u64) else { return String::new() };
    format!(
        "note: NOT APPLIED: fewer than {needed} of the other nodes signed that they serve with a share, so this could stop the cluster\n\
         note: bring them back (`dstack cluster status`) and repeat this command, or have more operators force it with `dstack policy approve`\n\
         note: {WAY_BACK}\n"
    )
}

const WAY_BACK: &str = "`dstack policy unrevoke` starts a stopped cluster again only if a node in force and the revoked ones have all kept running; \
    otherwise this CANNOT BE UNDONE, and without the custodians' backup all keys are LOST";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn leaving(after: u64) -> Value {
        json!({ "before": 3, "after": after, "needed": 2, "approvals_without_proof": 2 })
    }

    #[test]
    fn an_operator_reads_what_is_left_and_whether_it_can_be_undone() {
        let first = revocation_impact(&leaving(2));
        assert!(first.starts_with("  leaves        2 of 3 nodes in force; 2 are needed\n") && !first.contains("STOPS"), "{first}");
        let last = revocation_impact(&leaving(1));
        assert!(last.contains("1 of 3 nodes") && last.contains("2 approvals") && last.contains("unrevoke"), "{last}");
        assert_eq!(revocation_impact(&Value::Null) + &unproven_removal(&Value::Null), "", "an app's revocation takes no node out");
    }

    #[test]
    fn answers_agree_though_log_time_goes_on() {
        let reported = |version: u64, log_time_ms: u64| {
            let reported = json!({ "version": version, "log_time_ms": log_time_ms, "pending_actions": ["aa"], "revoking": null });
            Progress::read(reported.to_string().as_bytes()).unwrap()
        };
        assert_eq!(reported(3, 1_000_000), reported(3, 1_030_000));
        assert_ne!(reported(3, 1_000_000), reported(4, 1_000_000));
        assert_ne!(reported(3, 1_000_000), reported(3, 90_000_000), "a liar's time is not taken");
        assert!(Progress::read(b"{}").is_none() && Progress::read(b"\x1b").is_none());
    }
}
