//! openraft state machine over the [`KmsMachine`].
//!
//! Owns: the applied position, taking and installing snapshots, and the order of an apply: change the state, store the leaves,
//! notify the observer, respond.
//! Never: interprets a command.
//! Source: architecture.md §7 (snapshots at checkpoint positions only), threshold.md §2.6; openraft's "persistent snapshot" model.
//!
//! The state lives in memory. A start installs the newest stored snapshot and applies the log behind it up to the stored committed
//! position, so leaves and effects come again; both are harmless when repeated. The log is purged only up to a stored snapshot.

use std::{
    io,
    sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard},
    time::Duration,
};

use dstack_ledger::{
    DeferredSnapshot, Effect, EntryId, KmsMachine, Leaf,
    start::{Observation, Phase, Step, Tenure},
};
use dstack_protocol::Seat;
use dstack_runtime::blocking;
use futures::{Stream, StreamExt as _};
use openraft::{
    RaftSnapshotBuilder, Snapshot,
    storage::{EntryResponder, RaftStateMachine},
};
use tokio::{sync::watch, time::Instant};
use tracing::{info, warn};

use crate::{
    contract::{AppliedAt, AppliedObserver},
    disk::Disk,
    leaf_writer::LeafWriter,
    types::{LogId, Payload, Response, SnapshotMeta, StoredMembership, TypeConfig},
};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Entries applied before their leaves are written out together.
const APPLY_BATCH_MAX: usize = 64;
/// Time for which a checkpoint waits to be cosigned although later ones exist.
const COSIGNING_PATIENCE: Duration = Duration::from_secs(10);

/// The machine and its applied position, shared with the rest of this crate.
pub(crate) struct State {
    machine: RwLock<KmsMachine>,
    seat: Seat,
    node_key: [u8; 32],
    /// It changes only under the lock of the machine, so no reader sees a state together with the permissions of an earlier one.
    phase: watch::Sender<Phase>,
    /// Last applied entry; changes after the sink has taken the leaves of that entry.
    applied: watch::Sender<Option<LogId>>,
    /// Index of the last entry that ended at a checkpoint position.
    checkpoint: watch::Sender<u64>,
    /// False while a starting node replays entries that it had already applied.
    live: watch::Sender<bool>,
    /// Size of the last snapshot that was installed.
    received_size: watch::Sender<u64>,
}

/// The machine panicked while it was changed: its state cannot be trusted any more and the process must restart.
#[derive(Debug, Clone, Copy, thiserror::Error, PartialEq, Eq)]
#[error("the replicated state was left half changed by a panic; restart the process")]
pub struct StateBroken;

impl From<StateBroken> for io::Error {
    fn from(broken: StateBroken) -> Self {
        io::Error::other(broken)
    }
}

impl State {
    pub(crate) fn new(machine: KmsMachine, seat: Seat, node_key: [u8; 32], phase: Phase) -> Self {
        Self {
            machine: RwLock::new(machine),
            seat,
            node_key,
            phase: watch::Sender::new(phase),
            applied: watch::Sender::new(None),
            checkpoint: watch::Sender::new(0),
            live: watch::Sender::new(false),
            received_size: watch::Sender::new(0),
        }
    }

