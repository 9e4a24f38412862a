//! Stories about time and cost. Virtual time and counts do not depend on the machine, so they can fail a build. Source: ADR 0062.

use dstack_protocol::command::Command;
use dstack_rules::Answer;

use super::opening::{A, B, C, led_by_a};
use crate::clients::{beacon, propose, release, release_legacy, write};
use crate::executor::{set_step_ms_max, sleep, until};
use crate::faults::impair;
use crate::guest::Guest;
use crate::injection::{Effect, Impairment, inject};
use crate::system::elapsed_ms;
use crate::world::World;
use crate::{heap, timeline};

/// The baseline: allocations and messages of three nodes for one release of [`soak`]. Change them together with the code, and say why.
const ALLOCATIONS_EACH: f64 = 1690.0;
const MESSAGES_EACH: f64 = 9.5;
const TOLERANCE: f64 = 0.1;
/// The load comes in two halves of five minutes.
const HALF_MS: u64 = 300_000;
const HALF_RELEASES: u64 = 1200;
/// By then open intents and receipts have expired.
const REST_MS: u64 = 180_000;
/// What three nodes together may keep of a release beyond tree heads. It allows for maps, which grow in steps.
const KEPT_BYTES_EACH: u64 = 64;

pub(super) async fn dead_leader_is_replaced_within_600_ms(world: World) {
    led_by_a(world).await;
    let (_down, died_ms) = (inject("death", &[A], Effect::Down), elapsed_ms());
    sleep(20).await;
    assert!(matches!(write(world, B).await, Answer::Written { .. }));
    assert!(elapsed_ms() - died_ms <= 600, "after {} ms", elapsed_ms() - died_ms);
}

pub(super) async fn leader_that_pauses_for_a_second_stays(world: World) {
    led_by_a(world).await;
    let term = || world.node(B).unwrap().member.raft.status().leadership.term;
    let before = term();
    inject("pause", &[A], Effect::Paused).lasting(1000).await;
    sleep(3000).await;
    assert_eq!((world.leader(), term()), (Some(A), before));
}

/// Both followers end the lease by mistake, one after the other. The second must not get the vote of the first.
pub(super) async fn leader_that_was_taken_for_dead_regains_its_lease(world: World) {
    led_by_a(world).await;
    let term = || world.node(A).unwrap().member.raft.status().leadership.term;
    let before = term();
    for follower in [B, C] {
        impair("closed ports", &[follower], vec![A], Impairment::Refuse).lasting(550).await;
        sleep(1000).await;
    }
    assert_eq!((world.leader(), term()), (Some(A), before));
}

pub(super) async fn restarted_cluster_has_a_leader_within_300_ms(world: World) {
    led_by_a(world).await;
    inject("full stop", &[A, B, C], Effect::Down).lasting(100).await;
    until(1000, || [A, B, C].into_iter().try_for_each(|seat| world.node(seat).map(drop))).await.unwrap();
    until(300, || world.leader()).await.expect("no leader");
}

/// Ten minutes of steady load leave nothing on the heap but tree heads, of which a node keeps a bounded number, and
/// a release costs what the baseline says.
pub(super) async fn soak(world: World) {
    let guest = &led_by_a(world).await[0];
    set_step_ms_max(12);
    load(world, guest).await;
    let (warm, warm_heads) = rest(world).await;
    let (allocations, messages) = (heap::allocations(), timeline::message_count());
    load(world, guest).await;
    let [allocations, messages] =
        [heap::allocations() - allocations, timeline::message_count() - messages].map(|all| all as f64 / HALF_RELEASES as f64);
    let (loaded, loaded_heads) = rest(world).await;
    sleep(HALF_MS).await;
    let (idle, idle_heads) = rest(world).await;
    println!(
        "heap: {warm}, after more load {loaded}, after as long at rest {idle}; {allocations:.0} allocations and {messages:.1} messages each"
    );
    // Load brings more checkpoints, and each has a tree head.
    let head_bytes = idle.saturating_sub(loaded) / (idle_heads - loaded_heads);
    let kept = loaded.saturating_sub(warm).saturating_sub(head_bytes * (loaded_heads - warm_heads)) / HALF_RELEASES;
    assert!(kept <= KEPT_BYTES_EACH, "each release left {kept} bytes on the heap");
    for (name, got, baseline) in [("allocations", allocations, ALLOCATIONS_EACH), ("messages", messages, MESSAGES_EACH)] {
        assert!((got / baseline - 1.0).abs() <= TOLERANCE, "{name} for each release: expected {baseline}, got {got:.1}");
    }
}

/// One half of the load, in both modes and at all nodes.
async fn load(world: World, guest: &Guest) {
    let began_ms = elapsed_ms();
    for (number, seat) in (0..HALF_RELEASES).zip([A, B, C].into_iter().cycle()) {
        sleep((began_ms + number * HALF_MS / HALF_RELEASES).saturating_sub(elapsed_ms())).await;
        let answer = match number % 2 {
            0 => release(world, &[seat], &guest.request(beacon(world, seat).unwrap())).await,
            _ => release_legacy(world, seat, guest).await,
        };
        assert!(matches!(answer, Answer::Keys { .. }), "{answer:?}");
    }
}

/// Returns the heap and the number of cosigned tree heads, after a rest and a checkpoint that empties the log.
async fn rest(world: World) -> (u64, u64) {
    sleep(REST_MS).await;
    propose(world, A, Command::Checkpoint).await.unwrap();
    sleep(2000).await;
    let (bytes, heads) = (heap::live_bytes(), &world.node(A).unwrap().member.heads);
    (bytes, (0..=heads.certified_size()).filter(|size| heads.cosigned_at(*size).is_some()).count() as u64)
}
