//! Tests of the state machine, driven as three nodes would drive it.

mod adopt;
mod adopt_property;
mod attacks;
mod backup;
mod chain;
mod checkpoints;
mod clocks;
mod env;
mod hosts;
mod intent_batch;
mod legacy;
mod members;
mod removal;
mod resharing;
mod sign;
mod upgrade;

use std::collections::BTreeMap;
use std::sync::Arc;

use dstack_audit::{VouchedHead, verify_log, verify_receipt};
use dstack_protocol::adopt::{Adopt, AdoptBasis};
use dstack_protocol::ceremony::{AdmitBody, Message, MessageKind, Open, StepKind};
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::env::{EnvAttempt, EnvPubBody};
use dstack_protocol::genesis::AllowedNode;
use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::intent_batch::IntentBatch;
use dstack_protocol::log::{Record, RecordKind, body_hash};
use dstack_protocol::policy::{AppPolicy, Rate};
use dstack_protocol::release::{Intent, KeyClass, Mode};
use dstack_protocol::sign::{Basis, SignAsk, SignObject};
use dstack_protocol::state::State;
use dstack_protocol::{AppId, ClusterId, Epoch, Generation, NodeIndex, Platform, RefusalCode, Seat, UnixMillis, Wire};
use dstack_secret::Secret;
use dstack_test_keys::genesis::{self, APP, node_key, node_kind, operators};
use dstack_test_keys::messages;
use dstack_test_ledger::driver::Driver;
use dstack_test_ledger::signing_roots;
use ed25519_dalek::{Signer as _, SigningKey};

use crate::{Applied, ClusterDefinition, Effect, Formation, KmsMachine, Leaf, view};

const T0: u64 = 1_800_000_000_000;
const GENERATION: Generation = Generation(0);

#[derive(Clone)]
struct World {
    machine: KmsMachine,
    cluster_id: ClusterId,
    nodes: Vec<SigningKey>,
    /// The platform and measurement of each node.
    kinds: Vec<AllowedNode>,
    leaves: Vec<Leaf>,
    commands: Vec<Vec<u8>>,
    effects: Vec<Effect>,
}

fn definition() -> Arc<ClusterDefinition> {
    Arc::new(ClusterDefinition::new(&genesis::document(3).encode(), genesis::COLLATERAL).unwrap())
}

impl Driver for World {
    fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    fn apply(&mut self, command: &Command) -> CommandAnswer {
        let bytes = command.encode();
        let Applied { response, leaves, effects } = self.machine.apply(&bytes);
        self.commands.push(bytes);
        self.leaves.extend(leaves);
        self.effects = effects;
        CommandAnswer::decode(&response).unwrap()
    }

    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(self.state())
    }
}

impl World {
    fn new() -> Self {
        let definition = definition();
        Self {
            cluster_id: *definition.cluster_id(),
            machine: KmsMachine::new(definition),
            nodes: (1..=3).map(node_key).collect(),
            kinds: vec![node_kind(); 3],
            leaves: vec![],
            commands: vec![],
            effects: vec![],
        }
    }

    fn state(&self) -> &State {
        self.machine.state().unwrap()
    }

    /// An Admit of `key` over the latest beacon, and the digest by which a Vouch names it.
    fn admit(&self, key: &SigningKey, seat: u16, incarnation: u64) -> (Message, [u8; 32]) {
        let node = self.kinds[usize::from(seat) - 1].clone();
        messages::admit(&self.cluster_id, key, &AdmitBody { incarnation, node, ..messages::admit_body(key, seat, self.latest_beacon()) })
    }

    /// An adoption in the name of `author`, signed by the node at `signer`.
    fn adoption(&self, author: u16, signer: u16, app_id: AppId, basis: AdoptBasis) -> Adopt {
        let adopt = Adopt { app_id, basis, author: NodeIndex(author), beacon_pos: self.latest_beacon().0, sig: [0; 64] };
        Adopt { sig: node_key(signer).sign(&adopt.signed_bytes(&self.cluster_id)).to_bytes(), ..adopt }
    }

