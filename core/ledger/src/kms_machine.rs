//! Replicated state machine of the KMS.
//!
//! `apply` turns a committed command into audit log leaves, outcomes and effects.
//!
//! Owns: the order of steps inside `apply`, checkpoint positions, the tree heads that are due.
//! Never: fails, reads a clock or makes randomness (both come in commands), verifies evidence (results may differ between builds).
//! Source: architecture.md §7; threshold.md §2.2, §2.6, §3.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use dstack_protocol::ceremony::{AdmitBody, MessageKind};
use dstack_protocol::command::Command;
use dstack_protocol::limits::CHECKPOINT_EVERY_LEAVES;
use dstack_protocol::log::{Head, RecordKind};
use dstack_protocol::state::{EntryRow, FrozenState, State};
use dstack_protocol::upgrade::{Format, TooOld};
use dstack_protocol::{RefusalCode, Seat, Wire};

use crate::commands::{
    admission, adoption, beacon, ceremony, chain, collateral, env_key, generations, genesis, governance, intents, renewal, retirement,
    signature, upgrade,
};
use crate::definition::ClusterDefinition;
use crate::effect::Effect;
use crate::leaves::{Draft, answer, append, frontier, head, refused};
use crate::machine::{Applied, DeferredSnapshot, EntryId};
use crate::runs::Runs;
use crate::{recovery, seating, snapshot};

/// The replicated state, with what a node needs to advance it. The same commands in the same order give the same state on all nodes.
///
/// It lives in memory. A start rebuilds it from the newest snapshot and the log behind it, so `apply` runs again for entries that were
/// applied before the stop.
#[derive(Debug, Clone)]
pub struct KmsMachine {
    definition: Arc<ClusterDefinition>,
    pub(crate) state: Option<State>,
    at_checkpoint: bool,
    /// The state at a checkpoint position, hashed once for its head, its snapshot and its export.
    frozen: Option<Arc<FrozenState>>,
    received: Option<Head>,
    /// Entry of the command that is applied next.
    entry: EntryId,
    /// The replay of the open attempt so far.
    runs: Runs,
    /// The latest checkpoint from which the cluster could be recovered.
    exportable: Option<(Head, Arc<FrozenState>)>,
    /// Whether a record since then would be missed after a recovery.
    has_unexported: bool,
    /// Size of the log after the last record that a recovery would miss.
    changed_size: u64,
    /// The size and the root of the log after each of the last records that decided something; see [`Self::decisions`].
    decisions: VecDeque<(u64, [u8; 32])>,
    /// See [`Self::checkpoints`].
    checkpoints: VecDeque<Head>,
    newest: Format,
    /// Whether the log has switched to a format after `newest`.
    is_too_old: bool,
}

impl KmsMachine {
    /// A machine before genesis.
    #[must_use]
    pub fn new(definition: Arc<ClusterDefinition>) -> Self {
        Self {
            definition,
            state: None,
            at_checkpoint: false,
            frozen: None,
            received: None,
            entry: EntryId::default(),
            runs: Runs::default(),
            exportable: None,
            has_unexported: false,
            changed_size: 0,
            decisions: VecDeque::new(),
            checkpoints: VecDeque::new(),
            newest: Format::NEWEST,
            is_too_old: false,
        }
    }

    /// The machine of a build whose newest format is `newest`. Simulations use it to stand for other releases.
    #[must_use]
    pub fn knowing(self, newest: Format) -> Self {
        Self { newest, ..self }
    }

    /// The state, once the genesis was applied.
    #[must_use]
    pub fn state(&self) -> Option<&State> {
        self.state.as_ref()
    }

    /// Head of the snapshot that this state was restored from.
    #[must_use]
    pub fn received(&self) -> Option<&Head> {
        self.received.as_ref()
    }

    /// Head and state of the latest checkpoint from which the cluster could be recovered.
    #[must_use]
    pub fn exportable(&self) -> Option<&(Head, Arc<FrozenState>)> {
        self.exportable.as_ref()
    }

    /// Whether an export of this size has every change that a recovery would miss.
    #[must_use]
    pub fn is_export_current(&self, size: u64) -> bool {
        size >= self.changed_size
    }

