//! Stories of elections, replication and snapshots.

use dstack_protocol::Seat;
use dstack_protocol::command::Command;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::rpc::PATH_PEER_HEAD;
use dstack_raft::RpcKind;
use dstack_rules::Answer;
use tokio::task::spawn_local;

use super::opening::{A, B, C, led_by_a};
use crate::clients::{APPS, govern, propose, write};
use crate::executor::{sleep, until};
use crate::faults::{cut, hide_commits, impair, lose, lose_disk, switch_off};
use crate::injection::{Effect, Impairment, inject};
use crate::liars;
use crate::wire::{Failure, Route};
use crate::world::World;

/// A leader is cut off during a write. Its entry arrives after the others have applied their own at that index, which they once took for a
/// fork.
pub(super) async fn stale_leader_returns(world: World) {
    led_by_a(world).await;
    let _cut = cut(world, &[A], Impairment::Hold);
    write(world, A).await;
    write(world, B).await;
}

/// The leader's Raft stops after it has replicated a forwarded command. The follower took the refusal for "not appended", and proposed the
/// command again.
pub(super) async fn leader_stops_during_a_proposal(world: World) {
    led_by_a(world).await;
    let _no_answer = inject(
        "lost answers",
        &[B, C],
        Effect::Responses(Box::new(|request, response| {
            if request.from == A {
                *response = Err(Failure::Timeout);
            }
        })),
    );
    let writing = spawn_local(write(world, B));
    sleep(100).await;
    world.node(A).unwrap().member.raft.stop().await;
    sleep(50).await;
    let _down = inject("kill", &[A], Effect::Down);
    writing.await.unwrap();
}

/// The network loses an operator's entry. The follower banned its honest leader as a censor, and served nothing for two minutes.
pub(super) async fn governance_entry_is_lost(world: World) {
    led_by_a(world).await;
    let _loss = lose(world, |request| request.route == Route::Raft(RpcKind::Propose));
    govern(world, B, ActionKind::Revoke, Object::App(APPS[1])).await;
    sleep(8000).await;
}

/// As before, but the third node is then switched off. The banned leader had no quorum to record the entry with, and its longer log kept the
/// follower from being elected.
pub(super) async fn banned_leader_is_needed(world: World) {
    governance_entry_is_lost(world).await;
    switch_off(world, C);
    assert!(world.node(C).is_none());
    write(world, A).await;
}

/// A follower twice gets a term ahead of its leader. The second time the leader took it for a liar, and left it behind for 30 s.
pub(super) async fn follower_runs_ahead_twice(world: World) {
    for _ in 0..2 {
        led_by_a(world).await;
        let loss = lose(world, |request| matches!(request.route, Route::Raft(kind) if (kind, request.from) != (RpcKind::PreVote, C)));
        sleep(4000).await;
        let _only_c_stands = lose(world, |request| request.route == Route::Raft(RpcKind::PreVote));
        drop(loss);
        sleep(1000).await;
    }
}

/// The signatures over a checkpoint are lost. The leader purged its log anyway, and the lagging follower refused the snapshot for ever.
pub(super) async fn checkpoint_is_not_cosigned(world: World) {
    led_by_a(world).await;
    let _down = inject("kill", &[C], Effect::Down);
    let _loss = lose(world, |request| request.route == Route::Peer(PATH_PEER_HEAD));
    propose(world, A, Command::Checkpoint).await.unwrap();
    sleep(9000).await;
}

/// A node without its records helped to commit a checkpoint, but signed nothing. The third node then needed a snapshot that only it could
/// have cosigned, and the first needed its vouch: neither ever came back. Such a node now helps to commit nothing.
pub(super) async fn checkpoint_with_an_unconfirmed_node(world: World) {
    led_by_a(world).await;
    let _behind = lose(world, |request| request.to == C && matches!(request.route, Route::Raft(RpcKind::Append | RpcKind::Snapshot)));
    let _c_does_not_stand = lose(world, |request| request.from == C && request.route == Route::Raft(RpcKind::PreVote));
    lose_disk(world, B, false).await;
    sleep(2000).await;
    let refusal = propose(world, A, Command::Checkpoint).await.unwrap_err().unwrap();
    assert_eq!(refusal.code, dstack_protocol::RefusalCode::NoLeader);
}

/// A follower gets a snapshot of entries that it has. Installing it set openraft's record of the log back, which ends a debug build.
pub(super) async fn snapshot_of_entries_in_the_log(world: World) {
    led_by_a(world).await;
    let _no_commit = hide_commits(C);
    let _no_answer = inject("lost answers", &[C], Effect::Responses(Box::new(|_, response| *response = Err(Failure::Timeout))));
    propose(world, A, Command::Checkpoint).await.unwrap();
    sleep(3000).await;
    assert_eq!(world.node(C).unwrap().member.raft.with_state(|machine| machine.received().is_some()), Ok(false));
}

