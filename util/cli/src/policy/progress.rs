//! Governance state of an object, as a quorum of nodes reports it.
//!
//! Never: decides how many approvals an action needs; every node computes that itself.

use std::time::Duration;

use dstack_protocol::UnixMillis;
use dstack_protocol::governance::Object;
use dstack_protocol::printable::line;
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
    /// The nodes and holders that would remain if the object were revoked.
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

/// Describes the reported impact of a revocation, with one line for each count that would fall.
pub(super) fn revocation_impact(revoking: &Value) -> String {
    let rows = revoking.get("leaves").and_then(Value::as_array).into_iter().flatten();
    let mut text: String = rows
        .filter_map(|row| {
            let number = |name: &str| row.get(name).and_then(Value::as_u64);
            let (before, after, needed) = (number("before")?, number("after")?, number("needed")?);
            let of = line(row.get("of").and_then(Value::as_str)?);
            (after < before).then(|| format!("  leaves        {after} of {before} {of}; {needed} are needed\n"))
        })
        .collect();
    let flag = |name: &str| revoking.get(name).and_then(Value::as_bool).unwrap_or_default();
    if flag("stops_the_cluster") {
        let approvals = revoking.get("approvals").and_then(Value::as_u64).unwrap_or_default();
        text += &format!("THIS STOPS THE CLUSTER, and needs {approvals} approvals\n");
        text += match flag("for_good") {
            true => "it CANNOT BE UNDONE: without a majority the log takes no entry any more, and no key is ever released again\n",
            false => "no key is released until `dstack policy unrevoke`, which helps only while these nodes still run with their shares\n",
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn leaving(after: u64, stops: bool, for_good: bool) -> Value {
        json!({
            "stops_the_cluster": stops, "for_good": for_good, "approvals": 2,
            "leaves": [
                { "of": "nodes in force", "before": 3, "after": after, "needed": 2 },
                { "of": "holders of root prf\u{1b}[2J", "before": 2, "after": 2, "needed": 2 },
            ],
        })
    }

    #[test]
    fn an_operator_reads_what_is_left_and_whether_it_can_be_undone() {
        assert_eq!(revocation_impact(&leaving(2, false, false)), "  leaves        2 of 3 nodes in force; 2 are needed\n");
        assert_eq!(revocation_impact(&leaving(3, false, false)), "", "an app's revocation takes no node out");
        let last = revocation_impact(&leaving(1, true, true));
        assert!(last.contains("1 of 3 nodes") && last.contains("2 approvals") && last.contains("CANNOT BE UNDONE"), "{last}");
        assert!(revocation_impact(&leaving(2, true, false)).contains("unrevoke"));
        assert_eq!(revocation_impact(&Value::Null), "", "an older node says nothing");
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