    /// The size and the root of the log after each of the latest actions of operators, env keys and signatures, oldest first. With a
    /// checkpoint, the last of them tells whether another node's history has everything that a holder must obey.
    pub fn decisions(&self) -> &VecDeque<(u64, [u8; 32])> {
        &self.decisions
    }

    /// The heads at the latest checkpoints that this state follows from, oldest first. A snapshot leaves only its own head, because its
    /// sender may have sent another history first: a true one to have a forged state confirmed, or a forged one to have it reported.
    pub fn checkpoints(&self) -> &VecDeque<Head> {
        &self.checkpoints
    }

    /// Whether the export needs a new checkpoint.
    #[must_use]
    pub fn is_export_due(&self) -> bool {
        self.has_unexported && self.state.as_ref().is_some_and(recovery::is_exportable)
    }

    #[must_use]
    pub fn definition(&self) -> &Arc<ClusterDefinition> {
        &self.definition
    }

    /// A machine with the state of a snapshot, which must continue this one's.
    fn with_state(&self, state: Option<State>) -> Result<Self, String> {
        if let Some(next) = &state {
            let base = self.definition.base();
            if next.lineage.as_ref() != base.and_then(|base| base.lineage.as_ref()) {
                return Err("snapshot is of another lineage".to_owned());
            }
            match self.state.as_ref().or(base) {
                Some(own) => snapshot::continues(own, next)?,
                None => snapshot::continues(&genesis::state(&self.definition, self.entry_row()), next)?,
            }
        }
        let frozen = state.as_ref().map(|state| Arc::new(state.freeze()));
        let received = state.as_ref().map(|state| head(state, frozen.as_ref().map(|frozen| frozen.root)));
        let exportable = received.zip(frozen.clone()).filter(|_| state.as_ref().is_some_and(recovery::is_exportable));
        let changed_size = state.as_ref().map_or(0, |state| state.size);
        let (at_checkpoint, checkpoints) = (state.is_some(), received.into_iter().collect());
        let blank = Self::new(Arc::clone(&self.definition)).knowing(self.newest);
        Ok(Self { state, at_checkpoint, frozen, received, entry: self.entry, exportable, changed_size, checkpoints, ..blank })
    }

    fn run(&mut self, command: Command) -> Applied {
        let switch = self.state.as_ref().and_then(|state| match command {
            Command::Upgrade(format) => upgrade::due(state).filter(|due| *due == format),
            _ => None,
        });
        if let Some(in_force) = switch.filter(|format| *format > self.newest) {
            self.is_too_old = true;
            return Applied {
                effects: vec![Effect::TooOld(TooOld { in_force, newest: self.newest })],
                ..refused(RefusalCode::BuildTooOld)
            };
        }
        match (command, self.state.take()) {
            (first @ (Command::Genesis { .. } | Command::Recover(_)), None) => self.open_log(&first),
            (_, None) => refused(RefusalCode::NoGenesis),
            (command, Some(mut state)) => {
                state.entry = self.entry_row();
                let size_before = state.size;
                let applied = self.advance(&mut state, command, size_before);
                self.state = Some(state);
                applied
            }
        }
    }

    fn open_log(&mut self, command: &Command) -> Applied {
        if *command != self.definition.command() {
            return refused(RefusalCode::GenesisMismatch);
        }
        let (kind, mut state) = match self.definition.base() {
            None => (RecordKind::Genesis, genesis::state(&self.definition, self.entry_row())),
            Some(base) => (RecordKind::Recover, State { entry: self.entry_row(), ..base.clone() }),
        };
        let draft = Draft { kind, outcome: Ok(()), body: self.definition.document().to_vec() };
        let (leaves, outcomes, _) = append(&mut state, vec![draft]);
        let response = answer(&state, outcomes);
        self.state = Some(state);
        Applied { response, leaves, effects: vec![Effect::Changed(kind)] }
    }

    fn entry_row(&self) -> EntryRow {
        EntryRow { term: self.entry.term, leader: self.entry.leader, index: self.entry.index }
    }

