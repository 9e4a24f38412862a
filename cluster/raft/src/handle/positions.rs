//! Polling of peers' log positions, and the return to voting after a start.
//!
//! The rules that evaluate the reports are in [`crate::vote_recovery`].
//! Source: architecture.md §7, "Rollback of a disk"; ADR 0056.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dstack_ledger::start::{Phase, Step};
use dstack_protocol::Seat;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::{sync::watch, time::Instant};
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
    /// How far this node has come on its way to take part. It takes no lock of the state.
    pub fn phase(&self) -> Phase {
        self.shared.server.state.phase()
    }

    pub fn watch_phase(&self) -> watch::Receiver<Phase> {
        self.shared.server.state.watch_phase()
    }

    /// Notes a step of this node's start. It must not be called inside [`RaftHandle::with_state`].
    pub fn advance(&self, step: Step) {
        self.shared.server.state.advance(step);
    }

    /// Last log index of each of `others` that answers.
    pub async fn last_indices(&self, others: impl IntoIterator<Item = Seat>) -> Vec<u64> {
        self.positions(others).await.0.into_values().filter_map(|position| position.last_index).collect()
    }

    /// Those of `others` that answer with a key that counts, and are confirmed.
    pub async fn confirmed_among(&self, others: impl IntoIterator<Item = Seat>) -> BTreeSet<Seat> {
        let (positions, strangers) = self.positions(others).await;
        let confirmed = positions.into_iter().filter(|(_, position)| position.record_state == RecordState::Confirmed);
        confirmed.map(|(seat, _)| seat).filter(|seat| !strangers.contains(seat)).collect()
    }

    /// The reports of `others`, and the seats that gave theirs with a key that is unknown here.
    async fn positions(&self, others: impl IntoIterator<Item = Seat>) -> (BTreeMap<Seat, Position>, BTreeSet<Seat>) {
        let asked = others.into_iter().map(|seat| async move { Some((seat, self.position(seat).await?)) });
        let answers = futures::future::join_all(asked).await;
        let state = &self.shared.server.state;
        let (mut reports, mut strangers) = (BTreeMap::new(), BTreeSet::new());
        for (seat, (key, mut report)) in answers.into_iter().flatten() {
            if state.is_stranger(seat, &key) {
                strangers.insert(seat);
            } else if !state.counts(seat, &key) {
                report.record_state = RecordState::Unconfirmed;
            }
            reports.insert(seat, report);
        }
        (reports, strangers)
    }

    /// The key of the process that answers for `seat`, and its report.
    pub(super) async fn position(&self, seat: Seat) -> Option<([u8; 32], Position)> {
        let body = rpc::encode(&()).ok()?;
        let reply = self.call(seat, RpcKind::Position, body, vote_recovery::POLL_TIMEOUT).await.ok()?;
        Some((reply.node_key, rpc::decode(&reply.body).ok()?))
    }

    async fn poll(&self, electorate: Electorate, trusts_own_log: bool) -> Result<Poll, Stopped> {
        self.check_fork()?;
        let seat = self.seat();
        let (mut reports, strangers) = self.positions(electorate.seats.iter().copied().filter(|other| *other != seat)).await;
        // The vote of such a term would be refused everywhere, and so would this node's report if it passed the term on.
        let term_max = self.shared.server.term_limits.max(self.status().voted_term);
        reports.retain(|_, report| report.highest_term <= term_max);
        let own = if trusts_own_log { Some(self.shared.server.own_position().await.map_err(stopped)?) } else { None };
        Ok(Poll { seat, own, electorate, reports, strangers })
    }

    /// Polls the others until their reports show that nobody has a log. The node does not vote yet; see [`RaftHandle::found`].
    pub async fn confirm_blank(&self, electorate: impl Fn() -> Electorate) -> Result<Confirmation, Stopped> {
        self.confirm_among(electorate, false, Poll::conclude_blank).await
    }

    /// Polls the others until their reports yield a safe term and index for a node that has no record of its votes, and whose state is
    /// confirmed. The node does not vote yet; see [`RaftHandle::vote_again`].
    pub async fn confirm(&self, electorate: impl Fn() -> Electorate) -> Result<Confirmation, Stopped> {
        let confirmation = self.confirm_among(electorate, true, Poll::conclude).await?;
        // A restart must find the state that was confirmed, and not one from before this node's admission.
        self.shared.server.disk.flush_committed().await.map_err(stopped)?;
        Ok(confirmation)
    }

    async fn confirm_among(
        &self,
        electorate: impl Fn() -> Electorate,
        trusts_own_log: bool,
        conclude: fn(&Poll) -> Option<Confirmation>,
    ) -> Result<Confirmation, Stopped> {
        let mut said = String::new();
        loop {
            let poll = self.poll(electorate(), trusts_own_log).await?;
            if let Some(confirmation) = conclude(&poll) {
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
                gate.abstain(Abstention { terms_to: floor.term, until_index: 0 });
                self.advance(Step::PositionsReported);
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

    /// Lets a blank node vote in the cluster that it helps to form. Nothing changes if it has received a state meanwhile.
    pub fn found(&self, abstention: Abstention) {
        self.begin_voting(abstention, Step::BlankReports);
    }

    /// Lets this node vote again after a restart, as far as `abstention` allows (architecture.md §7, "Rollback of a disk").
    ///
    /// The abstention rests on reported positions, and a malicious peer may report one that no log reaches. It therefore also ends once
    /// reads through one leader have had a majority for `CLAIM_PATIENCE` and this node has applied their read index. That index covers
    /// every committed entry that the node ever acknowledged.
    pub fn vote_again(&self, abstention: Abstention) {
        self.begin_voting(abstention, Step::PositionsReported);
    }

    fn begin_voting(&self, abstention: Abstention, step: Step) {
        // The limits come first, so that no vote is given without them.
        self.shared.server.gate.set_floor(None);
        self.shared.server.gate.abstain(abstention);
        self.advance(step);
        let weak = Arc::downgrade(&self.shared);
        let task = tokio::spawn(async move {
            let blocked = Instant::now();
            let mut led: Option<(u64, Instant)> = None;
            // The node stands for election only in terms in which it may vote.
            while let Some(shared) = weak.upgrade() {
                let this = Self { shared };
                if !this.phase().votes() {
                    return;
                }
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
