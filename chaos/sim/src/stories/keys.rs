//! Stories of admission, key generation and releases.

use std::sync::OnceLock;

use dstack_protocol::Generation;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::rpc::{PATH_PEER_CLOCK, PATH_PEER_HEAD};
use dstack_protocol::state::State;
use dstack_raft::RpcKind;
use dstack_rules::Answer;

use super::opening::{A, B, C, led_by_a, until_state};
use crate::clients::{APPS, PATIENCE, beacon, govern, release, release_legacy};
use crate::executor::{sleep, until};
use crate::faults::{hide_commits, lose, lose_disk};
use crate::injection::{Effect, inject};
use crate::random::between;
use crate::wire::{self, Request, Route};
use crate::workload::ready;
use crate::world::World;

/// A request is sent again after its app was revoked. Its intent was in the log already, so followers that had not applied the revocation
/// yet released the key.
pub(super) async fn request_is_repeated_after_a_revocation(world: World) {
    let request = led_by_a(world).await[1].request(beacon(world, B).unwrap());
    release(world, &[B], &request).await;
    sleep(500).await;
    let _lagging = hide_commits(A);
    let _no_partial_of_a = lose(world, |request| request.to == A && matches!(request.route, Route::Peer(_)));
    govern(world, A, ActionKind::Revoke, Object::App(APPS[1])).await;
    release(world, &[B], &request).await;
}

/// A share cannot be written during key generation. The node reported Ready anyway, and its next restart lost the share for good.
pub(super) async fn share_cannot_be_sealed(_: World) {
    let failing = inject("failing share file", &[C], Effect::FailingShares);
    until(30_000, || failing.0.has_hit().then_some(())).await.unwrap();
    failing.lasting(2000).await;
    ready().await;
    inject("kill", &[C], Effect::Down).lasting(100).await;
}

/// The answer to a Join is lost. The node joined again with new keys while the log kept the old ones, and the attempt timed out.
pub(super) async fn answer_to_a_join_is_lost(world: World) {
    until_state(world, |state| state.latest_beacon.is_some()).await;
    let (leader, joins) = (world.leader().unwrap(), |state: &State| state.attempt.is_some());
    let follower = world.others(&[leader])[0];
    until(30_000, || world.node(follower)?.read(joins).ok()?.then_some(())).await.unwrap();
    let lagging = lose(world, move |request| request.to == follower && request.route == Route::Raft(RpcKind::Append));
    let reset = inject("reset", &[leader], Effect::Responses(Box::new(|_, response| *response = Err(wire::Failure::Broken))));
    reset.lasting(600).await;
    drop(lagging);
    assert!(until(10_000, || world.is_formed().then_some(())).await.is_some(), "the attempt does not end");
}

/// The signatures over the first beacon are lost. Nobody sent them again, so no key was released until the next beacon.
pub(super) async fn beacon_is_not_cosigned(world: World) {
    let loss = lose(world, |request| request.route == Route::Peer(PATH_PEER_HEAD));
    until_state(world, |state| !state.roots.is_empty()).await;
    loss.lasting(8000).await;
    assert!(until(10_000, || beacon(world, A)).await.is_some(), "no beacon is cosigned");
}

/// A node's clock is wrong while it verifies an Admit. It never verified that Admit again, so the newcomer had to wait until it expired.
pub(super) async fn clock_is_wrong_during_an_admission(world: World) {
    led_by_a(world).await;
    let _clock = inject("clock jump", &[B], Effect::ClockOffset(-315_360_000_000));
    lose_disk(world, C, true).await;
    sleep(5000).await;
}

