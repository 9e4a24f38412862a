//! The operators' work on a running cluster: rosters, new and retired machines, and the consent to resume.

use dstack_ledger::seating;
use dstack_policy::directory::proof_of;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::resume::Resume;
use dstack_protocol::roster::{Labels, Listing, PATIENCE_S_MIN, Roster};
use dstack_protocol::{Seat, Wire as _};
use dstack_rules::{Answer, Event};
use dstack_secret::Secret;
use dstack_test_keys::genesis::operators;
use dstack_threshold::node_key::NodeKey;
use tokio::task::spawn_local;

use crate::executor::{sleep, until};
use crate::injection::keeps_down;
use crate::random::{between, shuffled};
use crate::world::World;
use crate::{clients, rotation, timeline, workload};

/// Time for the nodes to match a roster. A stalled learner gets its next try only after a pause.
const SETTLING_MS_MAX: u64 = 90_000;

/// Puts a roster in force, and switches its new machines on.
pub(crate) async fn list(world: World, members: &[Seat], spares: &[Seat]) {
    let listing = |seat| Listing { grant: world.platform.grant(seat), is_spare: spares.contains(&seat), labels: Labels::default() };
    let seats = world.plan.machines().filter(|seat| members.contains(seat) || spares.contains(seat)).map(listing).collect();
    let roster = Roster { patience_s: PATIENCE_S_MIN, seats, ..Roster::founding(0, &[]) };
    let mut patience_ms = 0;
    while until(patience_ms, || world.read(|state| state.seating.roster == roster)?.then_some(())).await.is_none() {
        let seat = world.leader().unwrap_or(members[0]);
        let answer = clients::act(world, seat, "roster", ActionKind::SetRoster, Object::Roster, roster.encode()).await;
        patience_ms = if matches!(answer, Answer::Written { outcome: 0, .. }) { 5000 } else { 200 };
    }
    equip(world);
}

/// Renews the operators' `roster.bin`, and switches the newly listed machines on.
fn equip(world: World) {
    let Some((proof, current)) = world.read(|state| (proof_of(state), seating::current(state).collect::<Vec<_>>())) else { return };
    *world.roster_file.borrow() = Some(proof.encode());
    current.into_iter().filter(|seat| world.last_node(*seat).is_none()).for_each(|seat| world.switch_on(seat));
}

/// Adds, drops and replaces seats for ever, without waiting for the nodes to follow.
pub(crate) async fn change_rosters(world: World) {
    workload::ready().await;
    let (mut members, mut unused) = (world.seats(), world.plan.machines().skip(world.plan.nodes.into()));
    loop {
        sleep(between(0, 4000)).await;
        members = shuffled(members);
        members.extend(unused.by_ref().take(between(0, 2) as usize));
        members.drain(..between(0, 2.min(members.len() as u64 - 3)) as usize);
        list(world, &members, &[]).await;
    }
}

/// Switches retired machines off, for ever. Operators may do that at once.
pub(crate) async fn scrap_retired(world: World) {
    loop {
        sleep(between(10, 2000)).await;
        let retired = world.census.borrow().retired.clone();
        retired.into_iter().for_each(|seat| world.scrap(seat));
    }
}

/// Waits until the signers, the shares and the voters match the roster, and returns whether they do.
pub(crate) async fn settled(world: World) -> bool {
    let is_settled = || {
        equip(world);
        let (configuration, is_committed) = world.node(world.leader()?)?.member.raft.configuration();
        let voters = world.read(|state| seating::is_settled(state).then(|| state.seats.keys().copied().collect()))??;
        (is_committed && configuration.voters == [voters]).then_some(())
    };
    until(SETTLING_MS_MAX, is_settled).await.is_some()
}

/// Has two operators consent that the node of `seat` goes on, if it waits for a confirmation of its disk.
pub(crate) fn resume(world: World, seat: Seat) {
    let Some(node) = world.node(seat) else { return };
    let Some(start_id) = node.member.waiting().map(|waiting| waiting.start_id) else { return };
    let signed = Resume::signed_bytes(world.platform.definition.cluster_id(), seat, &start_id);
    for operator in operators()[..2].iter().map(|key| NodeKey::new(Secret::take(&mut key.to_bytes()))) {
        let _no_state_yet = node.member.resume(&Resume { seat, start_id, operator: operator.public(), sig: operator.sign(&signed) });
    }
}

/// Ends a run whose faults have ended. If a machine is off for good, restarted nodes may need the operators' consent.
pub(crate) async fn finish(world: World) {
    consent_while_a_machine_is_off(world);
    if world.plan.reserve == 0 {
        return;
    }
    rotation::await_key_generation(world).await;
    if !settled(world).await {
        let detail = "sees seats that do not match the roster".to_owned();
        timeline::record(Event::Unrepaired { node: world.leader().unwrap_or(Seat(0)), detail });
    }
}

/// From now on, gives the consent to every node that waits for it, if a fault keeps a machine down.
pub(crate) fn consent_while_a_machine_is_off(world: World) {
    spawn_local(async move {
        while world.seats().into_iter().any(keeps_down) {
            sleep(1000).await;
            world.honest().into_iter().for_each(|seat| resume(world, seat));
        }
    });
}
