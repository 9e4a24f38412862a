//! The kinds of fault that a seed draws from. Each chooses its nodes, lasts for a while and ends.

use std::time::Duration;

use dstack_protocol::Seat;
use dstack_raft::RpcKind;
use futures::future::LocalBoxFuture;
use tokio::task::spawn_local;

use crate::census::Phase;
use crate::disk::Disk;
use crate::executor::{sleep, until};
use crate::injection::{Effect, Impairment, Injected, Port, inject};
use crate::random::{between, chance, pick, shuffled};
use crate::wire::{self, Append, Request, Route};
use crate::world::World;
use crate::{clients, system};

/// A fault, an attack or a story. It may be dropped at any wait.
pub(crate) type Script = fn(World) -> LocalBoxFuture<'static, ()>;

pub(crate) const ALL: &[Script] = &[
    |world| lasting(inject("kill", &[victim(world)], Effect::Down)),
    |world| lasting(inject("power cut", &world.seats(), Effect::Down)),
    |world| Box::pin(fuse("kill at a port", vec![victim(world)])),
    |world| Box::pin(fuse("power cut at a port", shuffled(world.seats()))),
    |world| Box::pin(shut_down(world)),
    |world| lasting(inject("pause", &[victim(world)], Effect::Paused)),
    |world| lasting(cut(world, &group(world), severed())),
    |world| lasting(cut(world, &[victim(world)], severed())),
    |world| lasting(one_way_cut(world)),
    |world| lasting(bridge(world)),
    |world| Box::pin(flap(world)),
    |world| Box::pin(shift_cut(world)),
    |world| lasting(impair("loss", &group(world), world.seats(), Impairment::Lose(pick(&[5, 20, 50])))),
    |world| lasting(impair("reset", &group(world), world.seats(), Impairment::Reset(pick(&[5, 20, 50])))),
    |world| lasting(impair("delay", &group(world), world.seats(), Impairment::Delay(pick(&[50, 200, 1500])))),
    |world| lasting(inject("slow disk", &pick(&[group(world), world.seats()]), Effect::SlowDisk(pick(&[50, 200, 1000])))),
    |world| lasting(inject("starved threads", &[victim(world)], Effect::StarvedThreads(between(100, 2000)))),
    |world| lasting(inject("full disk", &group(world), Effect::FullDisk)),
    |world| lasting(inject("failing disk", &group(world), Effect::FailingDisk)),
    |world| Box::pin(lose_disk(world, victim(world), chance(50))),
    |world| Box::pin(restore_disk(world)),
    |world| lasting(inject("clock skew", &group(world), Effect::ClockOffset(between(0, 40_000).cast_signed() - 20_000))),
    |world| lasting(inject("stopped clock", &group(world), Effect::ClockStopped(system::elapsed_ms()))),
    |world| Box::pin(jump_clock(world)),
];

pub(crate) fn duration_ms() -> u64 {
    between(50, pick(&[500, 3000, 6000]))
}

fn lasting(fault: Injected) -> LocalBoxFuture<'static, ()> {
    Box::pin(fault.lasting(duration_ms()))
}

/// Any node, and most often the leader.
fn victim(world: World) -> Seat {
    world.leader().filter(|_| chance(40)).unwrap_or_else(|| pick(&world.seats()))
}

/// Some nodes, but not all.
fn group(world: World) -> Vec<Seat> {
    shuffled(world.seats())[..between(1, world.seats().len() as u64 - 1) as usize].to_vec()
}

fn severed() -> Impairment {
    pick(&[Impairment::Lose(100), Impairment::Hold, Impairment::Refuse])
}

pub(crate) fn impair(name: &'static str, nodes: &[Seat], peers: Vec<Seat>, how: Impairment) -> Injected {
    inject(name, nodes, Effect::Link { peers, both_ways: true, how })
}

pub(crate) fn cut(world: World, nodes: &[Seat], how: Impairment) -> Injected {
    impair("cut", nodes, world.others(nodes), how)
}

fn one_way_cut(world: World) -> Injected {
    let nodes = group(world);
    inject("one-way cut", &nodes, Effect::Link { peers: world.others(&nodes), both_ways: false, how: severed() })
}

/// Loses the requests between any nodes that `select` matches.
pub(crate) fn lose(world: World, select: impl Fn(&Request) -> bool + Send + Sync + 'static) -> Injected {
    inject("selective loss", &world.seats(), Effect::Requests(Box::new(move |request| !select(request))))
}

/// Removes the commit position from the appends from or to `seat`, so that followers have entries that they do not apply.
pub(crate) fn hide_commits(seat: Seat) -> Injected {
    let hide = |request: &mut Request| {
        if request.route == Route::Raft(RpcKind::Append) {
            request.body = wire::encode(&Append { commit: None, ..wire::decode(&request.body) });
        }
        true
    };
    inject("lost commit", &[seat], Effect::Requests(Box::new(hide)))
}

/// Two halves that only one node connects.
fn bridge(world: World) -> Injected {
    let seats = shuffled(world.seats());
    let (left, right) = seats[1..].split_at(seats.len() / 2);
    impair("bridge", left, right.to_vec(), severed())
}

async fn flap(world: World) {
    let (node, period_ms) = (victim(world), between(100, 1800));
    for _ in 0..3 {
        impair("flapping", &[node], world.seats(), severed()).lasting(period_ms).await;
        sleep(between(10, period_ms)).await;
    }
}

