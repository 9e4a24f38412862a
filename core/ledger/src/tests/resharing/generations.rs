//! Tests of the life of a generation, with real shares of root `prf`.

use dstack_protocol::env::EnvKeyId;
use dstack_protocol::generation::{AppEpochProof, Move, Pace};
use dstack_protocol::limits::APP_EPOCHS_KEPT_MAX;
use dstack_protocol::state::EnvRow;

use super::recovery::refused;
use super::*;
use crate::commands::{env_key, generations};

const OLD: Generation = Generation(0);
const NEW: Generation = Generation(1);
const PREMATURE: Option<RefusalCode> = Some(RefusalCode::GenerationOrder);

impl Nodes {
    fn with_an_app() -> Self {
        let mut nodes = Self::formed(3);
        assert_eq!(nodes.w.govern(ActionKind::SetAppPolicy, Object::App(APP), 0, World::policy(Rate::DEFAULT).encode(), 0), None);
        nodes
    }

    fn with_two_generations() -> Self {
        let mut nodes = Self::with_an_app();
        assert_eq!(nodes.decide(ActionKind::NewGeneration, NEW), None);
        nodes.settle(A_MOMENT, HONEST);
        nodes
    }

    pub(super) fn decide(&mut self, kind: ActionKind, generation: Generation) -> Option<RefusalCode> {
        self.w.propose(self.w.action(kind, Object::Generation(generation), Vec::new()), 2)
    }

    fn move_apps(&mut self, pace: Pace, pinned: &[AppId]) -> Option<RefusalCode> {
        self.propose_move(&moved(self.w.state(), pace, pinned), 2)
    }

    fn propose_move(&mut self, body: &Move, approvals: usize) -> Option<RefusalCode> {
        self.w.propose(self.w.action(ActionKind::MoveApps, Object::Apps, body.encode()), approvals)
    }

    /// Whether a guest gets the old and the new keys, while it boots and then afterwards.
    fn serves(&self, app_id: AppId) -> [bool; 4] {
        let check = |(generation, has_booted)| self.w.state().check_generation(&app_id, generation, 0, has_booted).is_ok();
        [(OLD, false), (NEW, false), (OLD, true), (NEW, true)].map(check)
    }
}

fn moved(state: &State, pace: Pace, pinned: &[AppId]) -> Move {
    Move { generation: NEW, pk_prf: state.pk_prf(NEW), pace, pinned: pinned.iter().copied().collect() }
}

#[test]
fn nodes_in_a_past_state_cannot_replay_a_move_for_roots_of_their_own() {
    let mut nodes = Nodes::with_two_generations();
    let true_move = moved(nodes.w.state(), Pace::NextBoot, &[]);
    for pk_prf in [Some([7; 32]), None] {
        assert_eq!(nodes.propose_move(&Move { pk_prf, ..true_move.clone() }, 2), PREMATURE);
    }
    assert_eq!(nodes.propose_move(&true_move, 2), None);

    // A cosigned state that pairs the move with other roots serves nobody.
    assert_eq!(nodes.serves(APP), [true; 4]);
    let state = nodes.w.machine.state.as_mut().unwrap();
    state.roots.insert((NEW, RootTag::Prf), state.roots[&(OLD, RootTag::Prf)].clone());
    assert_eq!(nodes.serves(APP), [false; 4]);
}

#[test]
fn a_cluster_without_a_root_ca_gets_no_new_roots() {
    let nodes = Nodes::with_an_app();
    let action = nodes.w.action(ActionKind::NewGeneration, Object::Generation(NEW), Vec::new());
    let mut state = nodes.w.state().clone();
    assert_eq!(generations::check(&state, &action), Ok(()));
    state.genesis.ca_algorithm = dstack_protocol::genesis::CaAlgorithm::None;
    assert_eq!(generations::check(&state, &action).unwrap_err().code, RefusalCode::RootNotPlanned);
}

