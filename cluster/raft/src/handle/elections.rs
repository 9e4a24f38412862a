//! Elections that do not wait for openraft's timers.
//!
//! Those take two seconds, because a silent leader may only be slow. There is no such doubt if the leader's port is closed, or if this node
//! has just restarted. It then asks for pre-votes at once, which every node that still hears a leader refuses.
//!
//! Source: ADR 0062.

use std::{
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use dstack_ledger::start::Phase;
use openraft::{async_runtime::watch::WatchReceiver as _, raft::TransferLeaderRequest};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::info;

use super::{RaftHandle, Shared};
use crate::{
    rpc,
    transport::{RpcKind, TransportError},
    types::{Vote, seat_of},
};

/// The pauses before the pre-votes of one campaign. Afterwards openraft's timers take over.
const PAUSES_MS: [u64; 7] = [0, 60, 60, 60, 120, 120, 240];
/// Each voter begins this much later than the one before it.
const STAGGER: Duration = Duration::from_millis(30);
/// Time that a node leaves to a candidate to whom it has granted a pre-vote. Two elections at once would cost a second.
const RIGHT_OF_WAY: Duration = Duration::from_millis(150);

impl RaftHandle {
    /// Allows or forbids this node to stand for election.
    pub(super) fn may_stand(&self, stands: bool) {
        let stands = stands && self.phase().votes() && !self.shared.is_retired.load(Ordering::SeqCst);
        self.shared.stands.store(stands, Ordering::SeqCst);
        self.raft().runtime_config().elect(stands);
    }

    /// Keeps this node from standing for election, for good. It still votes, and still receives the log.
    pub fn stand_no_more(&self) {
        self.shared.is_retired.store(true, Ordering::SeqCst);
        self.may_stand(false);
    }

    /// Ends this node's campaigns whenever its phase takes its vote away.
    pub(super) async fn watch_vote(shared: Weak<Shared>, mut phase: watch::Receiver<Phase>) {
        while phase.changed().await.is_ok() {
            let Some(this) = shared.upgrade().map(|shared| Self { shared }) else { return };
            if !this.phase().votes() {
                this.may_stand(false);
            }
        }
    }

    fn vote(&self) -> Vote {
        self.raft().metrics().borrow_watched().vote
    }

    /// Begins a campaign in the background.
    pub(super) fn campaign_soon(&self) {
        self.keep_task(tokio::spawn(Self::campaign(Arc::downgrade(&self.shared), self.vote())));
    }

    /// Asks for pre-votes until a leader is heard, or until `vote` changes because some node's election has begun.
    async fn campaign(shared: Weak<Shared>, vote: Vote) {
        let upgrade = || shared.upgrade().map(|shared| Self { shared });
        let rank = upgrade().and_then(|this| this.status().voters.into_iter().position(|voter| voter == this.seat()));
        let Some(rank) = rank.and_then(|rank| u32::try_from(rank).ok()) else { return };
        let began = Instant::now();
        sleep(STAGGER * rank + upgrade().map_or(Duration::ZERO, |this| this.shared.delay)).await;
        for pause_ms in PAUSES_MS {
            sleep(Duration::from_millis(pause_ms)).await;
            let this = upgrade().filter(|this| this.vote() == vote && this.shared.stands.load(Ordering::SeqCst));
            let Some(this) = this.filter(|this| !this.shared.server.gate.has_heard_since(began)) else { return };
            if !this.shared.server.gate.has_pre_voted_within(RIGHT_OF_WAY) && this.raft().trigger().elect(true).await.is_err() {
                return;
            }
        }
    }

    /// Calls a leader whose heartbeat is overdue, and ends its lease if nothing listens there.
    pub(super) async fn watch_leader(shared: Weak<Shared>, heartbeat: Duration, lease: Duration) {
        let overdue = heartbeat * 3 / 2;
        let (mut pause, mut ended) = (overdue, None);
        loop {
            sleep(pause).await;
            let Some(this) = shared.upgrade().map(|shared| Self { shared }) else { return };
            let (vote, silence) = (this.vote(), || this.shared.server.gate.leader_silence());
            // A pause of zero would repeat this loop until the clock moves.
            pause = overdue.checked_sub(silence()).filter(|left| !left.is_zero()).unwrap_or(heartbeat / 2);
            if silence() < overdue {
                ended = None;
                continue;
            }
            let leader = seat_of(vote.leader_id.node_id).filter(|leader| vote.committed && *leader != this.seat() && ended != Some(vote));
            let (Some(leader), Ok(body)) = (leader, rpc::encode(&())) else { continue };
            let answer = this.call(leader, RpcKind::Position, body, heartbeat).await;
            if !matches!(answer, Err(TransportError::Closed { .. })) || silence() < overdue {
                continue;
            }
            info!(peer_id = leader.0, "the leader no longer listens");
            ended = Some(vote);
            this.shared.server.gate.note_lease_ended(vote.leader_id, lease);
            // openraft ends a lease only for a handover, so this is one from the leader to itself.
            if this.raft().handle_transfer_leader(TransferLeaderRequest::new(vote, vote.leader_id.node_id, None)).await.is_err() {
                return;
            }
            drop(this);
            Self::campaign(Weak::clone(&shared), vote).await;
        }
    }

    /// Waits for `time`, or until the term or the leader changes.
    pub(super) async fn pause(&self, time: Duration) {
        let mut leadership = self.watch_leadership();
        leadership.mark_unchanged();
        tokio::select! {
            biased;
            Ok(()) = leadership.changed() => {}
            () = sleep(time) => {}
        }
    }
}
