//! Polling of peers' log positions, and the return to voting after lost votes.
//!
//! The rule that evaluates the reports is in [`crate::vote_recovery`].
//! Source: architecture.md §7, "Rollback of a disk".

use std::{sync::Arc, time::Instant};

use dstack_protocol::Seat;
use openraft::async_runtime::watch::WatchReceiver as _;
use tracing::{info, warn};

use super::{RETRY_PAUSE, RaftHandle};
use dstack_ledger::Machine;

use crate::{
    contract::AppliedObserver,
    error::Stopped,
    guard::Abstention,
    rpc,
    transport::{RpcKind, Transport},
    vote_recovery::{self, Confirmation, Position},
};

impl<M: Machine, O: AppliedObserver<M>, T: Transport> RaftHandle<M, O, T> {
    /// Last log index of each of `others` that answers.
    pub async fn last_indices(&self, others: impl IntoIterator<Item = Seat>) -> Vec<u64> {
        self.positions(others).await.into_iter().filter_map(|(_, position)| position.last_index).collect()
    }

    async fn positions(&self, others: impl IntoIterator<Item = Seat>) -> Vec<(Seat, Position)> {
        let asked = others.into_iter().map(|seat| async move {
            let body = rpc::encode(&()).ok()?;
            let bytes = self.call(seat, RpcKind::Position, body, vote_recovery::POLL_TIMEOUT).await.ok()?;
            rpc::decode::<Position>(&bytes).ok().map(|position| (seat, position))
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Polls `others` until their reports yield a safe term and index for a node that has no record of its votes. The node does not vote
    /// yet; see [`RaftHandle::vote_again`]. `first_run`: this node is known never to have taken part.
    pub async fn confirm(&self, others: &[Seat], first_run: bool) -> Result<Confirmation, Stopped> {
        if first_run {
            self.shared.server.gate.note_first_run();
        }
        let voters = others.len().saturating_add(1);
        let mut said = String::new();
        loop {
            self.check_fork()?;
            let answers = self.positions(others.iter().copied()).await;
            let positions: Vec<Position> = answers.iter().map(|(_, position)| *position).collect();
            if let Some(confirmation) = vote_recovery::conclude(first_run, voters, &positions) {
                return Ok(confirmation);
            }
            let waiting = vote_recovery::waiting(voters, &answers);
            if waiting != said {
                info!(reason = waiting, "this node does not vote yet");
                said = waiting;
            }
            tokio::time::sleep(vote_recovery::POLL_INTERVAL).await;
        }
    }

    /// Lets this node vote again after a restart, as far as `abstention` allows (architecture.md §7, "Rollback of a disk").
    ///
    /// The abstention rests on reported positions, and a malicious peer may report one that no log reaches. It therefore also ends once
    /// reads through one leader have had a majority for `CLAIM_PATIENCE` and this node has applied their read index. That index covers
    /// every committed entry that the node ever acknowledged.
    pub fn vote_again(&self, abstention: Abstention) {
        self.shared.server.gate.open(abstention);
        let weak = Arc::downgrade(&self.shared);
        let task = tokio::spawn(async move {
            let blocked = Instant::now();
            let mut led: Option<(u64, Instant)> = None;
            // The node stands for election only in terms in which it may vote.
            while let Some(shared) = weak.upgrade() {
                let this = Self { shared };
                let (raft, gate) = (this.raft(), &this.shared.server.gate);
                let term = raft.metrics().borrow_watched().vote.leader_id.term;
                let mut applied = this.shared.server.state.watch_applied();
                let index = applied.borrow_and_update().map_or(0, |applied| applied.index);
                if gate.allows(term.saturating_add(1), index) {
                    raft.runtime_config().elect(true);
                    return;
                }
                if blocked.elapsed() >= vote_recovery::CLAIM_PATIENCE {
                    let read = this.linearizable_read(vote_recovery::POLL_TIMEOUT).await;
                    let still = raft.metrics().borrow_watched().vote.leader_id.term == term;
                    led = match (read, led) {
                        (Ok(index), Some((led_term, since)))
                            if still && led_term == term && since.elapsed() >= vote_recovery::CLAIM_PATIENCE =>
                        {
                            warn!(term, log_index = index, "a peer named a position that no log reaches; this node votes from here on");
                            gate.disprove(term, index);
                            None
                        }
                        (Ok(_), Some((led_term, since))) if still && led_term == term => Some((led_term, since)),
                        (Ok(_), _) if still => Some((term, Instant::now())),
                        _ => None,
                    };
                }
                // The handle is released during the sleep, so that it can be dropped.
                drop(this);
                let _moved_or_not = tokio::time::timeout(RETRY_PAUSE.1, applied.changed()).await;
            }
        });
        self.keep_task(task);
    }
}
