//! Public interface of a Raft node.
//!
//! Owns: start and stop, proposals through the current leader, linearizable reads, membership changes, read access to the state.
//! Never: retries a proposal whose outcome is unknown.
//! Source: architecture.md §7; ADR 0002, pitfalls 8, 11 and 12.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, atomic::AtomicBool},
    time::Duration,
};

use dstack_ledger::{KmsMachine, reconfiguration::Configuration, start::Phase};
use dstack_protocol::{Seat, limits::COMMAND_BYTES_MAX};
use dstack_ratls::Now;
use dstack_storage::LogWriter;
use futures::future::BoxFuture;
use openraft::{
    ChangeMembers,
    async_runtime::watch::WatchReceiver as _,
    errors::{ClientWriteError, Fatal, InitializeError, RaftError},
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
    time::Instant,
};
use tracing::{info, warn};

use crate::{
    apply::{Raft, State, StateMachine},
    config::RaftConfig,
    contract::{AppliedObserver, LeafSink},
    disk::{Disk, LogStorage},
    error::{MembersError, ProposeError, ReadError, StartError, Stopped},
    gate::Gate,
    guard::{Contradiction, Refused},
    leader::{self, Proposal, ReadIndex},
    leader_support::LeaderSupport,
    leaf_writer::LeafWriter,
    metrics, monitor,
    network::Network,
    peers::RATE_LIMITED,
    rpc,
    server::{KnownElectorate, Server, SnapshotCheck},
    status::{self, Halt, Leadership, RaftStatus},
    term_limits::TermLimits,
    transport::{RpcKind, Transport, TransportError},
    types::{LogId, Membership, TypeConfig, node_id, seat_of},
};

mod calls;
mod elections;
mod feeding;
mod positions;
mod test_hooks;

pub use positions::Restart;

/// First and longest pause between retries while there is no leader.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(200));

/// Arguments of [`RaftHandle::start`].
pub struct Parts {
    /// This node's seat: its Raft node id.
    pub seat: Seat,
    pub node_key: [u8; 32],
    pub config: RaftConfig,
    /// The writer of the node's store.
    pub writer: Arc<LogWriter>,
    /// The machine with an empty state.
    pub machine: KmsMachine,
    pub sink: Box<dyn LeafSink>,
    pub observer: Arc<dyn AppliedObserver>,
    pub transport: Arc<dyn Transport>,
    /// The wall clock, which only bounds the terms that peers may name.
    pub now: Now,
    /// From [`Phase::at_start`]. A phase that votes is safe only on a disk that nobody can roll back.
    pub phase: Phase,
    /// Checks, before a received snapshot is installed, that signers known to this node cosigned its tree head.
    pub vouched: SnapshotCheck,
    /// The seats that must stand behind a leader while this node cannot rely on its own configuration; `None` follows any.
    pub electorate: Option<KnownElectorate>,
}

/// A command that was committed and applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    pub index: u64,
    /// The term it was written in.
    pub term: u64,
    /// The machine's answer.
    pub response: Vec<u8>,
}

/// One node's Raft. Cheap to clone; all clones are the same node.
#[derive(Clone)]
pub struct RaftHandle {
    shared: Arc<Shared>,
}

struct Shared {
    server: Server,
    transport: Arc<dyn Transport>,
    leadership: watch::Receiver<Leadership>,
    halt: watch::Receiver<Option<Halt>>,
    leaves: Arc<LeafWriter>,
    /// Whether this node may stand for election, and whether it never will again.
    stands: AtomicBool,
    is_retired: AtomicBool,
    /// The delay of a campaign: as much as the operator has raised the election timeout.
    delay: Duration,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        for task in self.tasks.get_mut().unwrap_or_else(std::sync::PoisonError::into_inner).drain(..) {
            task.abort();
        }
    }
}

