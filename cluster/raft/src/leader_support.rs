//! Poll of the other voters for a new leader's majority.
//!
//! Any member can claim to lead, so a follower checks the claim with its peers.
//!
//! Owns: the poll, and the time for which a leader has lacked a majority.
//! Never: decides which leader to follow.
//! Source: architecture.md §2 "Leaders and forks".

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use dstack_ledger::start::intersecting;
use dstack_protocol::Seat;
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::Instant;

use crate::{
    apply::State,
    guard, rpc,
    transport::{RpcKind, Transport},
    types::{LeaderId, Membership, node_id, seat_of},
    vote_recovery::{Electorate, Position, RecordState},
};

/// Time limit for one voter's response.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Requests the position of one seat; `None` if it does not respond.
type Ask = Box<dyn Fn(Seat) -> BoxFuture<'static, Option<Position>> + Send + Sync>;

/// Support that a leader needs before this node follows it. Either of the two fields suffices.
#[derive(Debug, Clone)]
pub(crate) struct RequiredSupport {
    /// A majority of the voters in force, of each set of them while the configuration changes; for a node that trusts its log.
    pub(crate) configuration: Option<Membership>,
    /// For a node that does not trust its log, `n − majority + 1` of these: its own vote does not count (architecture.md §7). For one that
    /// may have missed a change of the voters, a majority.
    pub(crate) electorate: Option<Electorate>,
}

impl RequiredSupport {
    /// Whether the seats in `behind` suffice. `reported`: the most voters that any node reported, once all were asked.
    pub(crate) fn is_met_by(&self, behind: &BTreeSet<u64>, reported: Option<usize>) -> bool {
        let of_electorate = |electorate: &Electorate| {
            // Members may be listed long before they vote. A cluster has at least three.
            let voters = reported.filter(|_| !electorate.is_fixed).map_or(electorate.members.len(), |voters| voters.max(3));
            let needed = if self.configuration.is_some() { voters / 2 + 1 } else { intersecting(voters) };
            electorate.seats.iter().filter(|seat| behind.contains(&node_id(**seat))).count() >= needed
        };
        self.configuration.as_ref().is_some_and(|membership| guard::is_majority(membership, behind))
            || self.electorate.as_ref().is_some_and(of_electorate)
    }

    fn voters(&self) -> BTreeSet<u64> {
        let listed = self.electorate.iter().flat_map(|electorate| electorate.seats.iter().copied().map(node_id));
        self.configuration.iter().flat_map(Membership::voter_ids).chain(listed).collect()
    }
}

/// Polling state of one node.
pub(crate) struct LeaderSupport {
    ask: Ask,
    /// Allows one poll at a time, because heartbeats can arrive faster than responses.
    asking: tokio::sync::Mutex<()>,
    /// The leader of each seat that was last refused, and since when.
    refused: Mutex<BTreeMap<u64, (LeaderId, Instant)>>,
    /// How long a leader may be without a known majority before it is asked to stand for election again.
    patience: Duration,
}

impl LeaderSupport {
    /// `election_max`: longest silence after which a follower becomes a candidate.
    pub(crate) fn new(own: Seat, transport: &Arc<dyn Transport>, state: &Arc<State>, election_max: Duration) -> Self {
        let (transport, state) = (Arc::clone(transport), Arc::clone(state));
        let ask: Ask = Box::new(move |seat| {
            let (transport, state) = (Arc::clone(&transport), Arc::clone(&state));
            Box::pin(async move {
                let body = rpc::encode(&()).ok().filter(|_| seat != own)?;
                let call = transport.call(seat, RpcKind::Position, body, POLL_TIMEOUT);
                let reply = tokio::time::timeout(POLL_TIMEOUT, call).await.ok()?.ok()?;
                // A node that has missed admissions learns of them only from the leader, so an unknown key may back one. That commits nothing.
                let may_back = state.counts(seat, &reply.node_key) || state.is_stranger(seat, &reply.node_key);
                rpc::decode::<Position>(&reply.body).ok().filter(|_| may_back)
            })
        });
        Self { ask, asking: tokio::sync::Mutex::default(), refused: Mutex::default(), patience: 2 * election_max }
    }

    /// Adds to `behind` the voters that follow `leader` or voted for it, until they suffice or all were polled. Only nodes that vote count.
    /// The error is their number if they do not suffice, which is also the outcome while another poll is running.
    pub(crate) async fn ask(&self, leader: LeaderId, mut behind: BTreeSet<u64>, needed: &RequiredSupport) -> Result<(), usize> {
        let Ok(_one_at_a_time) = self.asking.try_lock() else { return Err(behind.len()) };
        let others = needed.voters().into_iter().filter(|voter| !behind.contains(voter)).filter_map(seat_of);
        let mut answers: FuturesUnordered<_> =
            others.map(|seat| futures::future::join(std::future::ready(seat), (self.ask)(seat))).collect();
        let mut reported = None;
        while let Some((seat, answer)) = answers.next().await {
            let votes = |position: &Position| matches!(position.record_state, RecordState::Confirmed | RecordState::Behind);
            let Some(position) = answer.filter(votes) else { continue };
            reported = reported.max(position.voters.iter().map(BTreeSet::len).max());
            // A learner may be cut off together with a former leader.
            if position.followed == (leader.term, leader.node_id) && position.voters.iter().any(|voters| voters.contains(&seat.0)) {
                behind.insert(node_id(seat));
                if needed.is_met_by(&behind, None) {
                    return Ok(());
                }
            }
        }
        if needed.is_met_by(&behind, reported) { Ok(()) } else { Err(behind.len()) }
    }

    /// Whether `leader` has been refused for so long that those who voted for it must have stopped.
    pub(crate) fn is_overdue(&self, leader: LeaderId) -> bool {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        match refused.get(&leader.node_id) {
            Some((before, since)) if *before == leader => since.elapsed() >= self.patience,
            _ => {
                refused.insert(leader.node_id, (leader, Instant::now()));
                false
            }
        }
    }
}
