//! The operators' replacement of the roots: a new generation, the move of the apps, and the destruction of the old one.
//!
//! Source: docs/generations.md.

use dstack_ledger::commands::generations;
use dstack_ledger::planner::ATTEMPTS_UNATTENDED_MAX;
use dstack_protocol::ceremony::CeremonyKind;
use dstack_protocol::generation::{Move, Pace};
use dstack_protocol::governance::{Action, ActionKind, Object};
use dstack_protocol::state::State;
use dstack_protocol::upgrade::Format;
use dstack_protocol::{Generation, Seat, Wire as _};
use dstack_rules::{Answer, Event};

use crate::clients::{self, APPS};
use crate::executor::{sleep, until};
use crate::random::{between, chance, pick};
use crate::world::World;
use crate::{system, timeline, workload};

/// Time for a replacement without faults. A key generation that lost a participant ends only when its round times out.
const ROTATION_MS_MAX: u64 = 200_000;

/// The operators' next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The nodes have work to do, or a timelock runs.
    Wait,
    Generate,
    /// The nodes have given up on the key generation. They try again after a resharing.
    Refresh,
    Move,
    MoveTheRest,
    Destroy,
}

impl Step {
    fn of(state: &State) -> Self {
        let (oldest, newest, governance) = (state.oldest_generation(), state.newest_generation(), &state.governance);
        let is_due = |action: &Action| {
            matches!(action.object, Object::Generation(_) | Object::Apps)
                && action.base_version == governance.versions.get(&action.object).copied().unwrap_or(0)
        };
        let is_pending = governance.pending.values().any(|row| is_due(&row.action));
        if is_pending || state.format < Format::GENERATIONS || state.is_destroyed(oldest) {
            return Self::Wait;
        }
        if generations::requested(state).is_some() {
            let failed = state.attempts - state.ceremonies.keys().copied().max().unwrap_or(0);
            return if failed >= ATTEMPTS_UNATTENDED_MAX && state.attempt.is_none() { Self::Refresh } else { Self::Wait };
        }
        match state.rotation.moved.as_ref().filter(|moved| moved.generation == newest) {
            _ if oldest == newest => Self::Generate,
            _ if !generations::is_announced(state) => Self::Wait,
            None => Self::Move,
            Some(moved) if moved.pace == Pace::AtOnce && moved.pinned.is_empty() => Self::Destroy,
            Some(_) => Self::MoveTheRest,
        }
    }
}

/// The next step and the newest generation, by the leader's state.
fn look(world: World) -> Option<(Step, Generation)> {
    world.read(|state| (Step::of(state), state.newest_generation()))
}

/// Replaces the roots for ever.
pub(crate) async fn repeat(world: World) {
    workload::ready().await;
    loop {
        sleep(between(0, 1500)).await;
        advance(world).await;
    }
}

/// Takes the next step, and gives it a moment to show in the state.
pub(crate) async fn advance(world: World) {
    let (Some(seat), Some(seen @ (step, newest))) = (world.leader(), look(world)) else { return sleep(200).await };
    let act = |what, kind, object, body| clients::act(world, seat, what, kind, object, body);
    let pk_prf = world.read(|state| state.pk_prf(newest)).flatten();
    let move_apps =
        |pace, pinned| act("move", ActionKind::MoveApps, Object::Apps, Move { generation: newest, pk_prf, pace, pinned }.encode());
    let answer = match step {
        Step::Wait => return sleep(100).await,
        Step::Generate => act("new generation", ActionKind::NewGeneration, Object::Generation(Generation(newest.0 + 1)), vec![]).await,
        Step::Refresh => clients::refresh(world, seat).await,
        Step::Move => move_apps(pick(&[Pace::NextBoot, Pace::AtOnce]), APPS.into_iter().filter(|_| chance(25)).collect()).await,
        Step::MoveTheRest => move_apps(Pace::AtOnce, [].into()).await,
        Step::Destroy => act("destruction", ActionKind::DestroyGeneration, Object::Generation(Generation(newest.0 - 1)), vec![]).await,
    };
    let patience_ms = if matches!(answer, Answer::Written { .. }) { 5000 } else { 200 };
    until(patience_ms, || look(world).filter(|now| *now != seen)).await;
}

/// Takes steps until `step` is due for a generation after the first, and returns whether that happened.
pub(crate) async fn advance_to(world: World, step: Step) -> bool {
    let deadline_ms = system::elapsed_ms() + ROTATION_MS_MAX;
    while system::elapsed_ms() < deadline_ms {
        if look(world).is_some_and(|(due, newest)| due == step && newest > Generation(0)) {
            return true;
        }
        advance(world).await;
    }
    false
}

/// Ends the replacement that the faults have interrupted, or makes the first. All nodes must be up.
pub(crate) async fn finish(world: World) {
    if !advance_to(world, Step::Generate).await {
        let detail = format!("has not replaced the roots; the next step is {:?}", look(world));
        timeline::record(Event::Unrepaired { node: world.leader().unwrap_or(Seat(0)), detail });
    }
}

/// Waits until no key generation is open, because it holds up every resharing.
pub(crate) async fn await_key_generation(world: World) {
    let is_generating = |state: &State| state.attempt.as_ref().is_some_and(|attempt| attempt.open.what == CeremonyKind::Dkg);
    if world.plan.rotates {
        until(ROTATION_MS_MAX, || world.read(is_generating).filter(|is_open| !is_open)).await;
    }
}
