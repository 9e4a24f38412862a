//! [`Services`]: the state that the routes of a node share.
//!
//! Never: imports a route.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use actix::Arbiter;
use dstack_actors::combine::Combine;
use dstack_actors::holder::Holder;
use dstack_actors::ports::read;
use dstack_actors::release::Coordinator;
use dstack_actors::signing::{Signing, signer};
use dstack_protocol::{Generation, Refusal, RefusalCode, RootTag};
use tokio::sync::Notify;

use crate::adapters::collateral_proposer::Gate;
use crate::adapters::trust::Trust;
use crate::config::CollateralConfig;
use crate::dstack::listener_status::ListenerStatus;
use crate::limits::rates::{AppBudget, Budget};
use crate::limits::reads::Reads;

/// A member whose Raft runs over RA-TLS.
pub(crate) type Member = dstack_member::Member<dstack_raft::peers::Peers>;

pub(crate) struct Services {
    pub(crate) member: Arc<Member>,
    /// Whether a majority answered last.
    pub(crate) quorum: Quorum,
    /// Whom this node believes.
    pub(crate) trust: Trust,
    /// The genesis certificate last made for each root, encoded.
    pub(crate) genesis_attestations: tokio::sync::Mutex<BTreeMap<RootTag, (Instant, Vec<u8>)>>,
    /// The status last told to anybody, and when it was made.
    pub(crate) status_told: tokio::sync::Mutex<Option<(Instant, axum::body::Bytes)>>,
    /// A holder's side.
    pub(crate) holder: Arc<Holder>,
    /// Signatures of the roots.
    pub(crate) signing: Signing,
    /// Judges apps' claims to their keys.
    pub(crate) claims: signer::ClaimJudge,
    /// How often they may be made: by strangers, by an app that has proved itself.
    pub(crate) claim_budget: Budget,
    pub(crate) claims_of_apps: AppBudget,
    /// Linearizable reads for anybody.
    pub(crate) reads: Reads,
    /// A coordinator's side.
    pub(crate) coordinator: Coordinator,
    /// An operator's request to join anew after a fork.
    pub(crate) rejoining: Rejoining,
    /// Thread of the ceremonies, which ends with the log.
    pub(crate) ceremonies: Arbiter,
    /// How collateral is kept fresh.
    pub(crate) collateral: CollateralConfig,
    /// What evidence lacked, here and at nodes that told.
    pub(crate) noted: Arc<crate::tasks::collateral::Noted>,
    /// Whether guests of dstack are served.
    pub(crate) for_guests: Arc<ListenerStatus>,
}

impl Services {
    /// What a pin of collateral passes through.
    pub(crate) fn collateral_gate(&self) -> Gate {
        Gate {
            definition: Arc::clone(&self.member.definition),
            log: Arc::clone(&self.member.log),
            pinned: Arc::clone(&self.trust.pinned),
            now: Arc::clone(&self.member.now),
        }
    }

    /// This node as its own client, in modes L and E.
    pub(crate) fn combine(&self) -> Combine {
        let certified_heads = Arc::clone(&self.member.heads) as _;
        Combine::new(*self.member.definition.cluster_id(), self.coordinator.clone(), certified_heads)
    }

    /// Why this node holds no share of root `prf` and will not find one by itself; `None` where it does or the root is not in force.
    pub(crate) fn share_lost(&self) -> Option<&'static str> {
        self.share_lost_of(RootTag::Prf)
    }

    /// As [`Services::share_lost`], of any root.
    pub(crate) fn share_lost_of(&self, root: RootTag) -> Option<&'static str> {
        let (seat, key) = (self.member.seat, self.member.node_key.public());
        let holds = read(&*self.member.log, |state| {
            let root = state.roots.get(&(Generation(0), root))?;
            let own = state.seats.get(&seat).filter(|row| row.node_key == key)?;
            Some(root.vks.contains_key(&own.index))
        });
        if self.holder.shares().in_use_of(root).is_some() || holds.ok().flatten() != Some(false) {
            return None;
        }
        Some(if self.member.claimant.seals {
            "its disk was empty at a start"
        } else {
            "this device has no key to seal it with, so it was lost with the last process"
        })
    }

    /// Refuses what needs a share for good, where this node's is lost.
    ///
    /// # Errors
    /// [`RefusalCode::ShareLost`].
    pub(crate) fn holding(&self) -> Result<(), Refusal> {
        match self.share_lost() {
            None => Ok(()),
            Some(why) => Err(Refusal::new(RefusalCode::ShareLost, "a share of the active epoch", why).retry_after(5000)),
        }
    }
}

/// Last answer to whether a majority answers, with its time. Anybody may ask, and each question costs a round between the nodes: one of
/// them serves all who ask within a second.
pub(crate) type Quorum = tokio::sync::Mutex<Option<(Instant, Option<String>)>>;

/// An operator's request, awaited for as long as the node has its log.
#[derive(Debug, Default)]
pub(crate) struct Rejoining {
    pub(crate) operators: OnceLock<BTreeSet<[u8; 32]>>,
    pub(crate) requested: Notify,
}

impl Rejoining {
    /// Keeps the operators in force, before the state is closed by a fork.
    pub(crate) fn keep_operators(&self, operators: BTreeSet<[u8; 32]>) {
        self.operators.get_or_init(|| operators);
    }

    /// Waits for a request.
    pub(crate) async fn requested(&self) {
        self.requested.notified().await;
    }
}