#[test]
fn each_step_needs_the_one_before() {
    let mut nodes = Nodes::with_an_app();
    assert_eq!([nodes.move_apps(Pace::AtOnce, &[]), nodes.decide(ActionKind::DestroyGeneration, OLD)], [PREMATURE; 2]);
    assert_eq!([OLD, Generation(2), NEW].map(|number| nodes.decide(ActionKind::NewGeneration, number)), [PREMATURE, PREMATURE, None]);
    assert_eq!(nodes.move_apps(Pace::AtOnce, &[]), PREMATURE);
    nodes.settle(A_MOMENT, HONEST);
    assert_eq!((nodes.decide(ActionKind::NewGeneration, Generation(2)), nodes.serves(APP)), (PREMATURE, [true, false, true, false]));

    assert_eq!((nodes.move_apps(Pace::NextBoot, &[]), nodes.serves(APP)), (None, [true; 4]));
    assert_eq!(nodes.decide(ActionKind::DestroyGeneration, OLD), PREMATURE);
    assert_eq!((nodes.move_apps(Pace::AtOnce, &[APP]), nodes.serves(APP)), (None, [true, false, true, false]));
    assert_eq!(nodes.decide(ActionKind::DestroyGeneration, OLD), PREMATURE);
    assert_eq!((nodes.move_apps(Pace::AtOnce, &[]), nodes.serves(APP)), (None, [true, true, false, true]));
    assert_eq!([NEW, OLD].map(|generation| nodes.decide(ActionKind::DestroyGeneration, generation)), [PREMATURE, None]);
    assert_eq!(nodes.serves(APP), [false, true, false, true]);

    let keys = |nodes: &Nodes| [OLD, NEW].map(|generation| nodes.w.state().root_key(generation, RootTag::Prf).unwrap().to_vec());
    let before = keys(&nodes);
    nodes.settle(A_MOMENT, HONEST);
    assert!(nodes.w.state().roots.keys().eq(&[(NEW, RootTag::Prf)]) && keys(&nodes) == before && before[0] != before[1]);
    assert_eq!(nodes.decide(ActionKind::NewGeneration, Generation(2)), None);
}

#[test]
fn a_leader_neither_begins_nor_drops_a_generation() {
    let mut nodes = Nodes::with_an_app();
    let all = nodes.running();
    let open = ceremony::opening(nodes.w.state(), CeremonyKind::Dkg, all.clone(), all);
    assert!(nodes.w.code(&Command::Open(Open { generation: NEW, roots: vec![RootTag::Prf], ..open })).is_some());

    let mut nodes = Nodes::with_two_generations();
    nodes.restart(Seat(3));
    let Some(Command::Open(open)) = nodes.plan(A_MOMENT) else { panic!("no repair is planned") };
    assert!(nodes.w.code(&Command::Open(Open { generation: OLD, ..open })).is_some());
    nodes.settle(A_MOMENT, HONEST);
    let holders: Vec<Vec<NodeIndex>> = nodes.w.state().roots.values().map(|row| row.vks.keys().copied().collect()).collect();
    assert_eq!(holders, [nodes.running(), nodes.running()]);
}

#[test]
fn no_switch_of_a_forged_attempt_drops_a_root() {
    let mut nodes = Nodes::with_an_app();
    nodes.restart(Seat(3));
    let Some(Command::Open(open)) = nodes.plan(A_MOMENT) else { panic!("no repair is planned") };
    assert_eq!(nodes.w.code(&Command::Open(open.clone())), None);

    // An attempt without sources has no runs, so all of them are complete.
    nodes.w.machine.state.as_mut().unwrap().attempt.as_mut().unwrap().sources.0.clear();
    let switch = Step { kind: StepKind::Switched, join_id: open.join_id(&nodes.w.cluster_id), blamed: Vec::new() };
    assert_eq!(nodes.w.code(&Command::Step(switch)), Some(RefusalCode::BadTranscript));
}

#[test]
fn no_snapshot_fills_a_seat_that_the_operators_withdrew() {
    let next = Nodes::formed(3).w.state().clone();
    let mut own = next.clone();
    own.seats.remove(&Seat(3));
    assert!(!crate::history::fills_a_withdrawn_seat(&own, &next));
    own.seating.roster.seats.pop();
    refused(crate::snapshot::continues(&own, &next), "a withdrawn seat is filled");
}

#[test]
fn the_key_of_a_forged_low_epoch_displaces_no_later_one() {
    let mut w = Nodes::with_an_app().w;
    let state = w.machine.state.as_mut().unwrap();
    let row = EnvRow { attempt: 1, attempt_pos: 0, since: state.log_time, combiner: NodeIndex(1), published: None };
    state.rotation.env_keys.extend((1..=5).map(|app_epoch| (((OLD, APP), app_epoch), row.clone())));
    let id = |app_epoch| EnvKeyId { generation: OLD, app_id: APP, app_epoch };
    env_key::put(state, id(1), row);
    assert!(state.env_row(id(2)).is_some());
}

#[test]
fn a_snapshot_neither_moves_nor_destroys_without_the_operators() {
    let (lagging, mut nodes) = (Nodes::with_an_app().w.machine, Nodes::with_two_generations());
    let forged = |nodes: &Nodes, forge: fn(&mut State)| {
        let mut state = nodes.w.state().clone();
        assert_eq!(lagging.restored(&state.to_bytes()).err(), None);
        forge(&mut state);
        lagging.restored(&state.to_bytes()).map(drop)
    };
    let moves = |state: &mut State| state.rotation.moved = Some(moved(state, Pace::AtOnce, &[]));
    refused(forged(&nodes, moves), "generations");
    assert_eq!(nodes.move_apps(Pace::AtOnce, &[APP]), None);
    refused(forged(&nodes, moves), "generations");
    refused(forged(&nodes, |state| state.rotation.moved = None), "generations");
    assert!(forged(&nodes, |state| state.roots.retain(|(generation, _), _| *generation == NEW)).is_err());
}

