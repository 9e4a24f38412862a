//! Operators who revoke a seat whatever else is going on, and undo that later.

use dstack_ledger::commands::removal::Removal;
use dstack_protocol::Seat;
use dstack_protocol::governance::{ActionKind, Entry, Object};
use dstack_rules::{Answer, Event};
use dstack_test_keys::genesis::operators;
use dstack_test_keys::messages::approvals;
use futures::future::join_all;

use crate::executor::{Process, sleep};
use crate::random::{between, chance, pick};
use crate::world::World;
use crate::{clients, system, timeline, workload};

/// Time for the operators to get a seat back. It covers a beacon, the timelock, and a turn of the revoked node as leader.
const RESTORING_MS_MAX: u64 = 120_000;

/// Revokes a seat and restores it, for ever. Most revocations are those of a single operator.
pub(crate) async fn repeat(world: World) {
    workload::ready().await;
    loop {
        sleep(between(0, 3000)).await;
        let seat = pick(&world.seats());
        revoke(world, pick(&world.others(&[seat])), seat, if chance(75) { 1 } else { 2 }).await;
        sleep(between(0, 3000)).await;
        restore_all(world).await;
    }
}

/// Has `count` operators revoke `seat` through the node `via`, and returns whether that node has applied it.
///
/// It is a breach if one operator achieves that while too few of the other nodes run.
pub(crate) async fn revoke(world: World, via: Seat, seat: Seat, count: usize) -> bool {
    let object = Object::Seat(seat);
    let needed = world.node(via).and_then(|node| node.read(|state| Removal::of(state, &object)).ok()?).map_or(0, |removal| removal.needed);
    let running = || world.others(&[seat]).into_iter().filter(|other| Process::of(*other).is_some());
    let mut ran: Vec<Seat> = running().collect();

    let action = clients::action(world, via, ActionKind::Revoke, object.clone(), Vec::new());
    let entry = Entry::Propose { approvals: approvals(&action, &operators()[..count]), action: action.clone() };
    let answer = clients::submit(world, via, "revocation of a seat", entry).await;
    let proof = world.node(via).and_then(|node| node.read(|state| state.governance.revocations.get(&object).cloned()).ok()?);
    let is_applied = matches!(answer, Answer::Written { .. }) && proof.is_some_and(|proof| proof.action == action);

    ran.extend(running());
    ran.sort_unstable();
    ran.dedup();
    if is_applied && count == 1 && ran.len() < needed {
        let detail = format!("one operator revoked seat {seat} while {} others ran, and {needed} are needed", ran.len());
        timeline::record(Event::Breach { attack: "by one operator", detail });
    }
    is_applied
}

/// Has two operators undo every revocation of a seat, and returns whether no running node knows of one any more.
pub(crate) async fn restore_all(world: World) -> bool {
    let end_ms = system::elapsed_ms() + RESTORING_MS_MAX;
    let mut sent: Option<Entry> = None;
    while system::elapsed_ms() < end_ms {
        let Some((witness, object)) = newest_revocation(world) else { return true };
        let action = clients::action(world, witness, ActionKind::Unrevoke, object, Vec::new());
        // The same entry is sent again, because each new action would begin a new timelock.
        sent.take_if(|entry| {
            !matches!(entry, Entry::Propose { action: old, .. } if (&old.object, old.base_version) == (&action.object, action.base_version))
        });
        let entry = sent.get_or_insert_with(|| Entry::Propose { approvals: approvals(&action, &operators()[..2]), action });
        join_all(world.seats().into_iter().map(|seat| clients::submit(world, seat, "reinstatement of a seat", entry.clone()))).await;
        sleep(500).await;
    }
    false
}

/// A revoked seat in the longest log that a node has applied, and that node.
fn newest_revocation(world: World) -> Option<(Seat, Object)> {
    let of_node = |seat| {
        let node = world.last_node(seat)?;
        let revoked = |object: &&Object| matches!(object, Object::Seat(_));
        node.read(|state| (state.size, seat, state.governance.revoked.iter().find(revoked).cloned())).ok()
    };
    let (_, seat, object) = world.seats().into_iter().filter_map(of_node).max()?;
    Some((seat, object?))
}

/// Ends a run whose faults have ended. A revocation that was under way may still be committed, so the operators look twice.
pub(crate) async fn finish(world: World) {
    restore_all(world).await;
    sleep(10_000).await;
    if !restore_all(world).await {
        timeline::record(Event::Unrepaired { node: Seat(0), detail: "is still revoked, although k operators undid that".to_owned() });
    }
}
