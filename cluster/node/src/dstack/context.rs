//! The state that the methods of dstack's KMS protocol share.

use std::sync::Arc;

use dstack_actors::combine::Combine;
use dstack_actors::holder::Holder;
use dstack_actors::ports::{CertifiedHeads, Evidence, Log, Now};
use dstack_actors::release::Coordinator;
use dstack_certificates::temp_ca::TempCa;
use dstack_ledger::ClusterDefinition;
use dstack_protocol::{Refusal, Seat, UnixMillis};
use dstack_threshold::node_key::NodeKey;

use super::listener_status::ListenerStatus;
use super::onboard::bootstrap::BootstrapInfo;
use super::signatures::Signatures;
use super::{counters, refresh};
use crate::activity::Activity;
use crate::config::DstackConfig;
use crate::limits::concurrency::ConcurrencyLimits;
use crate::limits::rates::Budget;
use crate::services::Services;

/// Whether the node answers anything that rests on the log.
pub(crate) type Serving = Arc<dyn Fn() -> Result<(), Refusal> + Send + Sync>;

/// Verifies evidence of this node as its peers would, and returns the time at which it stops verifying. Blocking.
pub(crate) type EvidenceExpiry = Arc<dyn Fn(&[u8]) -> Result<UnixMillis, Refusal> + Send + Sync>;

/// The parts of a node that this protocol uses.
#[derive(Clone)]
pub(crate) struct Parts {
    pub(crate) definition: Arc<ClusterDefinition>,
    pub(crate) seat: Seat,
    pub(crate) node_key: Arc<NodeKey>,
    pub(crate) device: Arc<dyn Evidence>,
    pub(crate) evidence_expiry: EvidenceExpiry,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) holder: Arc<Holder>,
    pub(crate) coordinator: Coordinator,
    pub(crate) certified_heads: Arc<dyn CertifiedHeads>,
    pub(crate) now: Now,
    /// Whether a software root is trusted here.
    pub(crate) software: bool,
    pub(crate) serving: Serving,
    pub(crate) signatures: Arc<dyn Signatures>,
    pub(crate) bootstrap: Arc<BootstrapInfo>,
    pub(crate) listener_status: Arc<ListenerStatus>,
    pub(crate) activity: Arc<Activity>,
}

impl Parts {
    pub(super) fn of(services: &Arc<Services>, bootstrap: Arc<BootstrapInfo>) -> Self {
        let (serving, own) = (Arc::clone(services), Arc::clone(services));
        Self {
            definition: Arc::clone(&services.member.definition),
            seat: services.member.seat,
            node_key: Arc::clone(&services.member.node_key),
            device: Arc::clone(&services.member.evidence),
            evidence_expiry: Arc::new(move |evidence| {
                let identity = own.trust.own(evidence, (own.member.now)())?;
                own.trust.admissible(own.member.seat, &identity).map(|()| identity.earliest_expiry())
            }),
            log: Arc::clone(&services.member.log),
            holder: Arc::clone(&services.actors.holder),
            coordinator: services.actors.coordinator.clone(),
            certified_heads: Arc::clone(&services.member.heads) as _,
            now: Arc::clone(&services.member.now),
            software: services.trust.software,
            serving: Arc::new(move || serving.member.serving()),
            signatures: Arc::new(services.actors.signing.clone()),
            bootstrap,
            listener_status: Arc::clone(&services.dstack_listener),
            activity: Arc::clone(&services.activity),
        }
    }
}

pub(crate) struct Dstack {
    pub(super) parts: Parts,
    pub(super) config: DstackConfig,
    pub(super) combine: Combine,
    pub(super) temp_ca: TempCa,
    pub(super) budget: Budget,
    pub(super) asked: refresh::RecentApps,
    pub(super) concurrency: ConcurrencyLimits,
    pub(super) counters: counters::Counters,
}
