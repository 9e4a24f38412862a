//! Access to a Raft node for the tests in other crates. No shipped program calls these methods.

use super::{RaftHandle, stopped};
use crate::error::Stopped;

#[doc(hidden)]
impl RaftHandle {
    /// Forgets which leaders have contradicted an applied entry, so that a test can go on sending in their names.
    pub fn dangerous_lift_bans(&self) {
        self.shared.server.gate.lift_bans();
    }

    /// Makes openraft's core task panic.
    pub async fn dangerous_panic(&self) {
        let _fails = self.raft().with_raft_state::<_, ()>(|_| panic!("planted")).await;
    }

    /// Term, leader and index of the committed entry. Unlike the status, this comes from the core task, after all earlier RPCs.
    pub async fn committed_in_core(&self) -> Result<Option<(u64, u64, u64)>, Stopped> {
        let committed = self.raft().with_raft_state(|state| state.local_committed().copied()).await.map_err(stopped)?;
        Ok(committed.map(|id| (id.leader_id.term, id.leader_id.node_id, id.index)))
    }
}
