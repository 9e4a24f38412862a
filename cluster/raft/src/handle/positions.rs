//! Polling of peers' log positions, and the return to voting after a start.
//!
//! The rules that evaluate the reports are in [`crate::vote_recovery`].
//! Source: architecture.md §7, "Rollback of a disk"; ADR 0056.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dstack_protocol::Seat;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{RETRY_PAUSE, RaftHandle, stopped};
use crate::{
    error::{ReadError, Stopped},
    guard::Abstention,
    rpc,
    transport::RpcKind,
    types::vote_for_nobody,
    vote_recovery::{self, Confirmation, Electorate, Floor, Poll, Position, RecordState},
};

/// The circumstances of a node that starts on its own records.
pub trait Restart: Sync {
    fn electorate(&self) -> Electorate;
    /// Whether operators accept that no old disk is noticed.
    fn has_consent(&self) -> bool;
    /// Receives the reason for each round that does not end the wait.
    fn waits(&self, reason: String);
}

impl RaftHandle {
    /// Last log index of each of `others` that answers.
    pub async fn last_indices(&self, others: impl IntoIterator<Item = Seat>) -> Vec<u64> {
        self.positions(others).await.into_values().filter_map(|position| position.last_index).collect()
    }

    /// Those of `others` that answer and are confirmed.
    pub async fn confirmed_among(&self, others: impl IntoIterator<Item = Seat>) -> BTreeSet<Seat> {
        let positions = self.positions(others).await.into_iter();
        positions.filter(|(_, position)| position.record_state == RecordState::Confirmed).map(|(seat, _)| seat).collect()
    }

    async fn positions(&self, others: impl IntoIterator<Item = Seat>) -> BTreeMap<Seat, Position> {
        let asked = others.into_iter().map(|seat| async move {
            let body = rpc::encode(&()).ok()?;
            let bytes = self.call(seat, RpcKind::Position, body, vote_recovery::POLL_TIMEOUT).await.ok()?;
            rpc::decode::<Position>(&bytes).ok().map(|position| (seat, position))
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    async fn poll(&self, electorate: Electorate, trusts_own_log: bool) -> Result<Poll, Stopped> {
        self.check_fork()?;
        let seat = self.seat();
        let mut reports = self.positions(electorate.seats.iter().copied().filter(|other| *other != seat)).await;
        // The vote of such a term would be refused everywhere, and so would this node's report if it passed the term on.
        let term_max = self.shared.server.term_limits.max(self.status().voted_term);
        reports.retain(|_, report| report.highest_term <= term_max);
        let own = if trusts_own_log { Some(self.shared.server.own_position().await.map_err(stopped)?) } else { None };
        Ok(Poll { seat, own, electorate, reports })
    }

    /// Polls the others until their reports yield a safe term and index for a node that has no record of its votes. The node does not vote
    /// yet; see [`RaftHandle::vote_again`]. `first_run`: this node is known never to have taken part.
    pub async fn confirm(&self, electorate: impl Fn() -> Electorate, first_run: bool) -> Result<Confirmation, Stopped> {
        if first_run {
            self.shared.server.gate.note_first_run();
        }
        self.confirm_among(electorate, first_run, false).await
    }

    /// As [`RaftHandle::confirm`], once the log that this node received is confirmed: its own configuration must then be satisfied too.
    pub async fn confirm_again(&self, electorate: impl Fn() -> Electorate) -> Result<Confirmation, Stopped> {
        self.confirm_among(electorate, false, true).await
    }

    async fn confirm_among(
        &self,
        electorate: impl Fn() -> Electorate,
        first_run: bool,
        trusts_own_log: bool,
    ) -> Result<Confirmation, Stopped> {
        let mut said = String::new();
        loop {
            let poll = self.poll(electorate(), trusts_own_log).await?;
            if let Some(confirmation) = poll.conclude(first_run) {
                return Ok(confirmation);
            }
            let waiting = poll.waiting();
            if waiting != said {
                info!(reason = waiting, "this node does not vote yet");
                said = waiting;
            }
            tokio::time::sleep(vote_recovery::POLL_INTERVAL).await;
        }
    }

    /// Lets a node with its own records vote once enough others have reported, and returns when its log is as long as any that it may have
    /// had. Until then it elects only such a log, and does not stand itself.
    pub async fn confirm_records(&self, restart: &impl Restart) -> Result<(), Stopped> {
        let (server, gate) = (&self.shared.server, &self.shared.server.gate);
        gate.note_restarted();
        let mut opened: Option<(Instant, Option<Floor>)> = None;
        let (began, mut led) = (Instant::now(), None::<Instant>);
        loop {
            let poll = self.poll(restart.electorate(), true).await?;
            let doubted = opened.map_or(0, |(at, _)| at.elapsed().as_secs() / vote_recovery::CLAIM_PATIENCE.as_secs());
            // The logs of the others grow, and what they gained since the first conclusion this node has never acknowledged.
            let known = opened.and_then(|(_, floor)| floor);
            let floor = poll.floor(restart.has_consent(), usize::try_from(doubted).unwrap_or(usize::MAX));
            let floor = known.into_iter().chain(floor).min_by_key(|floor| floor.log);
            if let Some(floor) = floor
                && self.adopt_term(floor.term).await?
            {
                opened = Some((opened.map_or_else(Instant::now, |(at, _)| at), Some(floor)));
                gate.set_floor(floor.log);
                gate.open(Abstention { terms_to: floor.term, until_index: 0 });
                let has_leader = async || self.leader().is_some() && self.linearizable_read(vote_recovery::POLL_TIMEOUT).await.is_ok();
                let is_level = server.last_log_id().await.map_err(stopped)? >= floor.log;
                led = if !is_level && has_leader().await { led.or(Some(Instant::now())) } else { None };
                if is_level || led.is_some_and(|since| since.elapsed() >= vote_recovery::CLAIM_PATIENCE) {
                    gate.set_floor(None);
                    self.may_stand(true);
                    self.campaign_soon();
                    return Ok(());
                }
                restart.waits(format!("another node has entries up to {}", floor.log.map_or(0, |log| log.index)));
            } else {
                restart.waits(poll.waiting());
            }
            // Nodes that start together answer within moments.
            tokio::time::sleep((began.elapsed() / 4).clamp(RETRY_PAUSE.0, vote_recovery::POLL_INTERVAL)).await;
        }
    }

    /// Raises this node's term to `term`, so that it follows no earlier leader and stands in a term in which the others may vote. False
    /// while the lease of an earlier leader prevents that.
    async fn adopt_term(&self, term: u64) -> Result<bool, Stopped> {
        if self.status().voted_term >= term {
            return Ok(true);
        }
        let request = rpc::VoteRequest::new(vote_for_nobody(term), self.shared.server.last_log_id().await.map_err(stopped)?);
        Ok(self.raft().vote(request).await.map_err(stopped)?.vote.leader_id.term >= term)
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
                    this.may_stand(true);
                    return;
                }
                if blocked.elapsed() >= vote_recovery::CLAIM_PATIENCE {
                    let read = this.linearizable_read(vote_recovery::POLL_TIMEOUT).await;
                    // Without a leader this node may have the longest log, and must be able to stand. A leader's lease refuses this.
                    if let (Err(ReadError::NoLeader { .. }), Some(last)) = (&read, gate.last_abstained_term(index))
                        && this.adopt_term(last).await.is_err()
                    {
                        return;
                    }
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
