//! [`Services`]: the state that the routes of a node share.
//!
//! Never: imports a route.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use actix::Arbiter;
use dstack_member::{Actors, Member};
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::{Generation, RootTag};
use tokio::sync::Notify;

use crate::activity::Activity;
use crate::adapters::collateral_proposer::CollateralProposer;
use crate::adapters::trust::Trust;
use crate::audit::files::AuditFiles;
use crate::audit::forecast::Forecast;
use crate::config::CollateralConfig;
use crate::dstack::listener_status::ListenerStatus;
use crate::limits::disk_reads::DiskReads;
use crate::limits::rates::{AppBudget, Budget};
use crate::limits::reads::Reads;

/// An encoded attestation, with the time at which it was made.
type KeptAttestation = (Instant, Vec<u8>);

pub(crate) struct Services {
    pub(crate) member: Arc<Member>,
    pub(crate) region: Option<String>,
    /// When this process began.
    pub(crate) started: dstack_protocol::UnixMillis,
    /// Whether an earlier process used this data folder, and could not seal its share.
    pub(crate) follows_unsealed: bool,
    pub(crate) quorum: Quorum,
    pub(crate) trust: Trust,
    /// The last genesis attestation of each root, encoded.
    pub(crate) genesis_attestations: tokio::sync::Mutex<BTreeMap<(Generation, RootTag), KeptAttestation>>,
    /// The cached status document, and when it was made.
    pub(crate) status_cache: tokio::sync::Mutex<Option<(Instant, axum::body::Bytes)>>,
    pub(crate) actors: Actors,
    /// Rate limits of claims: by source, and by authenticated app.
    pub(crate) claim_budget: Budget,
    pub(crate) claims_of_apps: AppBudget,
    pub(crate) reads: Reads,
    /// The export that downloads read.
    pub(crate) offered_export: tokio::sync::Mutex<Option<OfferedExport>>,
    pub(crate) disk_reads: DiskReads,
    pub(crate) audit_files: Arc<AuditFiles>,
    pub(crate) forecast: Arc<Forecast>,
    pub(crate) activity: Arc<Activity>,
    /// Held while a custodian's message is proposed, so that concurrent copies of it do not reach the log.
    pub(crate) custodian_turn: tokio::sync::Mutex<()>,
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
}

pub(crate) struct OfferedExport {
    pub(crate) since: Instant,
    pub(crate) cosigned: CosignedTreeHead,
    pub(crate) state: Arc<Vec<u8>>,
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