    /// A signing request of `node` (from 0).
    fn sign_ask(&self, node: usize, object: &SignObject, basis: Basis) -> Command {
        let (author, beacon_pos) = (NodeIndex(node as u16 + 1), self.latest_beacon().0);
        let ask = SignAsk { author, beacon_pos, object: object.clone(), basis, sig: [0; 64] };
        Command::Sign(SignAsk { sig: self.nodes[node].sign(&ask.signed_bytes(&self.cluster_id)).to_bytes(), ..ask })
    }

    /// Publishes an env key of the app at the first attempt, and returns it.
    fn publish_env(&mut self, app_id: AppId) -> [u8; 32] {
        assert_eq!(self.code(&Command::Env(EnvAttempt { app_id, generation: GENERATION, app_epoch: 0, attempt: 1, operator: None })), None);
        let combiner = self.state().env_keys[&(GENERATION, app_id)].combiner.0;
        let body = EnvPubBody { app_id, generation: GENERATION, app_epoch: 0, attempt: 1, envpub: [9; 32], sealed_envpub: [10; 32] };
        assert_eq!(self.code(&self.message(combiner, MessageKind::EnvPub, [0; 32], body.encode())), None);
        body.envpub
    }

    fn form(&mut self) {
        assert_eq!(self.code(&self.machine.definition().command()), None);
        let kinds = self.kinds.clone();
        self.admit_all(|body| AdmitBody { node: kinds[usize::from(body.seat.0) - 1].clone(), ..body });
    }

    fn govern(&mut self, kind: ActionKind, object: Object, base_version: u64, body: Vec<u8>, id: u8) -> Option<RefusalCode> {
        // Actions with equal content are one action, so `id` gives each its own expiry.
        let not_after = UnixMillis(T0 + 10_000_000 + u64::from(id));
        self.propose(Action { base_version, not_after, ..self.action(kind, object, body) }, 2)
    }

    fn policy(rate: Rate) -> AppPolicy {
        AppPolicy { classes: vec![KeyClass::K256], paths: vec![], rate, ..genesis::policy([4; 32], [5; 32]) }
    }

    fn intent(&self, nonce: u8) -> Intent {
        messages::intent(nonce, self.latest_beacon().0)
    }

    /// The batch as node `by` (from 0) signs it in the name of `coordinator`.
    fn batch(&self, by: usize, coordinator: u16, intents: Vec<Intent>) -> IntentBatch {
        // By default each statement has a single encoding.
        let statements = intents.iter().filter(|intent| intent.mode != Mode::Client).map(|intent| intent.evidence_hash).collect();
        self.signed_batch(by, IntentBatch { coordinator: NodeIndex(coordinator), sig: [0; 64], intents, statements })
    }

    /// The batch, signed by node `by` (from 0).
    fn signed_batch(&self, by: usize, mut batch: IntentBatch) -> IntentBatch {
        batch.sig = self.nodes[by].sign(&batch.signature().signed_bytes(&self.cluster_id)).to_bytes();
        batch
    }

    /// The command that records `intents`, signed by the node that the first one names, or by node 1 in client mode.
    fn recorded(&self, intents: Vec<Intent>) -> Command {
        let coordinator = intents[0].coordinator.0.max(1);
        self.recorded_by(coordinator, intents)
    }

    fn recorded_by(&self, node: u16, intents: Vec<Intent>) -> Command {
        let key = usize::from(node - 1).min(2);
        Command::Intents(self.batch(key, node, intents))
    }

    /// A formed cluster with a root and one app.
    fn formed(rate: Rate) -> Self {
        Self::new().with_root_and_app(rate)
    }

    fn with_root_and_app(mut self, rate: Rate) -> Self {
        self.form();
        assert_eq!(self.beacon(&[T0, T0 + 5]), None);
        self.dkg();
        assert_eq!(self.govern(ActionKind::SetAppPolicy, Object::App(APP), 0, Self::policy(rate).encode(), 1), None);
        self
    }

    /// Moves log time to `at`, with the operators' approval for the leap.
    fn leap(&mut self, at: u64) -> Option<RefusalCode> {
        assert_eq!(self.propose(self.action(ActionKind::Resume, Object::Settings, at.to_be_bytes().to_vec()), 2), None);
        self.beacon(&[at, at])
    }
}

