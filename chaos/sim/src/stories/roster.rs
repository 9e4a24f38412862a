//! Stories of joining, leaving and replacing, all under the usual workload.

use dstack_ledger::commands::epochs;
use dstack_ledger::health::{Alarm, Attendance};
use dstack_ledger::reconfiguration::Configuration;
use dstack_protocol::Seat;
use dstack_protocol::command::Command;
use dstack_protocol::state::State;
use dstack_raft::RpcKind;
use dstack_rules::Answer;
use tokio::task::JoinSet;

use super::opening::{A, B, C, D, E, led_by_a, until_state};
use crate::clients::{beacon, propose, release};
use crate::executor::sleep;
use crate::faults::{cut, lose, switch_off};
use crate::injection::{Effect, Impairment, Injected, inject};
use crate::operators::{list, settled};
use crate::random::{between, pick};
use crate::shares::repaired;
use crate::wire::Route;
use crate::world::World;
use crate::{system, workload};

pub(super) use node_misses_the_whole_change as node_misses_the_whole_change_and_the_log;

/// The opening, with clients that run until the result is dropped.
async fn under_load(world: World) -> JoinSet<()> {
    led_by_a(world).await;
    let mut clients = JoinSet::new();
    clients.spawn_local(workload::run(world));
    clients
}

async fn change(world: World, members: &[Seat]) {
    list(world, members, &[]).await;
    assert_members(world, members).await;
}

async fn assert_members(world: World, members: &[Seat]) {
    assert!(settled(world).await && repaired(world, 15_000).await, "the nodes do not follow the roster");
    until_state(world, |state| state.seats.keys().eq(members) && usize::from(epochs::active(state).unwrap().t) == members.len() / 2 + 1)
        .await;
}

fn configuration(world: World) -> Option<Configuration> {
    Some(world.node(world.leader()?)?.member.raft.configuration().0)
}

/// Looks after every step of time, because some stages last only that long.
async fn catch(is_reached: impl Fn() -> Option<bool>) {
    let deadline_ms = system::elapsed_ms() + 60_000;
    while is_reached() != Some(true) {
        assert!(system::elapsed_ms() < deadline_ms, "the stage is not reached");
        sleep(1).await;
    }
}

pub(super) async fn cluster_grows_and_shrinks(world: World) {
    let _clients = under_load(world).await;
    change(world, &[A, B, C, D, E]).await;
    change(world, &[1, 2, 3, 4, 5, 6, 7].map(Seat)).await;
    change(world, &[B, E, Seat(7)]).await;
}

/// The same until no founder is left, while 200 releases begin each second. Each must be served within its guest's retries.
pub(super) async fn whole_life_at_200_releases_a_second(world: World) {
    let (guest, mut releases) = (&led_by_a(world).await[0], JoinSet::new());
    let is_served = move || async move {
        for _ in 0..100 {
            let seat = pick(&world.serving());
            if let Some(beacon) = beacon(world, seat)
                && matches!(release(world, &[seat], &guest.request(beacon)).await, Answer::Keys { .. })
            {
                return true;
            }
            sleep(200).await;
        }
        false
    };
    let load = async {
        loop {
            releases.spawn_local(is_served());
            sleep(5).await;
        }
    };
    let life = async {
        for members in [&[A, B, C, D, E][..], &[1, 2, 3, 4, 5, 6, 7].map(Seat), &[D, E, Seat(7)]] {
            change(world, members).await;
        }
    };
    tokio::select! { biased; () = life => {}, () = load => {} }
    assert!(releases.join_all().await.into_iter().all(|was_served| was_served));
}

/// The new nodes begin with a snapshot, and then restart without anybody whom the genesis document names.
pub(super) async fn every_founder_is_replaced(world: World) {
    let _clients = under_load(world).await;
    propose(world, A, Command::Checkpoint).await.unwrap();
    change(world, &[D, E, Seat(6)]).await;
    [A, B, C].into_iter().for_each(|seat| world.scrap(seat));
    inject("power cut", &world.seats(), Effect::Down).lasting(100).await;
}

/// A coordinator that had planned before the switch returned two partials of an epoch that takes three.
pub(super) async fn threshold_rises_during_releases(world: World) {
    let guest = &led_by_a(world).await[0];
    list(world, &[A, B, C, D], &[]).await;
    until_state(world, |state| state.attempt.as_ref().is_some_and(|attempt| attempt.messages.len() >= 2)).await;
    let mut releases = JoinSet::new();
    for seat in [A, B, C].repeat(6) {
        let request = guest.request(beacon(world, seat).unwrap());
        releases.spawn_local(async move { release(world, &[seat], &request).await });
        sleep(12).await;
    }
    releases.join_all().await;
}

pub(super) async fn leader_removes_itself(world: World) {
    let _clients = under_load(world).await;
    change(world, &[B, C, D]).await;
}

