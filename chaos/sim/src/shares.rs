//! Observation of the shares in the memory and on the disks of the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use dstack_ledger::view;
use dstack_protocol::state::State;
use dstack_protocol::{Epoch, Generation, RootTag, Seat};
use dstack_rules::Event;

use crate::executor::{Process, sleep, until};
use crate::node::Node;
use crate::timeline;
use crate::world::World;

/// Time for a repair, in addition to the pause of a node that has spoiled attempts.
const REPAIR_MS: u64 = 15_000;

/// The shares of root `prf` that a process had at the last look.
struct Memory {
    process: Arc<Process>,
    in_use: Option<Epoch>,
    kept: Vec<Epoch>,
}

/// Looks at the nodes after every step of time, for ever.
pub(crate) async fn watch(world: World) {
    let mut memories = BTreeMap::<Seat, Memory>::new();
    loop {
        sleep(if world.plan.roots.is_empty() { 50 } else { 1 }).await;
        take_census(world);
        // A process may have used a share, and reported that, in the step in which it was killed.
        for last in world.others(world.plan.liar.as_slice()).into_iter().filter_map(|seat| world.last_node(seat)) {
            let (node, shares, process) = (last.process.seat, last.actors.holder.shares(), Arc::clone(&last.process));
            let now = Memory { process, in_use: epoch_in_use(world, &last), kept: shares.epochs_kept(RootTag::Prf) };
            let before = memories.get(&node).filter(|before| Arc::ptr_eq(&before.process, &now.process));
            if let Some(epoch) = now.in_use.filter(|_| before.is_none_or(|before| before.in_use != now.in_use)) {
                timeline::record(Event::ShareInUse { node, epoch });
            }
            for &epoch in before.iter().flat_map(|before| &before.kept).filter(|epoch| !now.kept.contains(epoch)) {
                now.process.record(Event::ShareErased { node, epoch });
            }
            memories.insert(node, now);
        }
    }
}

/// The epoch whose shares of root `prf` the node uses, if it has one of each generation.
fn epoch_in_use(world: World, node: &Node) -> Option<Epoch> {
    let shares = node.actors.holder.shares();
    let oldest = shares.in_use()?;
    let is_in_use = |generation| shares.of(generation).in_use().is_some_and(|share| share.epoch == oldest.epoch);
    let has_all = world.census.borrow().generations(oldest.epoch).filter(|generation| *generation != oldest.generation).all(is_in_use);
    has_all.then_some(oldest.epoch)
}

pub(crate) fn take_census(world: World) {
    for node in world.seats().into_iter().filter_map(|seat| world.node(seat)) {
        let (seat, mut census) = (node.process.seat, world.census.borrow());
        if census.lost.contains(&seat) && !census.spent.contains(&node.member.node_key.public()) && world.takes_part(seat) {
            census.lost.remove(&seat);
        }
        census.restored.take_if(|restored| *restored == seat && node.member.waiting().is_none());
        let _none_before_genesis = node.read(|state| {
            if census.note(state) && !census.may_be_forked {
                let is_intact = |seat: &Seat| state.seats.get(seat).is_some_and(|row| !census.spent.contains(&row.node_key));
                world.honest().into_iter().filter(is_intact).for_each(|seat| check_holder(world, state, seat));
            }
        });
    }
}

/// A repair would soon hide that a holder has not sealed its share, or was convicted although it is honest.
fn check_holder(world: World, state: &State, node: Seat) {
    let index = state.seats[&node].index;
    for (&(generation, root), row) in state.roots.iter().filter(|(_, row)| world.plan.seals(node) && row.vks.contains_key(&index)) {
        if !world.disk(node, |disk| disk.shares_of(root)).contains(&(row.epoch, generation)) {
            timeline::record(Event::ShareMissing { node, root });
        }
    }
    if state.resharing.convicted.contains_key(&index) {
        timeline::record(Event::Breach { attack: "on a reputation", detail: format!("the log convicts the honest node {node}") });
    }
}

/// Waits until every honest node that is meant to run has shares of the active epoch and no older ones. Returns whether that happened.
pub(crate) async fn repaired(world: World, patience_ms: u64) -> bool {
    until(patience_ms, || running(world).all(|seat| defect(world, seat).is_none()).then_some(())).await.is_some()
}

/// Ends a run whose faults have ended. A resharing needs more than `t` nodes, and the liar owes nothing.
pub(crate) async fn finish(world: World) {
    let threshold = world.census.borrow().sharings.values().next_back().map_or(world.plan.threshold(), |row| row.t);
    if world.plan.roots.is_empty() || world.census.borrow().may_be_forked || world.serving().len() <= threshold.into() {
        return;
    }
    let failures = |seat| world.node(seat)?.read(|state| state.resharing.failures.get(&state.seats.get(&seat)?.index).copied()).ok()?;
    let pauses_ms: u64 = running(world).filter_map(failures).map(|count| 1000 << count.min(10)).sum();
    repaired(world, REPAIR_MS + pauses_ms).await;
    running(world).filter_map(|node| Some(Event::Unrepaired { node, detail: defect(world, node)? })).for_each(timeline::record);
}

fn running(world: World) -> impl Iterator<Item = Seat> {
    world.serving().into_iter()
}

fn defect(world: World, seat: Seat) -> Option<String> {
    let found = world.node(seat).and_then(|node| node.read(|state| defect_in(world, &node, state)).ok());
    found.unwrap_or_else(|| Some("has no state".to_owned()))
}

fn defect_in(world: World, node: &Node, state: &State) -> Option<String> {
    let (shares, active) = (node.actors.holder.shares(), world.census.borrow().epoch.max(state.epoch));
    let (oldest, newest) = (state.oldest_generation(), state.newest_generation());
    for (generation, &root) in (oldest.0..=newest.0).flat_map(|number| world.plan.roots.iter().map(move |root| (Generation(number), root)))
    {
        let Some(share) = shares.of(generation).in_use_of(root).filter(|share| share.epoch == active) else {
            return Some(format!("has no share of root {} of generation {generation} in epoch {active}", root.name()));
        };
        let sealed = world.disk(node.process.seat, |disk| disk.shares_of(root));
        let mut held = shares.generations().into_iter().chain(sealed.iter().map(|(_, generation)| *generation));
        if let Some(destroyed) = held.find(|generation| state.is_destroyed(*generation)) {
            return Some(format!("still has a share of the destroyed generation {destroyed}"));
        }
        let mut kept = shares.epochs_kept(root).into_iter().chain(sealed.iter().map(|(epoch, _)| *epoch));
        if let Some(old) = kept.find(|epoch| *epoch < active) {
            return Some(format!("still has its share of root {} in epoch {old}", root.name()));
        }
        if state.resharing.unerased.contains_key(&share.index) {
            return Some("has not reported an erasure".to_owned());
        }
    }
    view::refresh_requested(state).then(|| format!("still uses epoch {active}, whose refresh was requested"))
}