fn legacy(w: &World, number: u32, coordinator: u16, evidence: u8) -> Intent {
    let mut intent = Intent { mode: Mode::Legacy, coordinator: NodeIndex(coordinator), evidence_hash: [evidence; 32], ..w.intent(0) };
    intent.req_hash[..4].copy_from_slice(&number.to_be_bytes());
    intent
}

fn outcome(w: &mut World, intent: Intent) -> (Option<RefusalCode>, u32) {
    let command = w.recorded(vec![intent]);
    let outcome = w.apply(&command).outcomes[0];
    (RefusalCode::from_number(outcome.code), outcome.retry_after_ms)
}

#[test]
fn forms_step_by_step_and_the_whole_log_verifies() {
    let mut w = World::new();
    assert_eq!(view::formation(w.machine.state()), Formation::AwaitingGenesis);
    assert_eq!(w.code(&Command::Checkpoint), Some(RefusalCode::NoGenesis));
    w.form();
    assert_eq!(view::formation(w.machine.state()), Formation::AwaitingBeacon);
    assert_eq!(w.beacon(&[T0]), Some(RefusalCode::TooFewReadings));
    assert_eq!(w.beacon(&[T0 + 7, T0 + 3]), None);
    assert!(w.effects.iter().any(|e| matches!(e, Effect::HeadDue(head) if head.state_root == [0; 32])));
    assert_eq!(w.state().log_time, UnixMillis(T0 + 3));
    w.dkg();
    assert_eq!(view::formation(w.machine.state()), Formation::Formed);
    let records = w.leaves.iter().map(|leaf| (leaf.record.clone(), Some(leaf.body.clone())));
    let report = verify_log(w.cluster_id, [], records).unwrap();
    assert_eq!(report.size, w.machine.size());
    assert_eq!(report.members_version, Some(0));
    assert_eq!(report.epoch, Epoch(1));
}

#[test]
fn intents_are_recorded_once_and_their_receipts_verify() {
    let mut w = World::formed(Rate { per_second: 1, burst: 3 });
    let (a, b) = (w.intent(1), w.intent(2));
    let size = w.machine.size();
    let command = w.recorded(vec![a.clone(), b.clone(), a.clone()]);
    let answer = w.apply(&command);
    assert_eq!(answer.outcomes.iter().map(|o| o.pos).collect::<Vec<_>>(), vec![size, size + 1, size]);
    assert_eq!(w.machine.size(), size + 2);
    let Some(Effect::IntentsRecorded(receipts)) = w.effects.pop() else { panic!("receipts") };
    let committed = verify_receipt(&receipts[1], &b).unwrap();
    committed.agrees_with(&[VouchedHead { holder: NodeIndex(1), pos: size + 1, size: size + 2, log_root: answer.log_root }]).unwrap();
    // A retry finds its intent and adds no leaf; a third intent spends the bucket, a fourth is refused with the wait.
    let again = w.recorded(vec![a]);
    assert_eq!(w.apply(&again).outcomes[0].pos, size);
    let (c, d) = (w.intent(3), w.intent(4));
    let command = w.recorded(vec![c, d]);
    let answer = w.apply(&command);
    assert_eq!(answer.outcomes[0].code, 0);
    assert_eq!(RefusalCode::from_number(answer.outcomes[1].code), Some(RefusalCode::RateLimited));
    assert_eq!(answer.outcomes[1].retry_after_ms, 1000);
}

