//! Stories of a seat that is revoked while another node restarts.

use dstack_protocol::command::Command;
use dstack_protocol::governance::{ActionKind, Entry, Object};
use dstack_protocol::{Seat, Wire as _};
use dstack_raft::RpcKind;
use dstack_test_keys::genesis::operators;
use dstack_test_keys::messages::approvals;

use super::opening::{A, B, C, led_by_a};
use crate::clients::{self, PATIENCE, marker};
use crate::executor::{sleep, until};
use crate::faults::{lose, lose_disk};
use crate::injection::{Effect, inject};
use crate::revocations::{restore_all, revoke};
use crate::shares::repaired;
use crate::wire::{self, Request, Route};
use crate::world::World;

fn is_revoked(world: World, at: Seat, seat: Seat) -> bool {
    world.node(at).unwrap().read(|state| state.governance.revoked.contains(&Object::Seat(seat))).unwrap()
}

/// The state still lists the node that is down, and must not count it. Once it has a share again, one operator is enough.
pub(super) async fn one_operator_revokes_during_a_restart(world: World) {
    led_by_a(world).await;
    let down = inject("kill", &[C], Effect::Down);
    assert!(!revoke(world, A, B, 1).await, "one operator has stopped the cluster");
    assert_eq!(world.read(|state| state.governance.pending.len()), Some(1), "it waits for more approvals");
    drop(down);
    assert!(repaired(world, 10_000).await);
    assert!(revoke(world, A, B, 1).await);
    assert!(restore_all(world).await);
}

/// The leader records its own revocation without the proof, so that it stays pending. That is censorship too.
pub(super) async fn leader_strips_the_proof_from_its_own_revocation(world: World) {
    led_by_a(world).await;
    let strip = |request: &mut Request| {
        if (request.to, request.route) == (A, Route::Raft(RpcKind::Propose)) {
            let (patience_ms, command): (u32, Vec<u8>) = wire::decode(&request.body);
            if let Ok(Command::Removal(entry, _)) = Command::decode(&command) {
                request.body = wire::encode(&(patience_ms, Command::Governance(entry).encode()));
            }
        }
        true
    };
    let _censor = inject("stripped proof", &[A], Effect::Requests(Box::new(strip)));
    for seat in [B, C] {
        assert!(world.leader() == Some(A) && !revoke(world, seat, A, 1).await);
        sleep(12_000).await;
    }
    assert!(revoke(world, B, A, 1).await);
    assert!(restore_all(world).await);
}

/// The revoked node needs the others to confirm its disk before its clock can end the timelock.
pub(super) async fn operators_restore_a_node_that_restarted_while_it_was_revoked(world: World) {
    led_by_a(world).await;
    assert!(revoke(world, A, B, 1).await);
    inject("kill", &[B], Effect::Down).lasting(500).await;
    lose_disk(world, C, false).await;
    sleep(5000).await;
    assert!(restore_all(world).await && !is_revoked(world, A, B));
}

/// One node in force is left, which can neither commit nor end a timelock.
pub(super) async fn operators_undo_a_revocation_that_stopped_the_log(world: World) {
    led_by_a(world).await;
    let _down = inject("kill", &[C], Effect::Down);
    assert!(revoke(world, A, B, 2).await);

    // One operator's signature brings no node back.
    let action = clients::action(world, A, ActionKind::Unrevoke, Object::Seat(B), Vec::new());
    clients::submit(world, A, "reinstatement of a seat", Entry::Propose { approvals: approvals(&action, &operators()[..1]), action }).await;
    assert!(clients::propose(world, A, Command::Checkpoint).await.is_err(), "the log goes on without a majority in force");

    sleep(40_000).await;
    assert!(restore_all(world).await && !is_revoked(world, A, B));
}

/// The revoked leader has entries that the other node has refused, so it cannot give that node its vote.
pub(super) async fn operators_restore_a_leader_with_the_longest_log(world: World) {
    led_by_a(world).await;
    let _down = inject("kill", &[C], Effect::Down);
    revoke(world, B, A, 2).await;
    until(5000, || is_revoked(world, B, A).then_some(())).await.unwrap();
    let leader = world.node(A).unwrap();
    let cut = lose(world, |request| request.route == Route::Raft(RpcKind::Append));
    let _never_committed = leader.process.runtime.clone().spawn(async move { leader.member.log.propose(marker(), PATIENCE).await }).await;
    drop(cut);

    sleep(10_000).await;
    assert!(restore_all(world).await && !is_revoked(world, B, A));
}