/// A cut moves from a minority to the leader's side. Only one node then has the latest entries, and it may crash or lose them.
async fn shift_cut(world: World) {
    let Some(leader) = world.leader() else { return };
    let followers = shuffled(world.others(&[leader]));
    let (pivot, lagging) = (followers[0], followers.len() / 2);
    cut(world, &followers[1..=lagging], Impairment::Lose(100)).lasting(between(200, 1500)).await;
    let moved = cut(world, &followers[..=lagging], severed());
    match between(0, 2) {
        0 => lose_disk(world, pivot, chance(50)).await,
        1 => drop(inject("kill", &[pivot], Effect::Down)),
        _ => {}
    }
    moved.lasting(between(2000, 5000)).await;
}

/// Kills a node while it seals its first share. That happens before most faults begin.
pub(crate) async fn interrupt_sealing(world: World) {
    fuse_at("kill at a port", &[pick(&world.seats())], Port::Share, 1).await;
}

async fn fuse(name: &'static str, nodes: Vec<Seat>) {
    let frequent = [Port::Send, Port::Receive, Port::Respond, Port::Flush, Port::FlushVote, Port::Leaves].map(|port| (port, 20));
    let rare = [(Port::Granted, 0), (Port::FlushSnapshot, 3), (Port::File, 1), (Port::Share, 1)];
    let (port, passes_max) = if chance(50) { pick(&frequent) } else { pick(&rare) };
    fuse_at(name, &nodes, port, passes_max).await;
}

async fn fuse_at(name: &'static str, nodes: &[Seat], port: Port, passes_max: u64) {
    let fault = inject(name, nodes, Effect::Fuse { port, passes: between(0, passes_max).into() });
    until(8000, || fault.0.has_hit().then_some(())).await;
    fault.lasting(between(1, 1000)).await;
}

/// An orderly stop, in which a leader hands over first.
async fn shut_down(world: World) {
    let Some(node) = world.node(victim(world)).filter(|node| world.plan.seals(node.process.seat)) else { return };
    let fault = inject("shutdown", &[node.process.seat], Effect::None);
    let stopping = node.process.runtime.clone().spawn(async move {
        node.member.raft.shutdown(Duration::from_secs(3)).await;
        node.process.stop(dstack_rules::StopCause::Killed);
    });
    if stopping.await.is_ok() {
        fault.0.hit();
    }
}

/// Begins a resharing, and strikes a node in one of its states. They last only milliseconds, so other faults rarely begin in them.
pub(crate) async fn interrupt_resharing(world: World) {
    let (seat, phase) = (pick(&world.honest()), pick(&Phase::ALL[1..]));
    if chance(70) {
        spawn_local(clients::refresh(world, seat));
    } else {
        lose_disk(world, seat, true).await;
    }
    until(5000, || (world.census.borrow().phase >= phase).then_some(())).await;
    match between(0, 4) {
        0 => lasting(inject("kill", &[victim(world)], Effect::Down)).await,
        1 => lasting(inject("power cut", &world.seats(), Effect::Down)).await,
        2 => lasting(cut(world, &group(world), severed())).await,
        _ => lose_disk(world, victim(world), chance(50)).await,
    }
}

/// A start with a new key and without a share, unless the log or the roots would not survive it.
pub(crate) async fn lose_disk(world: World, seat: Seat, keeps_public_files: bool) {
    if !world.write_off(seat) {
        return;
    }
    let fault = inject(if keeps_public_files { "lost sealing key" } else { "lost disk" }, &[seat], Effect::Down);
    world.replace_disk(seat, |disk| if keeps_public_files { disk.unsealed() } else { Disk::empty() });
    fault.lasting(between(1, 1000)).await;
}

/// Keeps a node down for good, if `t` others have their records and shares.
pub(crate) fn switch_off(world: World, seat: Seat) {
    if world.plan.liar.is_none() && world.is_formed() && world.write_off(seat) {
        std::mem::forget(inject("switched off", &[seat], Effect::Down));
    }
}

/// Puts back an older copy of a disk, also during a full stop. One such disk must be noticed, if no other disk is bad and nobody lies.
async fn restore_disk(world: World) {
    let seat = pick(&world.seats());
    let backup = world.disk(seat, Disk::backup);
    sleep(duration_ms()).await;
    if put_back(world, seat, backup) && chance(40) {
        lasting(inject("power cut", &world.seats(), Effect::Down)).await;
    }
}

/// Restarts a node on `backup` if the cluster must survive that, and returns whether it did.
pub(crate) fn put_back(world: World, seat: Seat, backup: Disk) -> bool {
    let has_same_key = world.plan.seals(seat) && world.disk(seat, |disk| disk.node_key) == backup.node_key;
    let is_only_fault = world.census.borrow().lost.is_empty() && world.plan.liar.is_none();
    let is_restored = backup.marker.is_some() && has_same_key && is_only_fault && world.seats().contains(&seat) && world.write_off(seat);
    if is_restored {
        let _down = inject("restored disk", &[seat], Effect::Down);
        world.replace_disk(seat, |_| backup);
        world.census.borrow().restored = Some(seat);
    }
    is_restored
}

/// Only one seat of a run has a clock that is far off, because `t` wrong clocks may move log time for good.
async fn jump_clock(world: World) {
    let offset_ms = pick(&[-1, 1]) * pick(&[80_000, 3_600_000, 315_360_000_000]);
    inject("clock jump", &[world.plan.liar.unwrap_or(Seat(2))], Effect::ClockOffset(offset_ms)).lasting(duration_ms()).await;
}
