//! [`Member`]: the state that the duties of a node share, and its construction from ports.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use anyhow::Context as _;
use dstack_actors::ports::{Evidence, Log, Now, Peers, read};
use dstack_actors::receipt_cache::ReceiptCache;
use dstack_ledger::commands::governance::check_proposal;
use dstack_ledger::start::{Marker, Phase};
use dstack_ledger::{ClusterDefinition, KmsMachine, view};
use dstack_policy::governance as quorum;
use dstack_protocol::binding::ReportData;
use dstack_protocol::governance::{ActionKind, Entry};
use dstack_protocol::renewal::Offer;
use dstack_protocol::upgrade::{Format, TooOld};
use dstack_protocol::{Refusal, RefusalCode, Seat};
use dstack_raft::{LeafSink, RaftConfig, RaftHandle, SnapshotCheck, Transport};
use dstack_storage::{LogStore, LogWriter};
use dstack_threshold::node_key::NodeKey;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::known_seats::{Applied, KnownSeats, ROSTER_FILE};
use crate::observer::{Effects, LateHeads, Observer};
use crate::ports::{Files, Network, NodeVerifier, StartRecords};
use crate::raft_log::RaftLog;
use crate::restart::Wait;
use crate::seat_claim::{Claim, Claimant};
use crate::tasks::beacons::Beacons;
use crate::tasks::reachability::Reachability;
use crate::tasks::reconfiguration::Absences;
use crate::tasks::timelocks::Timelocks;
use crate::tree_heads::{Signatory, TreeHeads};

/// Silence of the leader after which a node doubts that it knows the seats.
const OUT_OF_TOUCH: Duration = Duration::from_secs(5);

/// The identity, the settings and the ports of a member.
pub struct Parts {
    pub definition: Arc<ClusterDefinition>,
    pub seat: Seat,
    pub node_key: Arc<NodeKey>,
    pub raft: RaftConfig,
    /// [`Format::NEWEST`], except in simulations of other releases.
    pub newest_format: Format,
    /// Raft entries since the last snapshot after which a leader proposes a checkpoint.
    pub checkpoint_every_entries: u64,
    /// From [`Phase::at_start`]. The member abstains until [`crate::joining::join`] has brought it further.
    pub phase: Phase,
    /// Shared with the verifier and the connections.
    pub known: Arc<KnownSeats>,
    /// Whether shares and records survive a restart.
    pub seals: bool,
    /// Whether the operator accepts, at this start, that a new node key invalidates the share of this seat.
    pub accept_share_loss: bool,
    /// Whether an operator attended the first boot and let this node join a formed cluster, which implies the same.
    pub is_onboarded: Box<dyn Fn() -> bool + Send + Sync>,

    pub writer: Arc<LogWriter>,
    pub sink: Box<dyn LeafSink>,
    pub files: Arc<dyn Files>,
    pub records: Arc<dyn StartRecords>,
    /// Carries Raft's RPCs; `network` carries all others.
    pub transport: Arc<dyn Transport>,
    pub network: Arc<dyn Network>,
    pub evidence: Arc<dyn Evidence>,
    pub verifier: Arc<dyn NodeVerifier>,
    pub now: Now,
    /// Runs duties and proposals, whichever thread asks.
    pub runtime: Handle,
}

/// A running member. It lives as long as one history of the log: a node that rejoins after a fork starts a new one.
pub struct Member {
    pub definition: Arc<ClusterDefinition>,
    pub seat: Seat,
    pub node_key: Arc<NodeKey>,
    pub raft: RaftHandle,
    pub log: Arc<dyn Log>,
    pub peers: Arc<dyn Peers>,
    pub(crate) network: Arc<dyn Network>,
    pub evidence: Arc<dyn Evidence>,
    pub now: Now,
    pub runtime: Handle,
    pub receipt_cache: Arc<ReceiptCache>,
    pub heads: Arc<TreeHeads>,
    pub reachability: Arc<Reachability>,
    pub claimant: Claimant,
    pub known: Arc<KnownSeats>,
    pub(crate) newest_format: Format,
    pub(crate) too_old: watch::Sender<Option<TooOld>>,
    pub(crate) wait: Wait,
    pub(crate) store: Arc<LogStore>,
    pub(crate) absences: Absences,
    /// The last offer of a signing key, with its report data and the time at which it was made.
    pub(crate) last_offer: tokio::sync::Mutex<Option<(ReportData, Instant, Offer)>>,
    pub(crate) verifier: Arc<dyn NodeVerifier>,
    pub(crate) files: Arc<dyn Files>,
    pub(crate) records: Arc<dyn StartRecords>,
    pub(crate) marker: Mutex<Option<Marker>>,
    pub(crate) beacons: Arc<Beacons>,
    pub(crate) timelocks: Arc<Timelocks>,
    pub(crate) checkpoint_every_entries: u64,
}