    fn advance(&mut self, state: &mut State, command: Command, size_before: u64) -> Applied {
        let wants_checkpoint = matches!(command, Command::Checkpoint);
        let is_beacon = matches!(command, Command::Beacon(_));
        let cluster_id = *self.definition.cluster_id();
        let mut effects = Vec::new();
        let (leaves, outcomes) = match command {
            Command::Intents(batch) => {
                let ids = batch.intent_ids();
                let batch_signature = batch.signature_over(&ids);
                let batch_signature = intents::is_signed(state, &cluster_id, &batch_signature).then_some(batch_signature);
                intents::record(state, batch_signature, batch.intents, ids, &mut effects)
            }
            other => {
                let (kind, body) = named(&other);
                // The position of the first request, if a signature is requested again.
                let mut first = None;
                let (mut retry_after_ms, members_before) = (0, (state.next_index, state.members_version));
                let outcome = match &other {
                    Command::Genesis { .. } | Command::Recover(_) => Err(RefusalCode::GenesisRepeated),
                    Command::Beacon(readings) => beacon::apply(state, &cluster_id, readings),
                    Command::Ceremony(message) => match kind {
                        RecordKind::Admission => admission::apply(state, &cluster_id, message),
                        RecordKind::Env => env_key::publish(state, &cluster_id, message),
                        _ => ceremony::message(state, &cluster_id, &mut self.runs, message),
                    },
                    Command::Open(open) => ceremony::open(state, &cluster_id, open),
                    Command::Step(step) => ceremony::step(state, &cluster_id, &mut self.runs, step),
                    Command::Governance(entry) => governance::apply(state, &cluster_id, entry, &mut effects),
                    Command::Removal(entry, proof) => governance::apply_with(state, &cluster_id, entry, Some(proof), &mut effects),
                    Command::Collateral(pin) => collateral::apply(state, self.definition.roots(), pin),
                    Command::Sign(ask) => signature::ask(state, &cluster_id, ask, size_before).map(|pos| first = Some(pos)),
                    Command::Signed(signed) => signature::stored(state, &cluster_id, signed, size_before)
                        .map(|replaced| effects.extend(replaced.map(Effect::AppKeyReplaced))),
                    Command::Env(attempt) => env_key::attempt(state, &cluster_id, attempt, size_before),
                    Command::Adopt(adoption) => adoption::apply(state, &cluster_id, adoption).map_err(|(code, wait_ms)| {
                        retry_after_ms = wait_ms;
                        code
                    }),
                    Command::Retire(signed) => retirement::apply(state, &cluster_id, signed),
                    Command::Renew(signed) => renewal::apply(state, &cluster_id, signed),
                    Command::Support(support) => upgrade::support(state, &cluster_id, support),
                    Command::Upgrade(format) => upgrade::apply(state, *format),
                    Command::AppEpoch(proof) => generations::record_app_epoch(state, &cluster_id, proof),
                    Command::View(signed) => chain::apply(state, &cluster_id, signed),
                    Command::Checkpoint | Command::Intents(_) => Ok(()),
                };
                let (leaves, mut outcomes, _) = append(state, vec![Draft { kind, outcome, body }]);
                if let [answered] = outcomes.as_mut_slice() {
                    answered.pos = first.unwrap_or(answered.pos);
                    answered.retry_after_ms = retry_after_ms;
                }
                match outcome {
                    Ok(()) => effects.push(Effect::Changed(kind)),
                    Err(code) => effects.push(Effect::Rejected { kind, code }),
                }
                // Adoptions, env keys and signatures are made again on demand, and strangers can cause them. A node can post Admits
                // without end, so only one that fills a seat counts.
                let matters = matches!(kind, RecordKind::Governance | RecordKind::Ceremony | RecordKind::Collateral)
                    || (state.next_index, state.members_version) != members_before;
                if matters && outcome.is_ok() {
                    (self.has_unexported, self.changed_size) = (true, state.size);
                }
                if matches!(kind, RecordKind::Governance | RecordKind::Env | RecordKind::Signature) && outcome.is_ok() {
                    self.decisions.drain(..self.decisions.len().saturating_sub(DECISIONS_KEPT - 1));
                    self.decisions.push_back((state.size, frontier(state).root()));
                }
                if is_beacon && outcome.is_ok() {
                    let pos = state.size - 1;
                    beacon::settle(state, pos, frontier(state).root());
                    effects.push(Effect::BeaconApplied { pos, log_time: state.log_time });
                }
                (leaves, outcomes)
            }
        };
        let grown = state.size / CHECKPOINT_EVERY_LEAVES > size_before / CHECKPOINT_EVERY_LEAVES;
        self.at_checkpoint = wants_checkpoint || grown;
        let is_counted = |effect: &Effect| matches!(effect, Effect::Changed(RecordKind::Beacon | RecordKind::Governance));
        if self.at_checkpoint || effects.iter().any(is_counted) {
            state.count_app_bytes();
        }
        self.frozen = self.at_checkpoint.then(|| Arc::new(state.freeze()));
        let beacon_applied = effects.iter().any(|effect| matches!(effect, Effect::BeaconApplied { .. }));
        // threshold.md §2.6: a node signs the end of each entry that holds a beacon or is a checkpoint position.
        if (beacon_applied || self.at_checkpoint) && state.members.contains_key(&state.members_version) {
            let head = head(state, self.frozen.as_ref().map(|frozen| frozen.root));
            if let Some(frozen) = self.frozen.clone().filter(|_| recovery::is_exportable(state)) {
                (self.exportable, self.has_unexported) = (Some((head, frozen)), false);
            }
            if self.at_checkpoint {
                self.checkpoints.drain(..self.checkpoints.len().saturating_sub(CHECKPOINTS_KEPT - 1));
                self.checkpoints.push_back(head);
            }
            effects.push(Effect::HeadDue(head));
        }
        Applied { response: answer(state, outcomes), leaves, effects }
    }
}