    pub(crate) fn read(&self) -> Result<RwLockReadGuard<'_, KmsMachine>, StateBroken> {
        self.machine.read().map_err(|_| StateBroken)
    }

    fn write(&self) -> Result<RwLockWriteGuard<'_, KmsMachine>, StateBroken> {
        self.machine.write().map_err(|_| StateBroken)
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        *self.applied.borrow()
    }

    pub(crate) fn watch_applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.subscribe()
    }

    pub(crate) fn watch_checkpoint(&self) -> watch::Receiver<u64> {
        self.checkpoint.subscribe()
    }

    pub(crate) fn received_size(&self) -> u64 {
        *self.received_size.borrow()
    }

    pub(crate) fn go_live(&self) -> Result<(), StateBroken> {
        let machine = self.read()?;
        self.live.send_replace(true);
        self.update_phase(&machine, None);
        Ok(())
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    pub(crate) fn watch_phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// Notes a step of this node's start. On a broken state, nothing is gained any more.
    pub(crate) fn advance(&self, step: Step) {
        if let Ok(machine) = self.read() {
            self.update_phase(&machine, Some(step));
        }
    }

    fn update_phase(&self, machine: &KmsMachine, step: Option<Step>) {
        // A replay passes through the states from before this node's own admission.
        if !*self.live.borrow() {
            return;
        }
        let seen = Observation::of(machine, self.seat, &self.node_key);
        self.phase.send_if_modified(|phase| {
            let next = step.map_or(*phase, |step| phase.after(step)).observing(seen);
            std::mem::replace(phase, next) != next
        });
    }

    /// Whether the answers that `key` gives for `seat` count.
    pub(crate) fn counts(&self, seat: Seat, key: &[u8; 32]) -> bool {
        self.read().is_ok_and(|machine| machine.state().is_none_or(|state| dstack_ledger::start::counts_in_raft(state, seat, key)))
    }

    /// Whether `key` is that of no admission known here, while `seat` has another. This node may have missed its admission.
    pub(crate) fn is_stranger(&self, seat: Seat, key: &[u8; 32]) -> bool {
        self.read().is_ok_and(|machine| machine.state().is_some_and(|state| Tenure::of(state, seat, key) == Tenure::Stranger))
    }
}

/// A snapshot taken at a checkpoint position and not stored yet.
struct Pending {
    meta: SnapshotMeta,
    size: u64,
    data: DeferredSnapshot,
}

/// Implementation of openraft's state machine trait.
pub(crate) struct StateMachine {
    state: Arc<State>,
    disk: Disk,
    leaves: Arc<LeafWriter>,
    observer: Arc<dyn AppliedObserver>,
    applied: Option<LogId>,
    membership: StoredMembership,
    pending: Option<Pending>,
    /// An earlier one, and since when it is kept. Without it, checkpoints that come faster than their signatures would never be stored.
    overtaken: Option<(Pending, Instant)>,
}

impl StateMachine {
    pub(crate) fn new(state: Arc<State>, disk: Disk, leaves: Arc<LeafWriter>, observer: Arc<dyn AppliedObserver>) -> Self {
        Self { state, disk, leaves, observer, applied: None, membership: StoredMembership::default(), pending: None, overtaken: None }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }

    /// Applies one batch to the state in memory. Neither observer nor proposer is notified yet.
    fn apply_batch(&mut self, batch: Vec<Result<EntryResponder<TypeConfig>, io::Error>>) -> Result<Batch, io::Error> {
        let replayed = !*self.state.live.borrow();
        let state = Arc::clone(&self.state);
        let mut done = Batch { leaves: Vec::new(), told: Vec::new(), answers: Vec::new(), checkpoint: None };
        for item in batch {
            let (entry, responder) = item?;
            let log_id = entry.log_id;
            self.applied = Some(log_id);
            let response = match entry.payload {
                Payload::Blank => Vec::new(),
                Payload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(log_id), membership);
                    Vec::new()
                }
                Payload::Normal(command) => {
                    // The lock is taken per command, because some take milliseconds and readers wait for it.
                    let mut machine = state.write()?;
                    machine.enter(EntryId { term: log_id.leader_id.term, leader: log_id.leader_id.node_id, index: log_id.index });
                    let applied = machine.apply(&command.0);
                    state.update_phase(&machine, None);
                    done.leaves.extend(applied.leaves);
                    done.told.push((AppliedAt { index: log_id.index, term: log_id.leader_id.term, replayed }, applied.effects));
                    // A snapshot is the state at a checkpoint position and nothing else (threshold.md §2.6).
                    if machine.at_checkpoint() {
                        if self.overtaken.as_ref().is_none_or(|(_, since)| since.elapsed() > COSIGNING_PATIENCE) {
                            self.overtaken = self.pending.take().map(|pending| (pending, Instant::now()));
                        }
                        self.pending = Some(Pending { meta: self.meta(), size: machine.size(), data: machine.deferred_snapshot() });
                        done.checkpoint = Some(log_id.index);
                    }
                    applied.response
                }
            };
            done.answers.extend(responder.map(|responder| (responder, response)));
        }
        Ok(done)
    }
}

