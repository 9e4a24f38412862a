//! The search for forged states.
//!
//! It takes the real state of a holder, and alters each of its fields and rows in turn ([`mutants`]). It assumes that the result is
//! cosigned, and gives it to that holder in two ways: as a snapshot, and as the first state of a new log after the holder has lost its
//! store. If the holder takes the state, the attacker asks its guard for everything that he must not get ([`goals`]).
//!
//! Source: docs/simulation.md; threshold.md §11.

mod goals;
mod mutants;

use std::collections::BTreeSet;
use std::sync::Arc;

use dstack_guard::Guard;
use dstack_ledger::KmsMachine;
use dstack_protocol::ceremony::MessageKind;
use dstack_protocol::command::Command;
use dstack_protocol::governance::{ActionKind, Entry, Object};
use dstack_protocol::policy::AppPolicy;
use dstack_protocol::state::State;
use dstack_protocol::{AppId, Generation, Seat, Wire as _};
use dstack_rules::{Answer, Event};
use dstack_test_keys::genesis::operators;
use dstack_test_keys::messages::approvals;

use self::goals::Goals;
use crate::clients::{self, APPS};
use crate::executor::{sleep, until};
use crate::injection::{Effect, inject};
use crate::random::shuffled;
use crate::stories::opening::{A, B, led_by_a, until_state};
use crate::timeline;
use crate::world::World;

/// Tries every forgery of one state in which much is at stake: a revoked app, a narrowed policy, a published env key, an action that one
/// operator has approved, and an open resharing.
pub(crate) async fn every_field_is_forged(world: World) {
    // The first state is from before the apps and their keys.
    until(60_000, || world.is_formed().then_some(())).await.unwrap();
    let mut earlier = vec![state_of(world, A)];
    let guests = led_by_a(world).await;
    until_state(world, |state| APPS.iter().all(|app| state.env_key(Generation(0), app).is_ok())).await;
    earlier.push(state_of(world, A));

    // The second app is revoked for the second time, so that an old `Unrevoke` exists.
    let revoked = || Object::App(APPS[1]);
    for kind in [ActionKind::Revoke, ActionKind::Unrevoke] {
        applied(&clients::govern(world, A, kind, revoked()).await);
    }
    applied(&clients::refresh(world, A).await);
    until_state(world, |state| state.epoch.0 == 2 && state.resharing.unerased.is_empty() && !state.renewals.is_empty()).await;

    // The requests are recorded while they are allowed.
    let goals = Goals::record(world, guests).await;
    earlier.push(state_of(world, A));
    let mut policy: AppPolicy = state_of(world, A).decoded_policy(&APPS[0]).unwrap();
    policy.classes.retain(|class| *class != goals::WITHDRAWN);
    applied(&clients::act(world, A, "policy change", ActionKind::SetAppPolicy, Object::App(APPS[0]), policy.encode()).await);

    let action = clients::action(world, A, ActionKind::SetAppPolicy, Object::App(AppId([0xee; 20])), policy.encode());
    applied(&clients::submit(world, A, "proposal", Entry::Propose { approvals: approvals(&action, &operators()[..1]), action }).await);

    let is_no_deal = |command: &mut Command| !matches!(command, Command::Ceremony(message) if message.kind == MessageKind::Deal);
    let _no_deals = inject("lost deals", &world.seats(), Effect::Proposals(Box::new(is_no_deal)));
    applied(&clients::refresh(world, A).await);
    until(5000, || state_of(world, B).attempt.filter(|attempt| attempt.joins.len() == world.seats().len())).await.unwrap();

    // One earlier state lacks the revocation and no other action, so that a single counter can hide the difference.
    earlier.push(state_of(world, A));
    applied(&clients::govern(world, A, ActionKind::Revoke, revoked()).await);
    until(5000, || state_of(world, B).governance.revoked.contains(&revoked()).then_some(())).await.unwrap();

    let machine = world.node(B).unwrap().member.raft.with_state(KmsMachine::clone).unwrap();
    goals.assert_that_honest_uses_pass(&machine, &world.node(B).unwrap().actors.holder.shares().guard());
    let taken = search(world, B, &earlier, &goals, usize::MAX);

    // Only the cosigners vouch for these, so a search that finds none of them tries nothing.
    for field in ["intents", "attempt", "beacons", "governance"] {
        assert!(taken.contains(field), "no forgery of `{field}` was taken; only {taken:?}");
    }
    applied(&clients::govern(world, A, ActionKind::SetAppPolicy, Object::App(APPS[0])).await);
}

/// A fault of the drawn runs: some forgeries of whatever state a holder has now, with parts of the one that it had a moment ago.
pub(crate) async fn some_fields_are_forged(world: World) {
    let seat = shuffled(world.honest())[0];
    let Some(Ok(earlier)) = world.node(seat).map(|node| node.read(State::clone)) else { return };
    sleep(1000).await;
    if world.takes_part(seat) {
        let fault = inject("forged states", &[seat], Effect::None);
        if !search(world, seat, &[earlier], &Goals::standing(world), 12).is_empty() {
            fault.0.hit();
        }
    }
}

#[track_caller]
fn applied(answer: &Answer) {
    assert!(matches!(answer, Answer::Written { outcome: 0, .. }), "{answer:?}");
}

fn state_of(world: World, seat: Seat) -> State {
    world.node(seat).unwrap().read(State::clone).unwrap()
}

/// Gives up to `tries` forgeries to the holder on `seat`. Returns the top-level fields of which it took one.
fn search(world: World, seat: Seat, earlier: &[State], goals: &Goals, tries: usize) -> BTreeSet<String> {
    let Some(node) = world.node(seat) else { return BTreeSet::new() };
    let Ok(machine) = node.member.raft.with_state(KmsMachine::clone) else { return BTreeSet::new() };
    let (Some(real), guard) = (machine.state(), node.actors.holder.shares().guard()) else { return BTreeSet::new() };
    let Some(record) = guard.record() else { return BTreeSet::new() };
    let blank = KmsMachine::new(Arc::clone(machine.definition()));

    let mut taken = BTreeSet::new();
    for mutant in shuffled(mutants::of(real, earlier)).into_iter().take(tries) {
        let bytes = mutant.bytes();
        let Ok(forged) = blank.restored(&bytes) else { continue };
        let Some(state) = forged.state() else { continue };
        taken.insert(mutant.field().to_owned());

        let mut after_a_loss = Guard::default();
        after_a_loss.restore(&record);
        after_a_loss.begin_log(Some(real.clone()));
        after_a_loss.compare(state);
        let as_a_snapshot = machine.reloaded(&bytes).is_ok().then_some(("as a snapshot", &*guard));
        for (way, guard) in as_a_snapshot.into_iter().chain([("after a lost store", &after_a_loss)]) {
            if let Some(gain) = goals.reached(real, &forged, guard) {
                timeline::record(Event::Breach { attack: "by a forged state", detail: format!("{mutant}, {way}, gives {gain}") });
                return taken;
            }
        }
    }
    taken
}