#[test]
fn intents_break_on_revocation_stale_beacon_and_unknown_things() {
    let mut w = World::formed(Rate::DEFAULT);
    let refused = |w: &mut World, intent: Intent| {
        let command = w.recorded(vec![intent]);
        RefusalCode::from_number(w.apply(&command).outcomes[0].code)
    };
    let mut other_app = w.intent(1);
    other_app.app_id = AppId([9; 20]);
    assert_eq!(refused(&mut w, other_app), Some(RefusalCode::AppUnknown));
    let mut generation = w.intent(1);
    generation.generation = Generation(1);
    assert_eq!(refused(&mut w, generation), Some(RefusalCode::UnknownGeneration));
    let mut beacon = w.intent(1);
    beacon.beacon_pos += 1;
    assert_eq!(refused(&mut w, beacon), Some(RefusalCode::UnknownBeacon));
    let old = w.intent(1);
    assert_eq!(w.beacon(&[T0 + 120_010, T0 + 120_010]), None);
    assert_eq!(refused(&mut w, old), Some(RefusalCode::BeaconStale));
    let good = w.intent(2);
    assert_eq!(w.govern(ActionKind::Revoke, Object::App(APP), 1, vec![], 2), None);
    assert_eq!(refused(&mut w, good), Some(RefusalCode::AppRevoked));
}

#[test]
fn rows_beacons_and_policies_leave_with_log_time() {
    let mut w = World::formed(Rate::DEFAULT);
    let intent = w.intent(1);
    let command = w.recorded(vec![intent.clone()]);
    w.apply(&command);
    let old_policy = w.state().apps[&APP].policy_hash;
    let mut next = World::policy(Rate::DEFAULT);
    next.name = "web2".into();
    assert_eq!(w.govern(ActionKind::SetAppPolicy, Object::App(APP), 1, next.encode(), 3), None);
    assert_eq!(w.beacon(&[T0 + 100_000, T0 + 100_000]), None);
    assert!(w.state().policies.contains_key(&old_policy), "a row names it");
    assert_eq!(w.beacon(&[T0 + 250_000, T0 + 250_000]), None);
    let state = w.state();
    assert!(state.intents.is_empty());
    assert!(!state.policies.contains_key(&old_policy));
    assert_eq!(state.beacons.len(), 3);
    assert_eq!(w.beacon(&[T0 + 5_000_000, T0 + 5_000_000]), None);
    assert_eq!(w.state().beacons.len(), 1);
}

#[test]
fn log_time_never_runs_back_and_bad_readings_are_refused() {
    let mut w = World::new();
    w.form();
    assert_eq!(w.beacon(&[T0, T0]), None);
    let stale = w.beacon_command(&[T0 + 9, T0 + 9]);
    assert_eq!(w.beacon(&[T0 - 500, T0 + 500]), None);
    assert_eq!(w.state().log_time, UnixMillis(T0));
    assert_eq!(w.code(&stale), Some(RefusalCode::BadReading), "names an older beacon");
    let Command::Beacon(mut body) = w.beacon_command(&[T0 + 9, T0 + 9]) else { panic!() };
    body.readings[0].unix_ms.0 += 1;
    assert_eq!(w.code(&Command::Beacon(body)), Some(RefusalCode::BadReading));
    // One clock ten years ahead does not move time: the earliest of t readings counts.
    assert_eq!(w.beacon(&[T0 + 10, T0 + 315_360_000_000]), None);
    assert_eq!(w.state().log_time, UnixMillis(T0 + 10));
}

#[test]
fn admissions_need_their_own_signature_and_every_vouch() {
    let mut w = World::new();
    let genesis = w.machine.definition().command();
    w.apply(&genesis);
    assert_eq!(w.code(&genesis), Some(RefusalCode::GenesisRepeated));
    let (good, hash) = w.admit(&node_key(1), 1, 5);
    let mut forged = good.clone();
    forged.sig[0] ^= 1;
    assert_eq!(w.code(&Command::Ceremony(forged)), Some(RefusalCode::BadMessageSignature));
    assert_eq!(w.code(&Command::Ceremony(good)), None);
    let (again, _) = w.admit(&node_key(1), 1, 4);
    assert_eq!(w.code(&Command::Ceremony(again)), Some(RefusalCode::Duplicate), "the same key waits already");
    assert_eq!(w.vouch(2, hash), Some(RefusalCode::NotAdmitted), "seat 2 has brought no key");
    assert_eq!(view::formation(w.machine.state()), Formation::AwaitingAdmissions);
}

