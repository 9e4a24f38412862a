//! Everything that the routes of a node use.
//!
//! Owns: the set of its services, and whether this node serves at all. Never: how they start.

use std::collections::BTreeMap;
use std::sync::Arc;

use actix::Arbiter;
use dstack_actors::combine::Combine;
use dstack_actors::holder::Holder;
use dstack_actors::ports::{Evidence, Log, Now, read};
use dstack_actors::release::Coordinator;
use dstack_actors::signing::{Signing, signer};
use dstack_ledger::{ClusterDefinition, view};
use dstack_policy::governance as quorum;
use dstack_protocol::governance::Entry;
use dstack_protocol::{Generation, Refusal, RefusalCode, RootTag, Seat};

use crate::beacons::Beacons;
use crate::budget::{AppBudget, Budget};
use crate::claim::Claimant;
use crate::config::CollateralConfig;
use crate::confirming::Confirmed;
use crate::dstack;
use crate::heads::Heads;
use crate::neighbours::Neighbours;
use crate::ports::{PeerNodes, Raft};
use crate::reads::Reads;
use crate::rejoin::Rejoining;
use crate::timelocks::Timelocks;
use crate::trust::Trust;

/// Everything that the routes of a node use.
pub(crate) struct Services {
    /// This node's seat.
    pub(crate) seat: Seat,
    /// This node's public key.
    pub(crate) node_key: [u8; 32],
    /// What the cluster was born from.
    pub(crate) definition: Arc<ClusterDefinition>,
    /// Raft.
    pub(crate) raft: Raft,
    /// The log.
    pub(crate) log: Arc<dyn Log>,
    /// Other nodes.
    pub(crate) peers: Arc<PeerNodes>,
    /// Their seats.
    pub(crate) others: Vec<Seat>,
    /// What they and this node see of each other.
    pub(crate) neighbours: Arc<Neighbours>,
    /// This node's claim to its seat.
    pub(crate) claimant: Arc<Claimant>,
    /// Whether a majority answered last.
    pub(crate) quorum: crate::status::Quorum,
    /// Whom this node believes.
    pub(crate) trust: Trust,
    /// This node's device.
    pub(crate) evidence: Arc<dyn Evidence>,
    /// The genesis certificate last made for each root, encoded.
    pub(crate) genesis_attestations: tokio::sync::Mutex<BTreeMap<RootTag, (std::time::Instant, Vec<u8>)>>,
    /// The status last told to anybody, and when it was made.
    pub(crate) status_told: tokio::sync::Mutex<Option<(std::time::Instant, axum::body::Bytes)>>,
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
    /// Heads and certificates.
    pub(crate) heads: Arc<Heads>,
    /// Whether this node trusts its state.
    pub(crate) confirmed: Arc<Confirmed>,
    /// An operator's request to join anew after a fork.
    pub(crate) rejoining: Rejoining,
    /// Thread of the ceremonies, which ends with the log.
    pub(crate) ceremonies: Arbiter,
    /// Beacons.
    pub(crate) beacons: Arc<Beacons>,
    /// Timelocks.
    pub(crate) timelocks: Arc<Timelocks>,
    /// Own clock.
    pub(crate) now: Now,
    /// Whether shares and records survive a restart.
    pub(crate) seals: bool,
    /// How collateral is kept fresh.
    pub(crate) collateral: CollateralConfig,
    /// What evidence lacked, here and at nodes that told.
    pub(crate) noted: Arc<crate::collateral::service::Noted>,
    /// Whether guests of dstack are served.
    pub(crate) for_guests: Arc<dstack::Standing>,
}

impl Services {
    /// This node as its own client, in modes L and E.
    pub(crate) fn combine(&self) -> Combine {
        let certified_heads = Arc::clone(&self.heads) as _;
        Combine::new(*self.definition.cluster_id(), self.coordinator.clone(), certified_heads)
    }

    /// Whether this node answers anything that rests on the log.
    ///
    /// # Errors
    /// [`RefusalCode::Fork`] once it has stopped.
    pub(crate) fn serving(&self) -> Result<(), Refusal> {
        if let Some(fork) = self.heads.watch_fork().borrow().clone() {
            return Err(Refusal::new(RefusalCode::Fork, "one log", fork));
        }
        let is_revoked = read(&*self.log, |state| {
            let own = state.seats.get(&self.seat).filter(|row| row.node_key == self.node_key);
            own.is_some_and(|row| !view::node_in_force(state, row.index))
        });
        if is_revoked.unwrap_or(false) {
            return Err(Refusal::new(RefusalCode::NodeRevoked, "a node in force", "operators revoked this one"));
        }
        if self.confirmed() {
            return Ok(());
        }
        let expected = "a state that enough other seats confirmed since this node started without its own";
        Err(Refusal::new(RefusalCode::NotReady, expected, "not yet").retry_after(500))
    }

    /// Why this node holds no share of root `prf` and will not find one by itself; `None` where it does or the root is not in force.
    pub(crate) fn share_lost(&self) -> Option<&'static str> {
        self.share_lost_of(RootTag::Prf)
    }

    /// As [`Services::share_lost`], of any root.
    pub(crate) fn share_lost_of(&self, root: RootTag) -> Option<&'static str> {
        let (seat, key) = (self.seat, self.node_key);
        let holds = read(&*self.log, |state| {
            let root = state.roots.get(&(Generation(0), root))?;
            let own = state.seats.get(&seat).filter(|row| row.node_key == key)?;
            Some(root.vks.contains_key(&own.index))
        });
        if self.holder.shares().in_use_of(root).is_some() || holds.ok().flatten() != Some(false) {
            return None;
        }
        Some(if self.seals {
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

    /// Whether this node trusts the state that it has. While a cluster forms there is nothing yet that a liar could have taken away.
    pub(crate) fn confirmed(&self) -> bool {
        self.confirmed.get() || read(&*self.log, |state| state.members.is_empty()).unwrap_or(true)
    }

    /// Judges a governance entry as the log would, so that what no operator signed costs no log entry.
    ///
    /// # Errors
    /// What the log would say.
    pub(crate) fn check_entry(&self, entry: &Entry) -> Result<(), Refusal> {
        let verdict = read(&*self.log, |state| {
            let clocks = view::clock_keys(state);
            quorum::check(&state.governance, entry, view::governance(state, self.definition.cluster_id(), &clocks, entry))
        })?;
        verdict.map_err(|code| Refusal::new(code, "an entry that the log accepts", "rejected before it was proposed"))
    }
}