/// A follower is still storing its own snapshot when it installs a newer one. The older one was written last, after the log behind it had
/// been purged, and after a restart the node applied the log across the gap.
pub(super) async fn older_snapshot_is_stored_last(world: World) {
    led_by_a(world).await;
    let not_cosigned = lose(world, |request| matches!(request.route, Route::Peer(_)));
    propose(world, A, Command::Checkpoint).await.unwrap();
    sleep(300).await;
    drop(not_cosigned);
    inject("starved threads", &[C], Effect::StarvedThreads(6000)).lasting(3500).await;
    let _behind = lose(world, |request| request.to == C && request.route == Route::Raft(RpcKind::Append));
    propose(world, A, Command::Checkpoint).await.unwrap();
    sleep(7000).await;
    inject("kill", &[C], Effect::Down).lasting(100).await;
}

/// A leader that ignores an operators' entry is still replaced, once a majority has asked it in vain.
pub(super) async fn censoring_leader_is_replaced(world: World) {
    led_by_a(world).await;
    let _censor = lose(world, |request| (request.to, request.route) == (A, Route::Raft(RpcKind::Propose)));
    for seat in [B, C] {
        assert_eq!(world.leader(), Some(A));
        govern(world, seat, ActionKind::Revoke, Object::App(APPS[1])).await;
        sleep(12_000).await;
    }
    assert!(matches!(govern(world, B, ActionKind::Revoke, Object::App(APPS[1])).await, Answer::Written { outcome: 0, .. }));
}

/// Checkpoints that come faster than they are cosigned must not keep the log from being purged.
pub(super) async fn checkpoints_outrun_their_signatures(world: World) {
    led_by_a(world).await;
    let before = world.node(A).unwrap().member.raft.status().applied_index;
    let _late = inject("starved threads", &[B, C], Effect::StarvedThreads(400));
    for _ in 0..30 {
        propose(world, A, Command::Checkpoint).await.unwrap();
        sleep(100).await;
    }
    assert!(world.node(A).unwrap().member.raft.status().snapshot_index > before);
}

/// A node with an empty disk meets only a deposed leader. It took itself for a founding member and followed, so that the old leader had a
/// quorum again: it served stale reads and committed a second history.
pub(super) async fn empty_node_meets_a_deposed_leader(world: World) {
    led_by_a(world).await;
    let _apart = impair("cut", &[A], vec![B], Impairment::Refuse);
    let alone = cut(world, &[A], Impairment::Refuse);
    sleep(4000).await;
    write(world, B).await;
    let _gone = cut(world, &[B], Impairment::Refuse);
    lose_disk(world, C, false).await;
    drop(alone);
    sleep(1500).await;
    write(world, A).await;
}

/// A node misses the admission of a key whose node then becomes the leader. It refused the only appends that could have told it.
pub(super) async fn leader_was_admitted_unseen(world: World) {
    led_by_a(world).await;
    let _down = inject("kill", &[B], Effect::Down);
    lose_disk(world, C, true).await;
    until(20_000, || world.takes_part(C).then_some(())).await.unwrap();
    assert!(world.elect(C).await);
}

/// As before, but the new node has the longest log of a bare majority. One voter refused its key, it refused the shorter logs, and nobody
/// was ever elected.
pub(super) async fn candidate_was_admitted_unseen(world: World) {
    let (d, e) = (Seat(4), Seat(5));
    led_by_a(world).await;
    let apart = cut(world, &[B], Impairment::Refuse);
    lose_disk(world, C, true).await;
    until(20_000, || world.takes_part(C).then_some(())).await.unwrap();
    let behind = lose(world, move |request| request.to == d && request.route == Route::Raft(RpcKind::Append));
    write(world, A).await;
    let _gone = inject("kill", &[A, e], Effect::Down);
    sleep(100).await;
    drop((apart, behind));
    sleep(10_000).await;
    assert!(matches!(write(world, B).await, Answer::Written { .. }));
}

/// A fork cannot be prevented, but the node on the other branch must get the proof and stop.
pub(super) async fn fork_is_proven(world: World) {
    led_by_a(world).await;
    (liars::ALL.iter().find(|attack| attack.name == "equivocation").unwrap().story)(world).await;
    sleep(5000).await;
    assert_eq!(world.honest().into_iter().filter_map(|seat| world.node(seat)).count(), 1);
}

/// One short fault loses an operators' entry at each follower. They deposed their honest leader, eleven seconds after the fault had ended.
pub(super) async fn governance_entries_are_lost_everywhere(world: World) {
    led_by_a(world).await;
    let loss = lose(world, |request| request.route == Route::Raft(RpcKind::Propose));
    for seat in [B, C] {
        spawn_local(govern(world, seat, ActionKind::Revoke, Object::App(APPS[1])));
    }
    loss.lasting(100).await;
    sleep(20_000).await;
    assert_eq!(world.leader(), Some(A));
}