#[test]
fn a_silent_dealer_times_out_and_a_false_complaint_convicts() {
    let mut w = World::new();
    w.form();
    assert_eq!(w.beacon(&[T0, T0]), None);
    w.join_all(1);
    assert_eq!(w.end_attempt(1, StepKind::Aborted), Some(RefusalCode::OutOfOrder), "the round is not over");
    assert_eq!(w.beacon(&[T0 + 60_001, T0 + 60_001]), None);
    assert_eq!(w.end_attempt(1, StepKind::Aborted), None);
    assert_eq!(w.code(&Command::Open(messages::open(3, 1))), Some(RefusalCode::OutOfOrder), "attempts are numbered");
    w.join_all(2);
    w.deal_all();
    let lie = dstack_protocol::ceremony::ComplainBody { dealer: NodeIndex(1), shared: [3; 32], c: [0; 32], s: [0; 32] };
    let complain = w.message(3, MessageKind::Complain, w.ceremony().inst(), lie.encode());
    assert_eq!(w.code(&complain), None, "it counts, against its author");
    let attempt = w.state().attempt.clone().unwrap();
    assert!(attempt.ended);
    assert_eq!(attempt.convicted.into_iter().collect::<Vec<_>>(), vec![NodeIndex(3)]);
    assert_eq!(w.end_attempt(2, StepKind::Aborted), None);
}

#[test]
fn snapshots_restore_the_same_state_and_forgeries_are_refused() {
    let mut w = World::formed(Rate::DEFAULT);
    let intent = w.intent(1);
    let command = w.recorded(vec![intent]);
    w.apply(&command);
    assert_eq!(w.code(&Command::Checkpoint), None);
    assert!(w.machine.at_checkpoint());
    let Some(Effect::HeadDue(head)) = w.effects.last() else { panic!("a checkpoint's head is due") };
    let bytes = w.machine.snapshot();
    assert_eq!(head.state_root, State::from_bytes(&bytes).unwrap().root());
    let restored = KmsMachine::new(definition()).restored(&bytes).unwrap();
    assert_eq!(restored.snapshot(), bytes);
    let forge = |change: &dyn Fn(&mut State)| {
        let mut state = w.state().clone();
        change(&mut state);
        KmsMachine::new(definition()).restored(&state.to_bytes())
    };
    assert!(forge(&|s| s.genesis.timelock_s = 9).is_err());
    assert!(forge(&|s| s.size += 1).is_err());
    assert!(forge(&|s| s.apps.get_mut(&APP).unwrap().policy_hash = [0; 32]).is_err());
    assert!(forge(&|s| s.governance.proofs.update_where(|_, _| true, |p| p.approvals[0].sig[1] ^= 1)).is_err());
    assert!(forge(&|s| s.seats.get_mut(&Seat(1)).unwrap().node_key[0] ^= 1).is_err());
    assert!(forge(&|s| s.roots.values_mut().for_each(|r| r.public_key.0[0] ^= 1)).is_err());
    assert!(forge(&|s| s.ceremonies.values_mut().for_each(|a| a.messages[0].sig[0] ^= 1)).is_err());
    assert!(forge(&|s| s.ceremonies.clear()).is_err(), "roots without the messages they rest on");
    assert!(forge(&|s| s.roots.clear()).is_err(), "messages without the roots they made");
    for cut in [1, bytes.len() / 2, bytes.len() - 1] {
        assert!(KmsMachine::new(definition()).restored(&bytes[..cut]).is_err());
    }
}

#[test]
fn the_same_commands_give_the_same_state_and_garbage_changes_nothing() {
    let mut w = World::formed(Rate::DEFAULT);
    let before = w.machine.snapshot();
    for garbage in [&b""[..], b"DKMS-V1-CMD", &[0xff; 300]] {
        let applied = w.machine.apply(garbage);
        assert!(applied.leaves.is_empty());
        let answer = CommandAnswer::decode(&applied.response).unwrap();
        assert_eq!(RefusalCode::from_number(answer.outcomes[0].code), Some(RefusalCode::Malformed));
    }
    assert_eq!(w.machine.snapshot(), before);
    let mut other = KmsMachine::new(definition());
    for command in &w.commands {
        other.apply(command);
    }
    assert_eq!(other.snapshot(), before);
}
