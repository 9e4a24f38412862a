//! Calls to other nodes, with a time limit.

use std::time::Duration;

use dstack_protocol::Seat;
use tokio::time::Instant;

use super::{RaftHandle, elapsed_ms, wire_ms};
use crate::transport::{Reply, RpcKind, TransportError};

/// Time that a replaced leader still has to answer. One that handed over learns the outcome from its successor within a round trip or two.
const REPLACED_PATIENCE: Duration = Duration::from_millis(500);

impl RaftHandle {
    pub(super) async fn call(&self, to: Seat, kind: RpcKind, body: Vec<u8>, patience: Duration) -> Result<Reply, TransportError> {
        let answer = tokio::time::timeout(patience, self.shared.transport.call(to, kind, body, patience)).await;
        answer.unwrap_or(Err(TransportError::Timeout { to: to.0, timeout_ms: u64::from(wire_ms(patience)) }))
    }

    /// Like [`Self::call`], but times out soon after another seat leads. A leader that has lost power never closes its connections.
    pub(super) async fn call_leader(&self, to: Seat, kind: RpcKind, body: Vec<u8>, patience: Duration) -> Result<Vec<u8>, TransportError> {
        let (started, mut leadership) = (Instant::now(), self.watch_leadership());
        // The watch may still show the leader before `to`.
        let term = leadership.borrow().term;
        let replaced = async {
            leadership.wait_for(|now| now.term > term && now.leader.is_some_and(|leader| leader != to)).await.map(drop).ok()?;
            tokio::time::sleep(REPLACED_PATIENCE).await;
            Some(())
        };
        tokio::select! {
            biased;
            answer = self.call(to, kind, body, patience) => answer.map(|reply| reply.body),
            Some(()) = replaced => Err(TransportError::Timeout { to: to.0, timeout_ms: elapsed_ms(started) }),
        }
    }
}
