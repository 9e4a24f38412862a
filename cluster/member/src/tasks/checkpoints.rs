//! Periodic checkpoints, proposed by the leader when the log has grown since the last snapshot.
//!
//! Raft takes its snapshot at the position that `apply` marks. Source: threshold.md §2.6.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ports::Log;
use dstack_protocol::command::Command;
use dstack_raft::RaftHandle;
use tracing::{info, warn};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_secs(5);

/// Proposes checkpoints while this node leads.
pub(crate) async fn run(raft: RaftHandle, log: Arc<dyn Log>, every_entries: u64) {
    // A checkpoint becomes a snapshot only once it is cosigned, and further ones would not help with that.
    let mut proposed_at = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let status = raft.status();
        let applied = status.applied_index.unwrap_or(0);
        let behind = applied.saturating_sub(status.snapshot_index.unwrap_or(0).max(proposed_at));
        if !status.leadership.is_leader || behind < every_entries {
            continue;
        }
        match log.propose(Command::Checkpoint, PATIENCE).await {
            Ok(answer) => {
                proposed_at = applied;
                info!(size = answer.size, behind, "checkpoint");
            }
            Err(refusal) => warn!(code = %refusal.code, got = refusal.got, "checkpoint not made"),
        }
    }
}