/// The joint entry of a joining seat and that of a leaving one are in the log of some node when their leader dies.
pub(super) async fn leader_dies_in_a_joint_configuration(world: World) {
    let _clients = under_load(world).await;
    for members in [&[A, B, C, D, E, Seat(6)][..], &[A, B, C, D, Seat(6)]] {
        list(world, members, &[]).await;
        let witness = pick(&[A, B, C]);
        catch(|| Some(world.node(witness)?.member.raft.configuration().0.voters.len() == 2)).await;
        inject("kill", &[world.leader().unwrap()], Effect::Down).lasting(between(1, 5000)).await;
        assert_members(world, members).await;
    }
}

/// The learner is dropped and never counts for a quorum. It gets another try later.
pub(super) async fn learner_never_catches_up(world: World) {
    let _clients = under_load(world).await;
    list(world, &[A, B, C, D], &[]).await;
    let no_log = lose(world, |request| request.to == D && matches!(request.route, Route::Raft(RpcKind::Append | RpcKind::Snapshot)));
    catch(|| Some(configuration(world)?.learners.contains(&D))).await;
    catch(|| Some(configuration(world)? == Configuration { voters: vec![[A, B, C].into()], learners: [].into() })).await;
    let nobody = Attendance { holding: [].into(), awaiting_share: [].into() };
    catch(|| world.read(|state| Alarm::JoinStalled.is_raised(state, &nobody) && state.seats.len() == 3)).await;
    drop(no_log);
    assert_members(world, &[A, B, C, D]).await;
}

pub(super) async fn spare_replaces_a_dead_member(world: World) {
    let _clients = under_load(world).await;
    list(world, &[A, B, C], &[D]).await;
    sleep(15_000).await;
    assert_members(world, &[A, B, C]).await;
    let dead = pick(&[A, C]);
    switch_off(world, dead);
    until_state(world, |state| state.seating.retired.contains_key(&dead)).await;
    assert_members(world, &world.others(&[dead])).await;
}

pub(super) async fn dead_node_of_three_is_replaced(world: World) {
    let _clients = under_load(world).await;
    switch_off(world, C);
    change(world, &[A, B, D]).await;
}

/// When the cut ends, only one of the nodes that this one knows is left, and that one does not lead.
pub(super) async fn node_misses_the_whole_change(world: World) {
    let members = [4, 5, 6, 7, 8].map(Seat);
    let _clients = under_load(world).await;
    drop(replace_all_but_e(world, &members).await);
    assert_members(world, &members).await;
}

/// The node knows nobody who is left, and needs the operators' `roster.bin`.
pub(super) async fn node_returns_among_new_seats(world: World) {
    let members = [5, 6, 7, 8, 9].map(Seat);
    let _clients = under_load(world).await;
    drop(replace_all_but_e(world, &members).await);
    inject("kill", &[E], Effect::Down).lasting(100).await;
    assert_members(world, &members).await;
}

/// Changes the members while [`E`] is cut off, and returns the cut.
async fn replace_all_but_e(world: World, members: &[Seat]) -> Injected {
    let apart = cut(world, &[E], Impairment::Refuse);
    list(world, members, &[]).await;
    catch(|| Some(configuration(world)?.voters == [members.iter().copied().collect()])).await;
    world.others(members).into_iter().for_each(|seat| world.scrap(seat));
    assert!(world.elect(Seat(6)).await);
    propose(world, Seat(6), Command::Checkpoint).await.unwrap();
    sleep(2000).await;
    apart
}

/// Each of five replacements loses a drawn node, the new one included, in another stage.
pub(super) async fn keyless_node_restarts_in_each_stage(world: World) {
    let _clients = under_load(world).await;
    type Stage = fn(&State, &Configuration, Seat, Seat) -> bool;
    let stages: [Stage; 5] = [
        |_, raft, _, new| raft.learners.contains(&new),
        |state, _, _, new| state.seats.contains_key(&new),
        |_, raft, _, new| raft.voters.iter().any(|voters| voters.contains(&new)),
        |state, _, _, new| state.seats.get(&new).is_some_and(|row| epochs::is_holder(state, row.index)),
        |state, _, old, _| state.seating.retired.contains_key(&old),
    ];
    for (old, is_reached) in (1..).zip(stages) {
        let members = [1, 2, 3, 4, 5].map(|offset| Seat(old + offset));
        list(world, &members, &[]).await;
        catch(|| configuration(world).and_then(|raft| world.read(|state| is_reached(state, &raft, Seat(old), members[4])))).await;
        let victim = pick(&[Seat(old), members[0], members[4], world.leader().unwrap()]);
        inject("kill", &[victim], Effect::Down).lasting(between(1, 1000)).await;
        assert_members(world, &members).await;
    }
}
