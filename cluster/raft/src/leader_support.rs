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
    time::{Duration, Instant},
};

use dstack_protocol::Seat;
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};

use crate::{
    guard, rpc,
    transport::{RpcKind, Transport},
    types::{LeaderId, Membership, node_id, seat_of},
    vote_recovery::{Position, RecordState},
};

/// Time limit for one voter's response.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Requests the position of one seat; `None` if it does not respond.
type Ask = Box<dyn Fn(Seat) -> BoxFuture<'static, Option<Position>> + Send + Sync>;

/// Support that a leader needs before this node follows it.
#[derive(Debug, Clone)]
pub(crate) enum RequiredSupport {
    /// A majority of the voters in force; of each set of them while the configuration changes.
    MajorityOf(Membership),
    /// `n − majority + 1` of these voters. Applies to a node that lost its state, whose own vote does not count (architecture.md §7).
    OthersOf(BTreeSet<u64>),
}

impl RequiredSupport {
    /// Whether the voters in `behind` suffice.
    pub(crate) fn are_met_by(&self, behind: &BTreeSet<u64>) -> bool {
        match self {
            Self::MajorityOf(membership) => guard::is_majority(membership, behind),
            Self::OthersOf(voters) => voters.intersection(behind).count() >= voters.len() - voters.len() / 2,
        }
    }

    fn voters(&self) -> BTreeSet<u64> {
        match self {
            Self::MajorityOf(membership) => membership.voter_ids().collect(),
            Self::OthersOf(voters) => voters.clone(),
        }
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
    pub(crate) fn new<T: Transport>(transport: &Arc<T>, election_max: Duration) -> Self {
        let transport = Arc::clone(transport);
        let ask: Ask = Box::new(move |seat| {
            let transport = Arc::clone(&transport);
            Box::pin(async move {
                let body = rpc::encode(&()).ok()?;
                let call = transport.call(seat, RpcKind::Position, body, POLL_TIMEOUT);
                let bytes = tokio::time::timeout(POLL_TIMEOUT, call).await.ok()?.ok()?;
                rpc::decode::<Position>(&bytes).ok()
            })
        });
        Self { ask, asking: tokio::sync::Mutex::default(), refused: Mutex::default(), patience: 2 * election_max }
    }

    /// Adds to `behind` the voters that follow `leader` or voted for it, until they suffice or all were polled. Only nodes that lost none
    /// of their votes count. Adds none while another poll is running.
    pub(crate) async fn ask(&self, leader: LeaderId, mut behind: BTreeSet<u64>, needed: &RequiredSupport) -> BTreeSet<u64> {
        let Ok(_one_at_a_time) = self.asking.try_lock() else { return behind };
        let others = needed.voters().into_iter().filter(|voter| !behind.contains(voter)).filter_map(seat_of);
        let mut answers: FuturesUnordered<_> =
            others.map(|seat| futures::future::join(std::future::ready(seat), (self.ask)(seat))).collect();
        while let Some((seat, answer)) = answers.next().await {
            if let Some(position) = answer
                && position.record_state == RecordState::Confirmed
                && position.followed == (leader.term, leader.node_id)
            {
                behind.insert(node_id(seat));
                if needed.are_met_by(&behind) {
                    break;
                }
            }
        }
        behind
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