/// Kind and body of a single-leaf command's record (threshold.md §2.6).
fn named(command: &Command) -> (RecordKind, Vec<u8>) {
    match command {
        Command::Genesis { genesis, .. } => (RecordKind::Genesis, genesis.clone()),
        Command::Recover(lineage_id) => (RecordKind::Recover, lineage_id.to_vec()),
        Command::Beacon(body) => (RecordKind::Beacon, body.encode()),
        Command::Intents(_) => (RecordKind::Intent, Vec::new()),
        Command::Ceremony(message) => {
            let kind = match message.kind {
                MessageKind::Admit | MessageKind::Vouch => RecordKind::Admission,
                MessageKind::EnvPub => RecordKind::Env,
                _ => RecordKind::Ceremony,
            };
            (kind, message.encode())
        }
        Command::Open(open) => (RecordKind::Ceremony, open.encode()),
        Command::Step(step) => (RecordKind::Ceremony, step.encode()),
        Command::Governance(entry) | Command::Removal(entry, _) => (RecordKind::Governance, entry.encode()),
        Command::Checkpoint => (RecordKind::Checkpoint, Vec::new()),
        Command::Collateral(pin) => (RecordKind::Collateral, pin.collateral_id().to_vec()),
        Command::Sign(ask) => (RecordKind::Signature, ask.encode()),
        Command::Signed(signed) => (RecordKind::Signature, signed.encode()),
        Command::Env(attempt) => (RecordKind::Env, attempt.encode()),
        Command::Adopt(adoption) => (RecordKind::Adoption, adoption.encode()),
        Command::Retire(retirement) => (RecordKind::Retirement, retirement.encode()),
        Command::Renew(renewal) => (RecordKind::Renewal, renewal.encode()),
        Command::Support(support) => (RecordKind::Upgrade, support.encode()),
        Command::Upgrade(format) => (RecordKind::Upgrade, format.0.to_be_bytes().to_vec()),
        Command::AppEpoch(proof) => (RecordKind::AppEpoch, proof.encode()),
        Command::View(signed) => (RecordKind::ChainView, signed.encode()),
    }
}

/// Enough decisions for the time between a holder's answer and its comparison, also while a new generation signs for every app.
const DECISIONS_KEPT: usize = 1024;
/// Enough checkpoints for the answers of peers that lag.
const CHECKPOINTS_KEPT: usize = 256;
/// A checkpoint is expensive, because every node encodes and hashes its state. One serves all nodes that wait for it.
const CHECKPOINT_WEIGHT: usize = 1024 * 1024;
/// A beacon costs every node a signature, a state row and a file. An honest follower proposes at most one a minute.
const BEACON_WEIGHT: usize = 16 * 1024 * 1024;

/// The methods by which consensus drives the machine.
impl KmsMachine {
    /// Announces the Raft entry of the next command. Snapshots include it, so that a receiver can check their place in the log.
    pub fn enter(&mut self, entry: EntryId) {
        self.entry = entry;
    }

