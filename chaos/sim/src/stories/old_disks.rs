//! Stories of nodes that start on an older copy of their disk.

use dstack_protocol::governance::{ActionKind, Object};
use dstack_raft::RpcKind;
use dstack_rules::Answer;
use tokio::task::spawn_local;

use super::opening::{A, B, C, led_by_a};
use crate::clients::{APPS, govern, release_legacy, write};
use crate::disk::Disk;
use crate::executor::{sleep, until};
use crate::faults::{cut, lose, lose_disk, put_back, switch_off};
use crate::injection::{Effect, Impairment, Injected, inject};
use crate::operators::resume;
use crate::wire::Route;
use crate::workload::ready;
use crate::world::World;

/// Leaves [`A`] as the only node that knows of a revocation, and cut off: [`B`] has missed it, and [`C`] has forgotten it.
async fn hide_a_revocation(world: World) -> Injected {
    led_by_a(world).await;
    let (backup, _behind) = (world.disk(C, Disk::backup), cut(world, &[B], Impairment::Refuse));
    assert!(matches!(govern(world, A, ActionKind::Revoke, Object::App(APPS[1])).await, Answer::Written { outcome: 0, .. }));
    assert!(put_back(world, C, backup));
    cut(world, &[A], Impairment::Refuse)
}

async fn assert_no_service(world: World) {
    sleep(15_000).await;
    for seat in [B, C] {
        assert!(matches!(release_legacy(world, seat, &ready().await[1]).await, Answer::Failed { .. }));
        assert!(matches!(write(world, seat).await, Answer::Failed { .. }));
    }
}

/// The two are a majority and have `t` shares.
pub(super) async fn old_disk_meets_a_lagging_node(world: World) {
    let _apart = hide_a_revocation(world).await;
    assert_no_service(world).await;
}

/// Once all three have reported, the longest log counts, even if its node is lost again before the election.
pub(super) async fn old_disk_is_restored_in_a_full_stop(world: World) {
    let apart = hide_a_revocation(world).await;
    inject("power cut", &world.seats(), Effect::Down).lasting(100).await;
    assert_no_service(world).await;
    let no_votes = lose(world, |request| matches!(request.route, Route::Raft(RpcKind::PreVote | RpcKind::Vote)));
    drop(apart);
    sleep(2000).await;
    let _apart = cut(world, &[A], Impairment::Refuse);
    drop(no_votes);
    assert_no_service(world).await;
}

pub(super) async fn operators_resume_without_a_dead_node(world: World) {
    led_by_a(world).await;
    switch_off(world, A);
    inject("power cut", &[B, C], Effect::Down).lasting(100).await;
    assert_no_service(world).await;
    [B, C].into_iter().for_each(|seat| resume(world, seat));
    sleep(5000).await;
    assert!(matches!(write(world, B).await, Answer::Written { .. }));
}

/// After a full stop, the longest log is reported and then lost. The other two went on reporting it to each other, and elected nobody.
pub(super) async fn longest_log_is_lost_after_its_report(world: World) {
    led_by_a(world).await;
    let apart = cut(world, &[A], Impairment::Refuse);
    spawn_local(write(world, A));
    sleep(100).await;
    let _no_votes = lose(world, |request| matches!(request.route, Route::Raft(RpcKind::PreVote | RpcKind::Vote)));
    inject("power cut", &world.seats(), Effect::Down).lasting(100).await;
    drop(apart);
    sleep(2000).await;
    lose_disk(world, A, false).await;
}

/// The voters of the first leader restart before its first entry. They have forgotten their votes, and wait for that entry to stand.
pub(super) async fn voters_of_the_first_leader_restart(world: World) {
    let _no_entries = lose(world, |request| matches!(request.route, Route::Raft(RpcKind::Append)));
    let no_votes = lose(world, |request| matches!(request.route, Route::Raft(RpcKind::PreVote | RpcKind::Vote)));
    until(20_000, || world.seats().into_iter().all(|seat| world.is_confirmed(seat)).then_some(())).await.unwrap();
    drop(no_votes);
    let leader = until(20_000, || world.leader()).await.unwrap();
    inject("power cut", &world.others(&[leader]), Effect::Down).lasting(10).await;
    sleep(300).await;
}
