//! Stories of nodes that get another build or new roots. The builds differ in nothing but the newest format that they know.

use dstack_ledger::commands::upgrade;
use dstack_protocol::ceremony::MessageKind;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::upgrade::Format;
use dstack_protocol::{Generation, RootTag, Seat};
use dstack_rules::Answer;
use tokio::task::spawn_local;

use super::opening::{A, B, C, led_by_a, until_state};
use super::resharing::withhold;
use crate::clients::{act, refresh, write};
use crate::executor::{sleep, until};
use crate::injection::{Effect, inject};
use crate::random::{between, pick};
use crate::rotation::{Step, advance, advance_to};
use crate::shares::repaired;
use crate::workload;
use crate::world::World;

async fn restart_with(world: World, seat: Seat, newest: Format) {
    world.builds.borrow().insert(seat, newest);
    until(5000, || inject("kill", &[seat], Effect::Down).0.has_hit().then_some(())).await.unwrap();
}

async fn install(world: World, seat: Seat, newest: Format) {
    restart_with(world, seat, newest).await;
    assert!(repaired(world, 15_000).await, "node {seat} is no holder after its update");
}

/// Another build has another measurement, so each node begins without a disk.
pub(super) async fn ten_upgrades_under_load(world: World) {
    led_by_a(world).await;
    let clients = spawn_local(workload::run(world));
    for format in (Format::NEWEST.0..).skip(1).take(10).map(Format) {
        for seat in [A, B, C] {
            until_state(world, |state| state.format.0 == format.0 - 1).await;
            install(world, seat, format).await;
        }
        until_state(world, |state| state.format == format).await;
    }
    clients.abort();
}

/// Until the last node has the new build, the others can go back. Afterwards an old build stops, even on a disk that it can unseal.
pub(super) async fn downgrade_is_refused_after_the_switch(world: World) {
    led_by_a(world).await;
    let (old, new) = (Format::NEWEST, Format(Format::NEWEST.0 + 1));
    for (seat, build) in [(B, new), (C, new), (B, old), (A, new)] {
        install(world, seat, build).await;
        until_state(world, |state| upgrade::builds(state).get(&seat) == Some(&build)).await;
    }
    sleep(3000).await;
    assert_eq!(world.read(|state| state.format), Some(old));
    install(world, B, new).await;
    until_state(world, |state| state.format == new).await;
    sleep(1000).await;

    restart_with(world, C, old).await;
    sleep(8000).await;
    assert!(world.refused_builds.borrow().contains(&C));
    assert!(matches!(write(world, C).await, Answer::Failed { .. }) && matches!(write(world, A).await, Answer::Written { .. }));
    world.builds.borrow().insert(C, new);
}

/// A node dies at some moment of the key generation, and another one afterwards. In the end all hold shares of both generations.
pub(super) async fn new_generation_survives_restarts(world: World) {
    let (new, object) = (Generation(1), Object::Generation(Generation(1)));
    led_by_a(world).await;
    until_state(world, |state| state.format >= Format::GENERATIONS && state.roots.len() == world.plan.roots.len()).await;
    let (clients, answer) =
        (spawn_local(workload::run(world)), act(world, A, "new generation", ActionKind::NewGeneration, object, vec![]).await);
    assert!(matches!(answer, Answer::Written { .. }), "{answer:?}");
    sleep(between(0, 400)).await;
    install(world, pick(&[A, B, C]), Format::NEWEST).await;
    until_state(world, |state| state.newest_generation() == new).await;
    let public_key = || world.read(|state| state.roots[&(new, RootTag::Prf)].public_key.clone());
    let before = public_key();
    install(world, pick(&[A, B, C]), Format::NEWEST).await;
    let epoch_of = |seat, generation| Some(world.node(seat)?.actors.holder.shares().of(generation).in_use()?.epoch);
    let has_both = |seat| epoch_of(seat, new).is_some() && epoch_of(seat, new) == epoch_of(seat, Generation(0));
    until(15_000, || [A, B, C].into_iter().all(has_both).then_some(())).await.unwrap();
    assert_eq!(public_key(), before);
    clients.abort();
}

/// A refresh is aborted after the holders have sealed their shares of both generations. The resharing that then left the old generation
/// out had the same epoch, so its erasure spared those shares.
pub(super) async fn generation_is_destroyed_after_an_aborted_refresh(world: World) {
    led_by_a(world).await;
    assert!(advance_to(world, Step::Destroy).await);
    let not_ready = withhold(C, MessageKind::Ready);
    assert!(matches!(refresh(world, A).await, Answer::Written { .. }));
    until(5000, || (world.disk(A, |disk| disk.shares_of(RootTag::Prf)).len() == 4).then_some(())).await.unwrap();
    advance(world).await;
    until_state(world, |state| state.is_destroyed(Generation(0)) && state.attempt.is_none()).await;
    drop(not_ready);
    until_state(world, |state| state.oldest_generation() == Generation(1) && state.epoch.0 == 2).await;
}