/// The Admit of a process that has ended arrives after its successor was admitted. The dead key took the seat, and the running node could
/// never get it back.
pub(super) async fn admit_of_a_dead_process_arrives_late(world: World) {
    static DELAYED: OnceLock<Request> = OnceLock::new();
    led_by_a(world).await;
    let is_admit = |request: &Request| (request.from, request.route) == (C, Route::Raft(RpcKind::Propose));
    let delay = lose(world, move |request| is_admit(request) && DELAYED.set(request.clone()).is_ok());
    lose_disk(world, C, true).await;
    let admit = until(10_000, || DELAYED.get()).await.unwrap();
    lose_disk(world, C, true).await;
    drop(delay);
    until(10_000, || world.takes_part(C).then_some(())).await.unwrap();
    world.node(C).unwrap().link.send(admit.to, admit.route, admit.body.clone(), PATIENCE).await.unwrap();
}

/// A node that cannot seal restarts at some moment while the cluster forms.
pub(super) async fn key_is_lost_while_the_cluster_forms(world: World) {
    until(10_000, || (world.is_confirmed(A) && world.is_confirmed(B)).then_some(())).await.unwrap();
    sleep(between(0, 2500)).await;
    lose_disk(world, C, true).await;
}

/// Admits of a running node and of its ended predecessors wait together. Each node moved its vouch back and forth between them, and the
/// running node, whose vouches were rejected once a predecessor had the seat, did not repeat them for ten minutes.
pub(super) async fn admits_of_one_seat_compete(world: World) {
    let leader = until(10_000, || world.leader()).await.unwrap();
    let followers = world.others(&[leader]);
    let (restarting, late) = (followers[0], followers[1]);
    let held_back = lose(world, move |request| (request.from, request.route) == (late, Route::Raft(RpcKind::Propose)));
    let waiting = |state: &State| state.admits.keys().filter(|(seat, _)| *seat == restarting).count();
    for admits in 1..3 {
        until_state(world, |state| waiting(state) == admits).await;
        sleep(1000).await;
        lose_disk(world, restarting, true).await;
    }
    until_state(world, |state| waiting(state) == 3).await;
    held_back.lasting(5000).await;
    until_state(world, |state| state.latest_beacon.is_some()).await;
    assert!(world.node(leader).unwrap().read(|state| state.size).unwrap() < 50, "vouches go back and forth");
}

/// A node starts empty ten minutes after a guest began its session. It fetched the signatures of the last 16 beacons only, and refused that
/// guest for the rest of the session.
pub(super) async fn session_is_older_than_a_node(world: World) {
    led_by_a(world).await;
    sleep(600_000).await;
    lose_disk(world, C, false).await;
}

/// Env-key mode publishes the key that guests get. No rule demands this under faults, because an app has only a few free attempts.
pub(super) async fn env_key_is_published(world: World) {
    let guests = led_by_a(world).await;
    until_state(world, |state| state.env_key(Generation(0), &APPS[0]).is_ok()).await;
    for _ in 0..8 {
        release_legacy(world, A, &guests[0]).await;
    }
}

/// A request names a beacon whose signatures reach the only other holder a moment later. That holder refused at once, so the guest got no key.
pub(super) async fn holder_is_just_behind_a_beacon(world: World) {
    let guests = led_by_a(world).await;
    let _down = inject("kill", &[C], Effect::Down);
    let before = beacon(world, A);
    // A signature that is refused comes again after 200 ms.
    let refused = |request: &mut Request| {
        if (request.to, request.route) == (B, Route::Peer(PATH_PEER_HEAD)) {
            request.body.clear();
        }
        true
    };
    let late = inject("late signature", &[B], Effect::Requests(Box::new(refused)));
    until(40_000, || beacon(world, A).filter(|now| Some(*now) != before)).await.unwrap();
    drop(late);
    assert!(matches!(release_legacy(world, A, &guests[0]).await, Answer::Keys { .. }));
}

/// The first beacon took a clock that was ten years behind, because the third reading was lost. Log time never caught up.
pub(super) async fn slow_clock_reads_the_first_beacon(world: World) {
    let _slow = inject("clock jump", &[B], Effect::ClockOffset(-315_360_000_000));
    lose(world, |request| request.route == Route::Peer(PATH_PEER_CLOCK) && request.to != B).lasting(5000).await;
}