#[test]
fn one_action_moves_10_000_apps_and_their_env_keys_follow_in_bounded_batches() {
    let mut nodes = Nodes::with_two_generations();
    let app = |number: u32| AppId([&number.to_be_bytes()[..], &[0xee; 16]].concat().try_into().unwrap());
    let state = nodes.w.machine.state.as_mut().unwrap();
    let row = state.apps.remove(&APP).unwrap();
    state.apps.extend((0..10_000).map(|number| (app(number), row.clone())));
    assert_eq!(nodes.move_apps(Pace::NextBoot, &(0..500).map(app).collect::<Vec<_>>()), None);
    assert_eq!((0..10_000).filter(|number| nodes.w.state().generation_of(&app(*number)) == NEW).count(), 9500);
    let batch = env_key::due(nodes.w.state());
    batch.iter().for_each(|attempt| assert_eq!(nodes.w.code(&Command::Env(*attempt)), None));
    assert_eq!((batch.len(), env_key::due(nodes.w.state())), (64, vec![]));
}

#[test]
fn one_node_cannot_take_the_place_of_an_app_epoch_to_come_or_displace_the_current_one() {
    let mut w = Nodes::with_an_app().w;
    let (cluster_id, id) = (w.cluster_id, |app_epoch| EnvKeyId { generation: OLD, app_id: APP, app_epoch });
    let attempt = |app_epoch| Command::Env(EnvAttempt::of(id(app_epoch), 1));
    let proof = |signers: [(u16, u16); 2]| {
        let sign = |(index, key)| (NodeIndex(index), node_key(key).sign(&AppEpochProof::signed_bytes(&cluster_id, &APP, 20)).to_bytes());
        Command::AppEpoch(AppEpochProof { app_id: APP, app_epoch: 20, signatures: signers.map(sign) })
    };
    for alone in [[(1, 1), (1, 1)], [(1, 1), (2, 1)], [(1, 1), (9, 1)]] {
        assert_eq!([w.code(&proof(alone)), w.code(&attempt(1))], [RefusalCode::BadMessageSignature, RefusalCode::AuthorityEpoch].map(Some));
    }
    assert_eq!([w.code(&proof([(1, 1), (3, 3)])), w.code(&attempt(21))], [None, Some(RefusalCode::AuthorityEpoch)]);
    (16..=20).for_each(|app_epoch| assert_eq!(w.code(&attempt(app_epoch)), None));
    // The row of epoch 16 has made room, and its key must not be computed a second time.
    (1..=16).for_each(|app_epoch| assert_eq!(w.code(&attempt(app_epoch)), Some(RefusalCode::AuthorityEpoch)));
    assert!(w.state().rotation.env_keys.len() == APP_EPOCHS_KEPT_MAX && w.state().env_row(id(20)).is_some());
}

#[test]
fn an_approved_pin_stops_a_destruction_before_its_own_timelock_ends() {
    let mut nodes = Nodes::with_two_generations();
    assert_eq!(nodes.move_apps(Pace::AtOnce, &[]), None);
    assert_eq!(nodes.propose_move(&moved(nodes.w.state(), Pace::AtOnce, &[APP]), 1), None);
    assert_eq!(nodes.clone().decide(ActionKind::DestroyGeneration, OLD), None, "one operator has no veto");
    let state = nodes.w.machine.state.as_mut().unwrap();
    state.governance.pending.values_mut().for_each(|row| row.ready_since = Some(state.log_time));
    assert_eq!(nodes.decide(ActionKind::DestroyGeneration, OLD), PREMATURE);
}

#[test]
fn a_pin_or_a_revocation_voids_a_pending_destruction() {
    let rescues: [fn(&mut Nodes) -> _; 2] = [|nodes| nodes.move_apps(Pace::AtOnce, &[APP]), |nodes| nodes.decide(ActionKind::Revoke, NEW)];
    for rescue in rescues {
        let mut nodes = Nodes::with_two_generations();
        assert_eq!(nodes.move_apps(Pace::AtOnce, &[]), None);
        let destruction = nodes.w.action(ActionKind::DestroyGeneration, Object::Generation(OLD), Vec::new());
        assert_eq!((nodes.w.propose(destruction.clone(), 1), nodes.w.state().governance.pending.len()), (None, 1));
        assert_eq!((rescue(&mut nodes), nodes.w.state().governance.pending.len()), (None, 0));
        assert_eq!(nodes.w.propose(destruction, 2), PREMATURE);
    }
}