fn stopped(detail: impl ToString) -> Stopped {
    Stopped::Raft { detail: detail.to_string() }
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

fn wire_ms(patience: Duration) -> u32 {
    u32::try_from(patience.as_millis()).unwrap_or(u32::MAX)
}

impl RaftHandle {
    /// Rebuilds the state from snapshot and log, then starts Raft. After an error the node must not continue.
    pub fn start(parts: Parts) -> BoxFuture<'static, Result<Self, StartError>> {
        // The body of an `async fn` is compiled in each crate that awaits it. This one reaches nearly all of openraft, so it is boxed here.
        Box::pin(Self::build(parts))
    }

    async fn build(parts: Parts) -> Result<Self, StartError> {
        let Parts { seat, node_key, config, writer, machine, sink, observer, transport, now, phase, vouched, electorate } = parts;
        let (heartbeat, election_max) = (Duration::from_millis(config.heartbeat_ms), Duration::from_millis(config.election_max_ms));
        let delay = Duration::from_millis(config.election_min_ms.saturating_sub(RaftConfig::default().election_min_ms));
        let unusable = |detail: String| StartError::Store { detail };
        let config = Arc::new(config.checked()?);
        let state = Arc::new(State::new(machine, seat, node_key, phase));
        let leader_support = Arc::new(LeaderSupport::new(seat, &transport, &state, election_max));
        let disk = Disk::open(writer).map_err(|cause| unusable(cause.to_string()))?;
        disk.check_no_gap().await.map_err(|cause| unusable(cause.to_string()))?;
        let (term_is, term) = watch::channel(0);
        let term_limits = Arc::new(TermLimits::new(now, state.watch_applied(), election_max));
        let reads = Arc::default();
        let (uncounted, to_feed) = mpsc::channel(64);
        let network = Network {
            seat,
            state: Arc::clone(&state),
            uncounted,
            transport: Arc::clone(&transport),
            term,
            term_limits: Arc::clone(&term_limits),
            step_down_limiter: Arc::default(),
            reads: Arc::clone(&reads),
        };
        let log = LogStorage::new(disk.clone(), state.watch_applied());
        let leaves = LeafWriter::new(sink, disk.clone());
        let machine = StateMachine::new(Arc::clone(&state), disk.clone(), Arc::clone(&leaves), observer);
        let raft = Raft::build(node_id(seat), config, network.clone(), log, machine).await.map_err(|fatal| unusable(fatal.to_string()))?;
        state.go_live().map_err(|broken| unusable(broken.to_string()))?;
        let votes = state.phase().votes();
        raft.runtime_config().elect(votes);
        raft.run();

        let gate = Arc::new(Gate::new(state.watch_phase()));
        let (leadership_is, leadership) = watch::channel(Leadership::default());
        let (halt_is, halt) = watch::channel(None);
        let tasks = vec![
            tokio::spawn(monitor::follow_leadership(raft.clone(), leadership_is, term_is)),
            tokio::spawn(monitor::notice_halt(raft.clone(), disk.clone(), halt_is)),
            tokio::spawn(monitor::store_checkpoints(raft.clone(), state.watch_checkpoint())),
        ];
        let (incoming, appending) = Default::default();
        let server = Server { seat, raft, state, gate, disk, incoming, appending, reads, term_limits, leader_support, vouched, electorate };
        let (stands, is_retired, tasks) = (votes.into(), false.into(), tasks.into());
        let this = Self { shared: Arc::new(Shared { server, transport, leadership, halt, leaves, stands, is_retired, delay, tasks }) };
        this.keep_task(tokio::spawn(Self::watch_leader(Arc::downgrade(&this.shared), heartbeat, election_max)));
        this.keep_task(tokio::spawn(Self::watch_vote(Arc::downgrade(&this.shared), this.watch_phase())));
        this.keep_task(tokio::spawn(Self::feed_uncounted(Arc::downgrade(&this.shared), network, to_feed)));
        Ok(this)
    }

    /// Handles one RPC of the authenticated `peer`.
    ///
    /// # Errors
    /// [`Refused`]: the RPC had no effect; send its code to the peer.
    pub fn handle<'a>(&'a self, kind: RpcKind, peer: Seat, bytes: &'a [u8]) -> BoxFuture<'a, Result<Vec<u8>, Refused>> {
        // Boxed for the same reason as `start`.
        Box::pin(self.serve(kind, peer, bytes))
    }

    async fn serve(&self, kind: RpcKind, peer: Seat, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
        if !matches!(kind, RpcKind::Snapshot | RpcKind::Vote) {
            return self.shared.server.handle(kind, peer, bytes).await;
        }
        // A separate task finishes the work if the leader times out on a large state. Its retry then finds the snapshot installed.
        // Likewise, a candidate that hangs up must not keep its vote from being counted against its limit.
        let (this, bytes) = (self.clone(), bytes.to_vec());
        let handled = tokio::spawn(async move { this.shared.server.handle(kind, peer, &bytes).await });
        handled.await.unwrap_or_else(|ended| Err(Refused::Stopped { detail: ended.to_string() }))
    }

    /// Runs `decide` while no snapshot is being received, checked or installed; `None` if one is.
    pub fn between_snapshots<R>(&self, decide: impl FnOnce() -> R) -> Option<R> {
        let _no_snapshot = self.shared.server.incoming.try_lock().ok()?;
        Some(decide())
    }

    /// Proposes `command` through the current leader and waits at most `patience` for the response.
    ///
    /// # Errors
    /// [`ProposeError`]; only [`ProposeError::Unknown`] leaves open whether the command is or will be applied.
    pub async fn propose(&self, command: Vec<u8>, patience: Duration) -> Result<Committed, ProposeError> {
        let started = Instant::now();
        let result = self.propose_until(command, started, patience).await;
        let outcome = match &result {
            Ok(_) => "applied",
            Err(ProposeError::Unknown { .. }) => "unknown",
            Err(_) => "failed",
        };
        metrics::proposed(outcome, started.elapsed());
        result
    }

    async fn propose_until(&self, command: Vec<u8>, started: Instant, patience: Duration) -> Result<Committed, ProposeError> {
        if command.len() > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLong { got_bytes: command.len() });
        }
        let unknown = |detail: String| ProposeError::Unknown { waited_ms: elapsed_ms(started), detail };
        let mut pause = RETRY_PAUSE.0;
        loop {
            self.check_fork()?;
            let left = patience.saturating_sub(started.elapsed());
            if left.is_zero() {
                return Err(ProposeError::NoLeader { waited_ms: elapsed_ms(started) });
            }
            let leader = match leader::propose(self.raft(), command.clone(), left).await {
                Proposal::Applied { index, term, response } => return Ok(Committed { index, term, response }),
                Proposal::NotLeader(leader) => leader.filter(|leader| *leader != self.seat()),
                Proposal::Unknown => return Err(unknown("appended here, not confirmed".to_owned())),
                Proposal::Stopped(detail) => return Err(stopped(detail).into()),
            };
            if let Some(leader) = leader {
                match self.forward(leader, &command, patience.saturating_sub(started.elapsed())).await {
                    Ok(Proposal::Applied { index, term, response }) => return Ok(Committed { index, term, response }),
                    Ok(Proposal::NotLeader(_)) => {}
                    Ok(Proposal::Unknown) => return Err(unknown(format!("appended at seat {leader}, not confirmed"))),
                    Ok(Proposal::Stopped(detail)) => return Err(unknown(detail)),
                    Err(TransportError::Unreachable { .. }) => {}
                    Err(TransportError::Closed { .. }) => {}
                    // The leader's Raft stopped before it saw the command, or this node exceeded its proposal rate.
                    Err(TransportError::Refused { code, .. }) if code == "raft.stopped" || code == RATE_LIMITED => {}
                    Err(TransportError::Refused { code, detail, .. }) => return Err(ProposeError::Refused { code, detail }),
                    Err(error) => return Err(unknown(error.to_string())),
                }
            }
            self.pause(pause.min(patience.saturating_sub(started.elapsed()))).await;
            pause = (pause * 2).min(RETRY_PAUSE.1);
        }
    }

    async fn forward(&self, leader: Seat, command: &[u8], patience: Duration) -> Result<Proposal, TransportError> {
        let broken = |detail: String| TransportError::Broken { to: leader.0, detail };
        let request = rpc::ProposeRequest { patience_ms: wire_ms(patience), command };
        let body = rpc::encode(&request).map_err(|error| broken(error.to_string()))?;
        let bytes = self.call_leader(leader, RpcKind::Propose, body, patience).await?;
        Ok(match rpc::decode(&bytes).map_err(|error| broken(error.to_string()))? {
            rpc::ProposeResponse::Applied { index, term, response } => Proposal::Applied { index, term, response: response.to_vec() },
            rpc::ProposeResponse::NotLeader(leader) => Proposal::NotLeader(leader.map(Seat)),
            rpc::ProposeResponse::Unknown => Proposal::Unknown,
        })
    }

    /// Waits until this node's state includes every write acknowledged anywhere before the call; then read with
    /// [`RaftHandle::with_state`]. Returns the log index that was waited for.
    ///
    /// # Errors
    /// [`ReadError`]: no leader with a quorum answered in time, or this node did not catch up.
    pub async fn linearizable_read(&self, patience: Duration) -> Result<u64, ReadError> {
        let started = Instant::now();
        let mut pause = RETRY_PAUSE.0;
        let index = loop {
            self.check_fork()?;
            let left = patience.saturating_sub(started.elapsed());
            if left.is_zero() {
                return Err(ReadError::NoLeader { waited_ms: elapsed_ms(started) });
            }
            let leader = match leader::read_index(self.raft(), &self.shared.server.reads, left).await {
                ReadIndex::Index(index) => break index,
                ReadIndex::NotLeader(leader) => leader.filter(|leader| *leader != self.seat()),
                ReadIndex::NoQuorum => None,
                ReadIndex::Stopped(detail) => return Err(stopped(detail).into()),
            };
            if let Some(leader) = leader {
                let left = patience.saturating_sub(started.elapsed());
                // The request has no side effect, so it is retried after any failure.
                let body = rpc::encode(&wire_ms(left)).unwrap_or_default();
                let answer = self.call_leader(leader, RpcKind::ReadIndex, body, left).await;
                if let Ok(rpc::ReadIndexResponse::Index(index)) =
                    answer.as_deref().map_or(Ok(rpc::ReadIndexResponse::NoQuorum), rpc::decode)
                {
                    break index;
                }
            }
            self.pause(pause.min(patience.saturating_sub(started.elapsed()))).await;
            pause = (pause * 2).min(RETRY_PAUSE.1);
        };
        let left = patience.saturating_sub(started.elapsed());
        match self.wait_applied(index, left).await {
            Ok(true) => Ok(index),
            Ok(false) => Err(ReadError::Behind { index, waited_ms: elapsed_ms(started) }),
            Err(stopped) => Err(stopped.into()),
        }
    }

    /// Waits until entry `index` is applied here; false if it was not within `patience`.
    pub async fn wait_applied(&self, index: u64, patience: Duration) -> Result<bool, Stopped> {
        let mut applied = self.shared.server.state.watch_applied();
        let reached = applied.wait_for(|applied| applied.is_some_and(|applied| applied.index >= index));
        match tokio::time::timeout(patience, reached).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(_)) => Err(stopped("apply task ended")),
            Err(_) => Ok(false),
        }
    }

    /// Reads the state as applied here, which may be old: see [`RaftHandle::linearizable_read`]. Blocks applying while it runs.
    ///
    /// # Errors
    /// [`Stopped`]: a fork was seen, or the state is broken; nothing may be decided from it any more.
    pub fn with_state<R>(&self, read: impl FnOnce(&KmsMachine) -> R) -> Result<R, Stopped> {
        self.check_fork()?;
        let machine = self.shared.server.state.read()?;
        Ok(read(&machine))
    }

    /// A reader of the applied state that still works after a fork, and after this node has stopped. It keeps nothing else alive.
    pub fn last_state(&self) -> impl Fn() -> Option<dstack_protocol::state::State> + Send + Sync + use<> {
        let state = Arc::clone(&self.shared.server.state);
        move || state.read().ok()?.state().cloned()
    }

    /// The size of the last snapshot that the state was restored from, or 0. It takes no lock, and is never behind the state.
    pub fn received_size(&self) -> u64 {
        self.shared.server.state.received_size()
    }

    /// Returns once no crash of this node can lose an applied leaf. A follower flushes them, because its leader may have lied that a majority
    /// has their entries.
    pub async fn secure_leaves(&self) -> Result<(), Stopped> {
        // The state shows an entry shortly before the sink has its leaves.
        if let Some(shown) = self.with_state(KmsMachine::entry)?
            && !self.wait_applied(shown.index, Duration::from_secs(5)).await?
        {
            return Err(stopped("the audit log takes no leaves"));
        }
        let is_leader = self.shared.leadership.borrow().is_leader;
        if is_leader { Ok(()) } else { self.shared.leaves.flush().await.map_err(stopped) }
    }

    /// Watches the position of the last applied entry.
    pub fn watch_applied(&self) -> AppliedWatch {
        AppliedWatch(self.shared.server.state.watch_applied())
    }

    /// Watches term and leader.
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.clone()
    }

    /// Watches the last leader whose log contradicted an applied entry. That is only one peer's claim; proof of a fork takes a conflicting
    /// cosigned tree head.
    pub fn watch_contradicted(&self) -> watch::Receiver<Option<Contradiction>> {
        self.shared.server.gate.watch_contradicted()
    }

    /// Bans `censor` as a leader and candidate until the next call. Once a majority does so, another node is elected.
    pub fn ban_leader(&self, censor: Option<Seat>) {
        self.shared.server.gate.ban_leader(censor);
    }

    /// Whether `leader` is banned at present.
    #[must_use]
    pub fn is_leader_banned(&self, leader: Seat) -> bool {
        self.shared.server.gate.check_not_banned(leader).is_err()
    }

    /// Stops Raft and closes the state after a proven fork (`FORK`), so that no decision is based on it any more.
    pub async fn close_by_fork(&self, fork: String) {
        self.shared.server.gate.close_by_fork(fork);
        self.stop().await;
    }

    /// Set once, when Raft on this node stopped by an error of its own: the process should end, and may start again.
    pub fn watch_halt(&self) -> watch::Receiver<Option<Halt>> {
        self.shared.halt.clone()
    }

    /// The leader's seat, if known here.
    pub fn leader(&self) -> Option<Seat> {
        self.raft().metrics().borrow_watched().current_leader.and_then(seat_of)
    }

    /// Time since this node last heard from another leader that has a majority; zero while it leads itself.
    pub fn leader_silence(&self) -> Duration {
        if self.status().leadership.is_leader { Duration::ZERO } else { self.shared.server.gate.leader_silence() }
    }

    pub fn status(&self) -> RaftStatus {
        status::status(self.seat(), &self.raft().metrics().borrow_watched(), &self.shared.server.gate)
    }

    pub fn seat(&self) -> Seat {
        self.shared.server.seat
    }

    fn keep_task(&self, task: JoinHandle<()>) {
        self.shared.tasks.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push(task);
    }

    /// Forms a new cluster of `seats`. Call it on one node, or on all with the same seats.
    ///
    /// # Errors
    /// [`MembersError::AlreadyFormed`] is harmless.
    pub async fn initialize(&self, seats: &BTreeSet<Seat>) -> Result<(), MembersError> {
        let members: BTreeSet<u64> = seats.iter().copied().map(node_id).collect();
        if !self.configuration().0.voters.is_empty() {
            return Err(MembersError::AlreadyFormed);
        }
        self.check_admitted(&members)?;
        match self.raft().initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Err(MembersError::AlreadyFormed),
            Err(RaftError::APIError(InitializeError::NotInMembers(_))) => Err(MembersError::NotAmong),
            Err(RaftError::Fatal(fatal)) => Err(stopped(fatal).into()),
        }
    }

    /// Adds a member that receives the log and has no vote; returns when it is committed. Leader only.
    pub async fn add_learner(&self, seat: Seat, patience: Duration) -> Result<(), MembersError> {
        let change = ChangeMembers::AddNodes([(node_id(seat), ())].into());
        self.change(change, patience).await
    }

    /// Stops sending the log to a learner. Leader only.
    pub async fn remove_learner(&self, seat: Seat, patience: Duration) -> Result<(), MembersError> {
        self.change(ChangeMembers::RemoveNodes([node_id(seat)].into()), patience).await
    }

    /// The newest configuration in this node's log, and whether it is committed.
    pub fn configuration(&self) -> (Configuration, bool) {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters = membership.get_joint_config().iter().map(|set| set.iter().copied().filter_map(seat_of).collect()).collect();
        let is_committed = metrics.membership_config.log_id() == metrics.committed_membership_config.log_id();
        (Configuration { voters, learners: membership.learner_ids().filter_map(seat_of).collect() }, is_committed)
    }

    /// The number of entries that each member lacks, if it has acknowledged any to this leader. Empty on a follower.
    pub fn lags(&self) -> BTreeMap<Seat, u64> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let lag = |(id, matched): (&u64, &Option<LogId>)| Some((seat_of(*id)?, metrics.last_log_index?.saturating_sub((*matched)?.index)));
        metrics.replication.iter().flatten().filter_map(lag).collect()
    }

    /// Makes `seats` the voters, or completes the joint configuration that leads to them. They must be a set that the machine allows, and
    /// new ones must be learners; voters left out leave the cluster. Leader only.
    pub async fn change_voters(&self, seats: &BTreeSet<Seat>, patience: Duration) -> Result<(), MembersError> {
        let voters: BTreeSet<u64> = seats.iter().copied().map(node_id).collect();
        self.check_admitted(&voters)?;
        self.change(ChangeMembers::ReplaceAllVoters(voters), patience).await
    }

    fn check_admitted(&self, voters: &BTreeSet<u64>) -> Result<(), MembersError> {
        let membership = Membership::new_with_defaults(vec![voters.clone()], []);
        let ineligible = self.shared.server.eligible().map_err(stopped)?.ineligible(&membership);
        if ineligible.is_empty() { Ok(()) } else { Err(MembersError::NotAdmitted { seats: ineligible }) }
    }

    async fn change(&self, change: ChangeMembers<u64, ()>, patience: Duration) -> Result<(), MembersError> {
        let started = Instant::now();
        let Ok(result) = tokio::time::timeout(patience, self.raft().change_membership(change, false)).await else {
            return Err(MembersError::Unknown { waited_ms: elapsed_ms(started) });
        };
        match result {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(MembersError::NotLeader { leader: forward.leader_id.and_then(seat_of).map(|seat| seat.0) })
            }
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                Err(MembersError::Unknown { waited_ms: elapsed_ms(started) })
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
                Err(MembersError::Refused { detail: error.to_string() })
            }
            Err(RaftError::APIError(ClientWriteError::PreconditionFailed(error))) => {
                Err(MembersError::Refused { detail: error.to_string() })
            }
            Err(RaftError::Fatal(fatal)) => Err(stopped(fatal).into()),
        }
    }

    /// Turns this leader's heartbeats off, so that the others elect a new leader, or on again, so that it learns the result. A leader that
    /// no peer can connect to learns it in no other way, and therefore cannot use [`RaftHandle::transfer_leader`].
    pub fn heartbeats(&self, enabled: bool) {
        self.raft().runtime_config().heartbeat(enabled);
    }

    /// Hands leadership to `to`, or to the voter whose log is longest; true once another seat leads. No effect on a follower.
    pub async fn transfer_leader(&self, to: Option<Seat>, patience: Duration) -> Result<bool, Stopped> {
        let own = node_id(self.seat());
        let target = {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow_watched();
            let Some(replication) = &metrics.replication else { return Ok(metrics.current_leader.is_some_and(|l| l != own)) };
            let best = metrics
                .membership_config
                .voter_ids()
                .filter(|voter| *voter != own)
                .max_by_key(|voter| replication.get(voter).cloned().flatten().map(|matched| matched.index));
            to.map(node_id).or(best)
        };
        let Some(target) = target else { return Ok(false) };
        self.shared.server.gate.note_successor(target);
        self.raft().trigger().transfer_leader(target).await.map_err(|fatal: Fatal<TypeConfig>| stopped(fatal))?;
        let mut leadership = self.watch_leadership();
        let moved = leadership.wait_for(|now| !now.is_leader && now.leader.is_some_and(|leader| node_id(leader) != own));
        match tokio::time::timeout(patience, moved).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(_)) => Err(stopped("leadership task ended")),
            Err(_) => Ok(false),
        }
    }

    /// Stops for good: hands over leadership if this node has it, then ends Raft. What is committed stays on disk.
    pub async fn shutdown(&self, patience: Duration) {
        self.hand_over(patience).await;
        self.stop().await;
    }

    /// The first half of [`Self::shutdown`]. The successor must be able to reach this node until it returns.
    pub async fn hand_over(&self, patience: Duration) {
        if self.shared.leadership.borrow().is_leader && self.status().voters.len() > 1 {
            match self.transfer_leader(None, patience).await {
                Ok(true) => info!("leadership handed over before shutdown"),
                Ok(false) | Err(_) => warn!("leadership not handed over before shutdown"),
            }
        }
    }

    /// Stops Raft at once, without a handover. To the other nodes this looks like a crash.
    pub async fn stop(&self) {
        if let Err(error) = self.raft().shutdown().await {
            warn!(%error, "raft core ended by a panic");
        }
        self.shared.server.disk.close();
        let tasks: Vec<_> = self.shared.tasks.lock().unwrap_or_else(std::sync::PoisonError::into_inner).drain(..).collect();
        for task in tasks {
            task.abort();
        }
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.shared.server.raft
    }

    fn check_fork(&self) -> Result<(), Stopped> {
        self.shared.server.gate.fork().map_or(Ok(()), |fork| Err(Stopped::Fork { detail: fork.to_owned() }))
    }
}

/// Watch on the position of the last applied entry.
#[derive(Debug, Clone)]
pub struct AppliedWatch(watch::Receiver<Option<LogId>>);

impl AppliedWatch {
    /// Index of the last applied entry.
    pub fn index(&mut self) -> Option<u64> {
        self.0.borrow_and_update().map(|applied| applied.index)
    }

    /// Waits until it moved since the last call; false when Raft is gone.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}
