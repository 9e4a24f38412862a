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

use crate::adapters::collateral_proposer::CollateralProposer;
use crate::adapters::trust::Trust;
use crate::config::CollateralConfig;
use crate::dstack::listener_status::ListenerStatus;
use crate::limits::rates::{AppBudget, Budget};
use crate::limits::reads::Reads;

/// A member whose Raft runs over RA-TLS.
pub(crate) type Member = dstack_member::Member<dstack_raft::peers::Peers>;

pub(crate) struct Services {
    pub(crate) member: Arc<Member>,
    pub(crate) quorum: Quorum,
    pub(crate) trust: Trust,
    /// The last genesis attestation of each root, encoded.
    pub(crate) genesis_attestations: tokio::sync::Mutex<BTreeMap<RootTag, (Instant, Vec<u8>)>>,
    /// The cached status document, and when it was made.
    pub(crate) status_cache: tokio::sync::Mutex<Option<(Instant, axum::body::Bytes)>>,
    pub(crate) holder: Arc<Holder>,
    pub(crate) signing: Signing,
    pub(crate) claims: signer::VerifyClaim,
    /// Rate limits of claims: by source, and by authenticated app.
    pub(crate) claim_budget: Budget,
    pub(crate) claims_of_apps: AppBudget,
    pub(crate) reads: Reads,
    pub(crate) coordinator: Coordinator,
    /// An operator's request to join anew after a fork.
    pub(crate) rejoining: Rejoining,
    /// Thread of the ceremonies, which ends with the log.
    pub(crate) ceremonies: Arbiter,
    pub(crate) collateral: CollateralConfig,
    /// Missing collateral, found here or reported by other nodes.
    pub(crate) noted: Arc<crate::tasks::collateral::MissingReports>,
    pub(crate) dstack_listener: Arc<ListenerStatus>,
}

impl Services {
    pub(crate) fn collateral_proposer(&self) -> CollateralProposer {
        CollateralProposer {
            definition: Arc::clone(&self.member.definition),
            log: Arc::clone(&self.member.log),
            pinned: Arc::clone(&self.trust.pinned),
            now: Arc::clone(&self.member.now),
        }
    }

    /// This node as the combiner of partials, in legacy and env-key mode.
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

/// Cached result of the last quorum check. Anybody may trigger one, so a result serves all requests within a second.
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
