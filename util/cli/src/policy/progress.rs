//! How far an object is, as enough nodes tell it. Owns: reading that, and the words for what a revocation leaves. Never: decides by it; how many
//! approvals an action needs, each node works out itself.

use std::time::Duration;

use dstack_protocol::UnixMillis;
use dstack_protocol::governance::Object;
use dstack_protocol::printable::line;
use dstack_protocol::rpc::PATH_POLICY;
use serde_json::Value;

use crate::nodes::{CallError, Nodes};

/// Between the log times of two answers that agree.
const APART_MS_MAX: u64 = 300_000;

/// See the module text.
#[derive(Debug)]
pub(super) struct Progress {
    /// By which the log judges an action's end.
    pub(super) log_time: UnixMillis,
    /// 0 where it was never touched.
    pub(super) version: u64,
    /// Ids of actions that wait, hex.
    pub(super) pending: Vec<String>,
    /// What its revocation would leave.
    pub(super) revoking: Value,
}

/// Log time goes on between two answers.
impl PartialEq for Progress {
    fn eq(&self, other: &Self) -> bool {
        let same = self.version == other.version && self.pending == other.pending && self.revoking == other.revoking;
        same && self.log_time.0.abs_diff(other.log_time.0) <= APART_MS_MAX
    }
}

impl Progress {
    /// Asks the nodes.
    pub(super) async fn of(nodes: &Nodes, object: &Object, timeout: Duration) -> Result<Self, CallError> {
        nodes.agreed(&format!("{PATH_POLICY}/{}", object.path_name()), timeout, Self::read).await
    }

    fn read(body: &[u8]) -> Option<Self> {
        let told: Value = serde_json::from_slice(body).ok()?;
        let pending = told.get("pending_actions")?.as_array()?.iter();
        Some(Self {
            log_time: UnixMillis(told.get("log_time_ms")?.as_u64()?),
            version: told.get("version")?.as_u64()?,
            pending: pending.filter_map(Value::as_str).map(str::to_owned).collect(),
            revoking: told.get("revoking").cloned().unwrap_or_default(),
        })
    }
}

/// What the nodes say that the revocation of an object would leave: a line for each number that falls.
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
        let told = |version: u64, log_time_ms: u64| {
            let told = json!({ "version": version, "log_time_ms": log_time_ms, "pending_actions": ["aa"], "revoking": null });
            Progress::read(told.to_string().as_bytes()).unwrap()
        };
        assert_eq!(told(3, 1_000_000), told(3, 1_030_000));
        assert_ne!(told(3, 1_000_000), told(4, 1_000_000));
        assert_ne!(told(3, 1_000_000), told(3, 90_000_000), "a liar's time is not taken");
        assert!(Progress::read(b"{}").is_none() && Progress::read(b"\x1b").is_none());
    }
}
