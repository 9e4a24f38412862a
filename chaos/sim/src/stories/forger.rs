//! The setting of the stories about forged Raft RPCs.
//!
//! [`A`] leads, [`B`] is the victim, and the story sends RPCs in the name of [`C`], whose own node stays honest. They go straight to the
//! victim's Raft, so that a story sees the exact refusal, and can reach a node that is cut off.

use std::sync::Arc;

use dstack_protocol::Seat;
use dstack_raft::{RaftHandle, RaftStatus, Refused, RpcKind};
use dstack_rules::{Answer, Event};
use serde::Serialize;

use super::opening::{A, B, C, led_by_a};
use crate::clients::write;
use crate::executor::{sleep, until};
use crate::faults::cut;
use crate::injection::{Impairment, Injected};
use crate::node::Node;
use crate::wire::{self, Append, LogId, Vote, VoteRequest, VoteResponse};
use crate::world::World;
use crate::{system, timeline};

/// Nothing in these stories may take longer.
pub(super) const PATIENCE_MS: u64 = 30_000;

pub(super) struct Forger {
    pub(super) world: World,
    /// The term in which [`A`] leads.
    pub(super) term: u64,
    isolation: Option<Injected>,
}

impl Forger {
    pub(super) async fn new(world: World) -> Self {
        led_by_a(world).await;
        Self { world, term: status(world, A).leadership.term, isolation: None }
    }

    /// The id of the entry that [`A`] wrote at `index`.
    pub(super) fn honest_entry(&self, index: u64) -> LogId {
        LogId { term: self.term, seat: A.0, index }
    }

    pub(super) fn victim(&self) -> RaftStatus {
        status(self.world, B)
    }

    /// Sends `message` to the victim as [`C`].
    pub(super) async fn send(&self, kind: RpcKind, message: &impl Serialize) -> Result<Vec<u8>, Refused> {
        deliver(self.world, C, B, kind, wire::encode(message)).await
    }

    /// Requests the vote of `voter` for [`C`], with a log that it claims to be the longest.
    pub(super) async fn stand(&self, voter: Seat, term: u64) -> Result<bool, Refused> {
        let answer = deliver(self.world, C, voter, RpcKind::Vote, wire::encode(&ballot(term))).await?;
        Ok(wire::decode::<VoteResponse>(&answer).granted)
    }

    /// Repeats [`Self::stand`] until the lease of the voter's leader has ended and the vote is granted.
    pub(super) async fn win_vote(&self, voter: Seat, term: u64) {
        let deadline_ms = system::elapsed_ms() + PATIENCE_MS;
        while self.stand(voter, term).await != Ok(true) {
            assert!(system::elapsed_ms() < deadline_ms, "node {voter} gives no vote in term {term}");
            sleep(100).await;
        }
    }

    /// Cuts the victim off until it votes for [`C`], which makes a majority of three. Returns the vote of that new leader.
    pub(super) async fn elected(&mut self) -> Vote {
        self.isolation = Some(cut(self.world, &[B], Impairment::Lose(100)));
        self.win_vote(B, self.term + 1000).await;
        leading(self.term + 1000)
    }

    /// Like [`Self::elected`], for a leader that goes on to commit entries of its own. From here on the victim's log may differ.
    pub(super) async fn elected_to_fork(&mut self) -> Vote {
        self.world.census.borrow().may_be_forked = true;
        timeline::record(Event::Equivocation);
        self.elected().await
    }

    pub(super) fn heal(&mut self) {
        self.isolation = None;
    }

    /// Asserts that the leader was not disturbed.
    pub(super) async fn still_works(&self) {
        assert!(matches!(write(self.world, B).await, Answer::Written { .. }));
        assert_eq!((self.world.leader(), status(self.world, A).leadership.term), (Some(A), self.term));
    }

    /// Asserts that the victim can write again, and that all nodes that run apply the same entries.
    pub(super) async fn goes_on(&mut self) {
        self.heal();
        write_in_the_end(self.world, B).await;
        converge(self.world).await;
    }
}

/// The vote of [`C`] as the elected leader of `term`.
pub(super) fn leading(term: u64) -> Vote {
    Vote { term, seat: C.0, committed: true }
}

/// The request of [`C`] for a vote in `term`.
pub(super) fn ballot(term: u64) -> VoteRequest {
    VoteRequest { vote: Vote { committed: false, ..leading(term) }, last: Some(leading(term).entry_id(1_000_000)), transfer: false }
}

pub(super) fn append(vote: Vote, prev: Option<LogId>, entries: Vec<Vec<u8>>) -> Append {
    Append { vote, prev, commit: None, entries }
}

pub(super) fn status(world: World, seat: Seat) -> RaftStatus {
    node(world, seat).member.raft.status()
}

#[track_caller]
pub(super) fn node(world: World, seat: Seat) -> Arc<Node> {
    world.node(seat).expect("the node runs")
}

/// Runs `work` on the Raft of `seat`, in its process.
pub(super) async fn on_raft<T, F>(world: World, seat: Seat, work: impl FnOnce(RaftHandle) -> F) -> T
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let node = node(world, seat);
    node.process.runtime.spawn(work(node.member.raft.clone())).await.expect("the node goes on")
}

/// Hands an RPC of the authenticated peer `from` to the Raft of `to`.
pub(super) async fn deliver(world: World, from: Seat, to: Seat, kind: RpcKind, body: Vec<u8>) -> Result<Vec<u8>, Refused> {
    on_raft(world, to, async move |raft| raft.handle(kind, from, &body).await).await
}

/// Writes at `seat` until a write is acknowledged.
pub(super) async fn write_in_the_end(world: World, seat: Seat) {
    let deadline_ms = system::elapsed_ms() + PATIENCE_MS;
    while !matches!(write(world, seat).await, Answer::Written { .. }) {
        assert!(system::elapsed_ms() < deadline_ms, "node {seat} acknowledges no write");
        sleep(100).await;
    }
}

/// Waits until all nodes that run have the same state.
pub(super) async fn converge(world: World) {
    let agree = || {
        let nodes = world.seats().into_iter().filter_map(|seat| world.node(seat));
        let roots: Vec<_> = nodes.map(|node| node.read(|state| state.root()).ok()).collect::<Option<_>>()?;
        roots.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
    };
    until(PATIENCE_MS, agree).await.expect("the states differ");
}
