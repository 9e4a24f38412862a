//! The warning for a cluster that would not survive a full stop.

use std::io::{IsTerminal as _, Write as _};

use dstack_protocol::rpc::PATH_STATUS;
use serde_json::Value;

use crate::nodes::Nodes;

const WARNING: &str = "WARNING: NO BACKUP. These nodes cannot seal their shares. If too many restart at once, every key of every app is
lost for ever. Name custodians with `dstack policy custodians`, and have them run `dstack custodian prove`.";

/// Warns on stderr if a node cannot seal and has no package that counts. One such status suffices, so no node can suppress the warning.
pub(super) fn print<'a>(mut statuses: impl Iterator<Item = &'a Value>) {
    if statuses.any(|status| ["/seals", "/state/backup/counts"].iter().all(|member| status.pointer(member) == Some(&Value::Bool(false)))) {
        let mut stderr = std::io::stderr();
        let (red, plain) = if stderr.is_terminal() { ("\x1b[1;31m", "\x1b[0m") } else { ("", "") };
        // A closed pipe must not end the command.
        let _ = writeln!(stderr, "{red}{WARNING}{plain}");
    }
}

/// The status of each node that answers.
pub(crate) async fn statuses(nodes: &Nodes) -> Vec<Value> {
    let answers = futures::future::join_all(nodes.addresses.iter().map(|address| nodes.get(address, PATH_STATUS))).await;
    answers.into_iter().filter_map(|answer| serde_json::from_slice(&answer.ok()?.body).ok()).collect()
}
