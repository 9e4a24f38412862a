//! Stories of repair and refresh.

use dstack_protocol::ceremony::MessageKind;
use dstack_protocol::command::Command;
use dstack_protocol::{Epoch, RootTag, Seat};
use dstack_rules::Answer;
use tokio::task::{JoinSet, spawn_local};

use super::opening::{A, B, C, D, E, led_by_a, until_state};
use crate::clients::{beacon, propose, refresh, release, release_legacy};
use crate::disk::Disk;
use crate::executor::{sleep, until};
use crate::faults::put_back;
use crate::injection::{Effect, Injected, inject};
use crate::random::{chance, pick};
use crate::shares::{repaired, take_census};
use crate::world::World;
use crate::{system, workload};

pub(super) use holder_returns_among_strangers as holder_returns_to_a_snapshot_of_strangers;

/// Restarts a node, which must be a holder again within 10 s.
async fn restart(world: World, seat: Seat) {
    let killed = until(2000, || inject("kill", &[seat], Effect::Down).0.has_hit().then_some(())).await;
    assert!(killed.is_some() && repaired(world, 10_000).await, "node {seat} is no holder after its restart");
}

/// Requests a refresh and waits for its switch.
async fn switch(world: World) {
    let before = world.census.borrow().epoch;
    assert!(matches!(refresh(world, A).await, Answer::Written { outcome: 0, .. }));
    until_state(world, |state| state.epoch > before).await;
    take_census(world);
}

pub(super) fn withhold(seat: Seat, kind: MessageKind) -> Injected {
    let is_other = move |command: &mut Command| !matches!(command, Command::Ceremony(message) if message.kind == kind);
    inject("selective loss", &[seat], Effect::Proposals(Box::new(is_other)))
}

/// After two rounds, no process is left that has met one of the founders. Each newcomer begins with a snapshot.
pub(super) async fn keyless_nodes_restart_in_turn(world: World) {
    led_by_a(world).await;
    let clients = spawn_local(workload::run(world));
    for seat in [A, B, C, A, B, C] {
        propose(world, seat, Command::Checkpoint).await.unwrap();
        restart(world, seat).await;
    }
    clients.abort();
}

/// With three nodes, such an epoch is never finalized. The others must keep their old shares, and the repair must not wait for the erasure,
/// however often this happens.
pub(super) async fn holder_restarts_before_its_live(world: World) {
    led_by_a(world).await;
    let _no_live = withhold(C, MessageKind::Live);
    switch(world).await;
    for epoch in 2..=5 {
        until_state(world, |state| state.epoch == Epoch(epoch) && state.resharing.live.len() == 2).await;
        sleep(300).await;
        assert_eq!(world.node(A).unwrap().actors.holder.shares().epochs_kept(RootTag::Prf).len() as u64, epoch);
        assert!(inject("kill", &[C], Effect::Down).0.has_hit());
    }
}

/// The machines are off for most of the day, which would take too long to simulate.
pub(super) async fn shares_are_refreshed_after_a_day(world: World) {
    release_legacy(world, A, &led_by_a(world).await[0]).await;
    let off = inject("power cut", &world.seats(), Effect::Down);
    system::advance(86_400_000 - 25_000 - system::elapsed_ms());
    drop(off);
    sleep(20_000).await;
    until_state(world, |state| state.log_time.since(system::BEGAN) > 86_000_000 && state.attempts == 1).await;
    until_state(world, |state| state.epoch == Epoch(2)).await;
    sleep(35_000).await;
    assert_eq!(world.census.borrow().attempts, 2);
    workload::boot_guests(world).await;
}

/// Every request is served at its first attempt, although the nodes switch at different moments.
pub(super) async fn no_client_sees_a_switch(world: World) {
    let guest = &led_by_a(world).await[0];
    let mut releases = JoinSet::new();
    for _ in 0..4 {
        // The requests are spent on the moments around the switch, because an app's rate is limited.
        let switching = spawn_local(switch(world));
        until_state(world, |state| state.attempt.as_ref().is_some_and(|attempt| attempt.messages.len() >= 2)).await;
        for _ in 0..16 {
            let seat = pick(&world.seats());
            let request = chance(70).then(|| guest.request(beacon(world, seat).unwrap()));
            releases.spawn_local(async move {
                match request {
                    Some(request) => release(world, &[seat], &request).await,
                    None => release_legacy(world, seat, guest).await,
                }
            });
            sleep(12).await;
        }
        switching.await.unwrap();
        sleep(2000).await;
    }
    for answer in releases.join_all().await {
        assert!(matches!(answer, Answer::Keys { .. }), "{answer:?}");
    }
}

/// The holders that stay keep their ECDSA pair, and the newcomer gets its pairs after the switch.
pub(super) async fn all_roots_are_repaired(world: World) {
    led_by_a(world).await;
    restart(world, C).await;
    let missing = |seat| world.node(seat).unwrap().actors.signing.pairs_missing(RootTag::Id);
    assert!(missing(A).iter().all(|index| index.0 > 3));
    let signs = |seat| missing(seat).is_empty() && world.node(seat).unwrap().actors.signing.can_sign(RootTag::Id);
    assert!(until(30_000, || world.seats().into_iter().all(signs).then_some(())).await.is_some(), "pairs are missing");
}

/// A holder that is down causes no resharing and holds up none. On its return, rule 12 demands a new share and the erasure of the old one.
pub(super) async fn holder_misses_a_refresh(world: World) {
    led_by_a(world).await;
    let _down = inject("kill", &[E], Effect::Down);
    sleep(5000).await;
    assert_eq!(world.census.borrow().attempts, 1);
    switch(world).await;
    assert!(repaired(world, 2000).await);
}

/// The log records an erasure only once the file is gone.
pub(super) async fn old_share_cannot_be_erased(world: World) {
    led_by_a(world).await;
    let not_finalized = withhold(C, MessageKind::Live);
    switch(world).await;
    let _failing = inject("failing share file", &[C], Effect::FailingShares);
    drop(not_finalized);
    sleep(3000).await;
    until_state(world, |state| state.resharing.unerased.keys().eq([&state.seats[&C].index])).await;
}

/// The node is a holder of an epoch whose share it does not have, and must ask for a repair.
pub(super) async fn disk_of_an_older_epoch_is_restored(world: World) {
    led_by_a(world).await;
    let backup = world.disk(C, Disk::backup);
    switch(world).await;
    sleep(1000).await;
    assert!(put_back(world, C, backup));
}

/// The limit on kept epochs did not admit the repair of a reported loss. Without that holder's Live nothing was finalized either, so three
/// nodes never reshared again.
pub(super) async fn share_is_lost_while_four_epochs_are_kept(world: World) {
    led_by_a(world).await;
    let _no_live = withhold(C, MessageKind::Live);
    switch(world).await;
    switch(world).await;
    disk_of_an_older_epoch_is_restored(world).await;
}

/// While a node is down, all others get new keys.
pub(super) async fn holder_returns_among_strangers(world: World) {
    led_by_a(world).await;
    let _down = inject("kill", &[E], Effect::Down);
    for seat in [A, B, C, D] {
        restart(world, seat).await;
    }
    propose(world, A, Command::Checkpoint).await.unwrap();
    sleep(2000).await;
}