impl Member {
    /// Rebuilds the state from the store and starts Raft. No duty runs before [`crate::tasks::spawn`].
    ///
    /// # Errors
    /// Raft cannot start on the store.
    pub async fn start(parts: Parts) -> anyhow::Result<(Arc<Self>, Effects)> {
        let Parts { definition, seat, node_key, files, network, evidence, verifier, now, runtime, checkpoint_every_entries, .. } = parts;
        let cluster_id = *definition.cluster_id();
        let known = parts.known;
        if let Some(Err(code)) = files.read(ROSTER_FILE).map(|bytes| known.learn(&bytes)) {
            tracing::warn!(%code, path = %files.location().join(ROSTER_FILE).display(), "the stored roster is ignored");
        }
        let of_raft = Arc::clone(&known);
        let store = Arc::clone(parts.writer.store());

        let receipt_cache = Arc::new(ReceiptCache::default());
        let late_heads = Arc::default();
        let (observer, effects, progress) = Observer::new(Arc::clone(&receipt_cache), Arc::clone(&late_heads));
        let mut sink = parts.sink;
        if let Some(base) = definition.base() {
            sink.skip_to(base.size).context("audit log")?;
        }
        let raft = dstack_raft::Parts {
            seat,
            config: parts.raft,
            writer: parts.writer,
            machine: KmsMachine::new(Arc::clone(&definition)).knowing(parts.newest_format),
            sink,
            observer: Arc::new(observer),
            transport: parts.transport,
            now: Arc::clone(&now),
            node_key: node_key.public(),
            phase: parts.phase,
            vouched: snapshot_check(Arc::clone(&late_heads)),
            electorate: Some(Arc::new(move || of_raft.get().electorate())),
        };
        let raft = RaftHandle::start(raft).await.context("raft")?;
        let reachability = Reachability::new(Arc::clone(&known), Arc::clone(&network), raft.clone());
        let log: Arc<dyn Log> = Arc::new(RaftLog::new(raft.clone(), progress, Arc::clone(&reachability), runtime.clone()));
        let peers: Arc<dyn Peers> = network.clone();

        let signatory = Signatory { cluster_id, seat, node_key: Arc::clone(&node_key) };
        let heads =
            TreeHeads::new(signatory, Arc::clone(&log), Arc::clone(&peers), Arc::clone(&known), Arc::clone(&files), raft.watch_phase());
        late_heads.get_or_init(|| Arc::downgrade(&heads));
        heads.load();
        let beacons = Arc::new(Beacons {
            cluster_id,
            seat,
            node_key: Arc::clone(&node_key),
            log: Arc::clone(&log),
            peers: Arc::clone(&peers),
            now: Arc::clone(&now),
            clock_reference: Mutex::default(),
        });
        let timelocks = Arc::new(Timelocks {
            cluster_id,
            seat,
            node_key: Arc::clone(&node_key),
            log: Arc::clone(&log),
            peers: Arc::clone(&peers),
            began: Mutex::default(),
        });
        let claimant = Claimant {
            seat,
            key: node_key.public(),
            seals: parts.seals,
            accepts_loss: parts.accept_share_loss,
            is_onboarded: parts.is_onboarded,
            files: Arc::clone(&files),
            accepted: AtomicBool::default(),
        };
        let member = Self {
            definition,
            seat,
            node_key,
            raft,
            log,
            peers,
            network,
            evidence,
            now,
            runtime,
            receipt_cache,
            heads,
            reachability,
            claimant,
            known,
            newest_format: parts.newest_format,
            too_old: watch::Sender::new(None),
            wait: Wait::new()?,
            store,
            absences: Absences::default(),
            last_offer: tokio::sync::Mutex::default(),
            verifier,
            files,
            records: parts.records,
            marker: Mutex::new(parts.phase.marker(None)),
            beacons,
            timelocks,
            checkpoint_every_entries,
        };
        member.refresh_known();
        Ok((Arc::new(member), effects))
    }

    /// Checks that this node may serve requests that depend on the log.
    ///
    /// # Errors
    /// [`RefusalCode::Fork`], [`RefusalCode::NodeRevoked`], [`RefusalCode::NoVacancy`] once it is retired,
    /// [`RefusalCode::NotAdmitted`] once another key has its seat, or [`RefusalCode::NotReady`] while its state is unconfirmed.
    pub fn serving(&self) -> Result<(), Refusal> {
        if let Some(fork) = self.heads.watch_fork().borrow().clone() {
            return Err(Refusal::new(RefusalCode::Fork, "one log", fork));
        }
        let seen = read(&*self.log, |state| {
            let own = state.seats.get(&self.seat).filter(|row| row.node_key == self.node_key.public());
            (own.is_some_and(|row| !view::node_in_force(state, row.index)), state.seating.retired.contains_key(&self.seat))
        });
        let (is_revoked, is_retired) = seen.unwrap_or_default();
        if is_revoked {
            return Err(Refusal::new(RefusalCode::NodeRevoked, "a node in force", "operators revoked this one"));
        }
        if is_retired {
            return Err(Refusal::new(RefusalCode::NoVacancy, "a node with a seat", format!("seat {} is retired", self.seat)));
        }
        self.check_confirmed()
    }