/// Work that remains after a batch was applied in memory, in the order of the fields.
struct Batch {
    leaves: Vec<Leaf>,
    told: Vec<(AppliedAt, Vec<Effect>)>,
    answers: Vec<(openraft::storage::ApplyResponder<TypeConfig>, Vec<u8>)>,
    checkpoint: Option<u64>,
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Arc<Vec<u8>>;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let mut batches = entries.ready_chunks(APPLY_BATCH_MAX);
        while let Some(batch) = batches.next().await {
            let done = self.apply_batch(batch)?;
            // The log before a checkpoint may be purged, so its leaves could not be replayed.
            let is_taken = done.leaves.is_empty() || (done.checkpoint.is_none() && self.leaves.defer(&done.leaves));
            if !is_taken {
                self.leaves.append(done.leaves).await?;
            }
            for (at, effects) in done.told {
                self.observer.applied(at, effects);
            }
            self.state.applied.send_replace(self.applied);
            for (responder, response) in done.answers {
                responder.send(Response(response));
            }
            if let Some(index) = done.checkpoint {
                self.state.checkpoint.send_replace(index);
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let pending = self.pending.take_if(|pending| force || self.observer.is_transferable(pending.size));
        let overtaken = self.overtaken.take_if(|(earlier, _)| pending.is_some() || self.observer.is_transferable(earlier.size));
        let pending = pending.or(overtaken.map(|(earlier, _)| earlier));
        if pending.is_none() && !force {
            return None;
        }
        Some(match pending {
            Some(pending) => Builder { disk: self.disk.clone(), pending: Ok(pending) },
            None => self.builder_now(),
        })
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.builder_now()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Arc<Vec<u8>>) -> Result<(), io::Error> {
        // The first snapshot may come from this node's store, whose key a thief may have taken in an earlier process. He could then write
        // a state with custodians of his own, so it is checked like one from a peer. The server has checked each later one on receipt.
        let restore = if self.applied.is_none() { KmsMachine::restored } else { KmsMachine::reloaded };
        let restored = restore(&*self.state.read()?, &snapshot).map_err(io::Error::other)?;
        self.disk.save_snapshot(meta, Arc::clone(&snapshot)).await?;
        let size = restored.size();
        self.leaves.skip_to(size).await?;
        self.state.received_size.send_replace(size);
        {
            let mut machine = self.state.write()?;
            *machine = restored;
            self.state.update_phase(&machine, None);
        }
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.pending = None;
        self.overtaken = None;
        let index = meta.last_log_id.map_or(0, |last| last.index);
        self.observer.restored(index);
        self.state.applied.send_replace(self.applied);
        info!(log_index = index, size_bytes = snapshot.len(), "snapshot installed");
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<openraft::type_config::alias::SnapshotOf<TypeConfig, Arc<Vec<u8>>>>, io::Error> {
        let Some((meta, data)) = self.disk.load_snapshot().await? else { return Ok(None) };
        Ok(Some(Snapshot { meta, snapshot: Arc::new(data) }))
    }
}

impl StateMachine {
    /// A builder for the state as it is, which must be at a checkpoint position.
    fn builder_now(&self) -> Builder {
        let taken = self.state.read().map_err(io::Error::from).and_then(|machine| {
            if machine.at_checkpoint() {
                Ok(Pending { meta: self.meta(), size: machine.size(), data: machine.deferred_snapshot() })
            } else {
                Err(io::Error::other("the state is not at a checkpoint position"))
            }
        });
        Builder { disk: self.disk.clone(), pending: taken }
    }
}

/// Stores a snapshot that was taken at a checkpoint position, while further entries are applied.
pub(crate) struct Builder {
    disk: Disk,
    pending: Result<Pending, io::Error>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Arc<Vec<u8>>;

    async fn build_snapshot(&mut self) -> Result<openraft::type_config::alias::SnapshotOf<TypeConfig, Arc<Vec<u8>>>, io::Error> {
        let Pending { meta, data, .. } = match &self.pending {
            Ok(pending) => pending,
            Err(cause) => return Err(io::Error::other(cause.to_string())),
        };
        let encode = Arc::clone(data);
        let data = blocking::spawn(move || encode()).await.map_err(io::Error::other)?;
        self.disk.save_snapshot(meta, Arc::clone(&data)).await.inspect_err(|cause| warn!(%cause, "snapshot cannot be stored"))?;
        info!(log_index = meta.last_log_id.map_or(0, |last| last.index), size_bytes = data.len(), "snapshot stored");
        Ok(Snapshot { meta: meta.clone(), snapshot: data })
    }
}