    /// The cost of a command to each node, in bytes of log. The total that one seat may propose is limited.
    pub fn weight(command: &[u8]) -> usize {
        match Command::decode(command) {
            Ok(Command::Checkpoint) => CHECKPOINT_WEIGHT,
            Ok(Command::Beacon(_)) => BEACON_WEIGHT,
            _ => command.len(),
        }
    }

    /// The only seat that may propose this command, if it is restricted. Seat 0 stands for the leader, which forwards nothing.
    ///
    /// Only the node that an Admit is about may propose it, over its attested connection. Otherwise a member could evict a newcomer's Admit
    /// with forged ones faster than its evidence can be verified.
    ///
    /// Only the leader opens and closes attempts. Otherwise a follower could keep every repair from starting.
    pub fn proposer(command: &[u8]) -> Option<Seat> {
        match Command::decode(command) {
            Ok(Command::Open(_) | Command::Step(_) | Command::Retire(_)) => Some(Seat(0)),
            Ok(Command::Ceremony(message)) if message.kind == MessageKind::Admit => {
                AdmitBody::decode(&message.body).ok().map(|body| body.seat)
            }
            _ => None,
        }
    }

    /// The entry of the last applied command; `None` before the genesis.
    pub fn entry(&self) -> Option<EntryId> {
        let entry = self.state.as_ref()?.entry;
        Some(EntryId { term: entry.term, leader: entry.leader, index: entry.index })
    }

    /// Applies one committed command. It never fails and never panics, whatever the bytes: a bad command is answered with a refusal.
    pub fn apply(&mut self, command: &[u8]) -> Applied {
        self.at_checkpoint = false;
        self.frozen = None;
        match Command::decode(command) {
            Ok(_) if self.is_too_old => refused(RefusalCode::BuildTooOld),
            Ok(command) if command.format() <= self.state.as_ref().map_or(Format::FIRST, |state| state.format) => self.run(command),
            // Undecodable bytes have no kind and make no leaf. Proposers decode a command before they propose it.
            Ok(_) | Err(_) => refused(RefusalCode::Malformed),
        }
    }

    /// The canonical serialization of the state.
    pub fn snapshot(&self) -> Arc<Vec<u8>> {
        Arc::new(self.state.as_ref().map(State::to_bytes).unwrap_or_default())
    }

    /// The present [`Self::snapshot`], for later. The returned function encodes it, so that another thread can do that.
    pub fn deferred_snapshot(&self) -> DeferredSnapshot {
        let frozen = self.frozen.clone().or_else(|| self.state.as_ref().map(|state| Arc::new(state.freeze())));
        Arc::new(move || Arc::new(frozen.as_ref().map(|frozen| frozen.to_bytes()).unwrap_or_default()))
    }

    /// A machine with the state of a snapshot and the unreplicated parts of `self`, such as the trust roots.
    ///
    /// A snapshot is untrusted, so its signatures, admissions and commitments are all checked.
    ///
    /// # Errors
    /// A description of the defect. The snapshot is then refused, and `self` stays in use.
    pub fn restored(&self, bytes: &[u8]) -> Result<Self, String> {
        self.with_state((!bytes.is_empty()).then(|| snapshot::checked(&self.definition, bytes, self.newest)).transpose()?)
    }

    /// Like [`Self::restored`], for a snapshot that this process has checked already. Its signatures are not verified again.
    pub fn reloaded(&self, bytes: &[u8]) -> Result<Self, String> {
        self.with_state((!bytes.is_empty()).then(|| snapshot::decoded(&self.definition, bytes, self.newest)).transpose()?)
    }

    /// Whether the state is at a checkpoint position. Snapshots are taken nowhere else.
    pub fn at_checkpoint(&self) -> bool {
        self.at_checkpoint
    }

    /// The number of leaves so far. The next leaf has this `pos`.
    pub fn size(&self) -> u64 {
        self.state.as_ref().map_or(0, |state| state.size)
    }

    /// The sets of voters that a Raft configuration may have, oldest first.
    pub fn voter_sets(&self) -> Vec<BTreeSet<Seat>> {
        let founders = || vec![self.definition.seats().iter().map(|grant| grant.seat).collect()];
        self.state.as_ref().map_or_else(founders, seating::voter_sets)
    }
}