    /// Checks that this node may answer from its state, whether or not it is in force.
    ///
    /// # Errors
    /// [`RefusalCode::NotReady`].
    pub fn check_confirmed(&self) -> Result<(), Refusal> {
        if let Some(waiting) = self.waiting() {
            let expected = "records that the other nodes confirmed since this node started";
            return Err(Refusal::new(RefusalCode::NotReady, expected, waiting.waits_for).retry_after(500));
        }
        if self.raft.phase() == Phase::Replaced {
            return Err(Refusal::new(
                RefusalCode::NotAdmitted,
                "the process that has this seat",
                "one whose seat went to another node key",
            ));
        }
        // While a cluster forms there is nothing yet that a liar could have taken away. A forged state can lack members and still name
        // the roots whose shares a rejoining node holds.
        if self.confirmed() || read(&*self.log, |state| state.members.is_empty() && state.roots.is_empty()).unwrap_or(true) {
            return Ok(());
        }
        let expected = "a state that enough other seats confirmed since this node started without its own";
        Err(Refusal::new(RefusalCode::NotReady, expected, "not yet").retry_after(500))
    }

    /// Returns once the cluster has switched to a format that this build does not know. The node must then stop.
    pub async fn outdated(&self) -> TooOld {
        let mut too_old = self.too_old.subscribe();
        loop {
            if let Some(too_old) = *too_old.borrow_and_update() {
                return too_old;
            }
            let _the_sender_lives_as_long_as_self = too_old.changed().await;
        }
    }

    pub(crate) fn follows_leader(&self) -> bool {
        self.raft.leader().is_some() && self.raft.leader_silence() < OUT_OF_TOUCH
    }

    /// Brings the known seats up to the applied state.
    pub(crate) fn refresh_known(&self) {
        let (configuration, follows) = (self.raft.configuration().0, self.follows_leader());
        self.known.follow(read(&*self.log, |state| Applied::of(state, &configuration, self.raft.phase().is_authentic(), follows)).ok());
    }

    /// Whether this node can become a holder without an operator's help.
    pub(crate) fn may_get_share(&self) -> bool {
        let is_shut_out =
            read(&*self.log, |state| matches!(self.claimant.claim(state), Claim::Earlier | Claim::ShareAtStake | Claim::Closed));
        is_shut_out != Ok(true) && self.serving().err().is_none_or(|refusal| refusal.code == RefusalCode::NotReady)
    }

    /// Whether this node trusts the state that it has. Inside [`read`], the answer holds for the state that is read.
    pub fn confirmed(&self) -> bool {
        self.raft.phase().trusts_state()
    }

    /// Returns once this node trusts a state that has members. From then on, only a cosigned snapshot replaces the state of a node that
    /// has a seat.
    pub async fn until_confirmed(&self) {
        let mut phase = self.raft.watch_phase();
        // This cannot fail while `self` holds the sender.
        drop(phase.wait_for(|phase| phase.trusts_state() && phase.is_authentic()).await);
    }

    /// This node's clock minus the cluster's time, ms. `None` without a leader, because the latest beacon may then be of any age.
    pub fn clock_skew_ms(&self) -> Option<i64> {
        self.raft.status().leadership.leader.and_then(|_| self.beacons.skew_ms())
    }

    /// Checks a governance entry against the applied state, so that an entry without valid signatures never reaches the log.
    ///
    /// # Errors
    /// The code with which `apply` would reject it.
    pub fn check_entry(&self, entry: &Entry) -> Result<(), Refusal> {
        self.check_entry_with(entry, false)
    }

    /// As [`Self::check_entry`], for an entry that may come with a valid proof of removal.
    pub(crate) fn check_entry_with(&self, entry: &Entry, has_proof: bool) -> Result<(), Refusal> {
        let verdict = read(&*self.log, |state| {
            let clocks = view::timekeepers(state);
            let mut context = view::governance(state, self.definition.cluster_id(), &clocks, entry);
            context.stops &= !has_proof;
            check_proposal(state, entry).map(|()| quorum::check(&state.governance, entry, context))
        })??;
        verdict.map_err(|code| match (code, entry) {
            (RefusalCode::BadApproval, Entry::Propose { approvals, .. } | Entry::Approve { approvals, .. }) => {
                let keys: Vec<String> = approvals.iter().map(|approval| hex::encode(approval.operator)).collect();
                Refusal::new(code, "valid signatures of operators", format!("those of {}", keys.join(", ")))
            }
            // While the log is stopped, an operator has no other way to learn the version.
            (RefusalCode::StaleVersion, Entry::Propose { action, .. }) if action.kind == ActionKind::Unrevoke => {
                let version = read(&*self.log, |state| quorum::version(&state.governance, &action.object)).unwrap_or_default();
                Refusal::new(code, format!("base version {version}"), action.base_version.to_string())
            }
            _ => Refusal::new(code, "an entry that the log accepts", "rejected before it was proposed"),
        })
    }
}

/// The check that Raft makes before it installs a snapshot.
fn snapshot_check(heads: LateHeads) -> SnapshotCheck {
    Arc::new(move |received| {
        let heads = heads.get().and_then(Weak::upgrade);
        Box::pin(async move { heads.ok_or_else(|| "this node still starts".to_owned())?.vouch_for(&received).await })
    })
}
