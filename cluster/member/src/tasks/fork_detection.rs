//! Search for proof of a fork, after a leader contradicted the log of this node.

use std::sync::Arc;
use std::time::Duration;

use dstack_raft::Transport;

use crate::member::Member;

/// Between two looks for certificates that differ from this node's heads, after a leader contradicted its log.
const ATTRIBUTE_EVERY: Duration = Duration::from_secs(1);
const ATTRIBUTE_TRIES: u32 = 60;

/// A leader whose log contradicts this node's is one peer's claim. Certificates of the heads that this node signed tell who is right: one that
/// differs is a fork, and names who signed both.
pub(crate) async fn run<T: Transport>(member: Arc<Member<T>>) {
    let mut contradicted = member.raft.watch_contradicted();
    while contradicted.changed().await.is_ok() {
        for _ in 0..ATTRIBUTE_TRIES {
            if member.heads.attribute().await {
                break;
            }
            tokio::time::sleep(ATTRIBUTE_EVERY).await;
        }
    }
}
