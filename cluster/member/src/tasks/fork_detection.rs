//! Search for proof of a fork, after a leader contradicted the log of this node.

use std::sync::Arc;
use std::time::Duration;

use crate::member::Member;

/// Interval between searches for a conflicting cosigned tree head.
const ATTRIBUTE_EVERY: Duration = Duration::from_secs(1);
const ATTRIBUTE_TRIES: u32 = 60;

/// A contradicting leader proves nothing alone. A cosigned tree head that differs from one that this node signed proves a fork, and
/// identifies the nodes that signed both.
pub(crate) async fn run(member: Arc<Member>) {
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
