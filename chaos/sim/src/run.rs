//! One run in this process: a story, or the faults and attacks that a seed draws.

use std::sync::OnceLock;
use std::time::Duration;

use dstack_ledger::planner::ATTEMPTS_UNATTENDED_MAX;
use dstack_protocol::Seat;
use dstack_rules::History;
use dstack_runtime::blocking;
use tokio::task::{JoinSet, spawn_local};

use crate::executor::{self, Process, sleep};
use crate::faults::{self, Script};
use crate::injection::{self, Effect};
use crate::plan::{Plan, WorldKind};
use crate::random::{between, chance, pick, shuffled};
use crate::rotation::Step;
use crate::stories::Story;
use crate::world::{Machines, World};
use crate::{disk, forgery, liars, logs, operators, revocations, rotation, second_process, shares, system, thief, timeline, workload};

static WORLD: OnceLock<World> = OnceLock::new();

/// Simulates a run. The process cannot return to real time afterwards.
pub(crate) fn simulate(seed: u64, story: Option<&Story>) -> History {
    system::start(seed);
    logs::capture_panics();
    blocking::run_inline(blocking_delay);
    let world = *WORLD.get_or_init(|| Machines::new(story.map_or_else(|| Plan::draw(WorldKind::of(seed)), |story| story.plan.clone())));
    injection::MAY_KILL.get_or_init(|| |seat| WORLD.get().is_some_and(|world| world.plan.seals(seat) || world.write_off(seat)));
    let script = story.map(|story| story.script);
    executor::run(async move {
        (1..=world.plan.nodes).for_each(|seat| world.switch_on(Seat(seat)));
        if world.plan.reserve > 0 {
            spawn_local(operators::scrap_retired(world));
        }
        spawn_local(shares::watch(world));
        spawn_local(workload::prepare(world));
        match script {
            Some(script) => script(world).await,
            None => swarm(world, seed).await,
        }
        workload::finish(world).await;
    });
    let plan = &world.plan;
    History {
        title: format!("seed {seed}: {plan:?}"),
        command: command(seed, story.map(|story| story.name), plan.fatal_call),
        nodes: plan.nodes,
        threshold: plan.threshold(),
        liar: plan.liar,
        began: system::BEGAN,
        events: timeline::take(),
    }
}

pub(crate) fn command(seed: u64, story: Option<&str>, call: Option<u64>) -> String {
    format!("cargo xtask sim {} --trace", arguments(seed, story, call).join(" "))
}

pub(crate) fn arguments(seed: u64, story: Option<&str>, call: Option<u64>) -> Vec<String> {
    let story = story.map(|name| ["--story".to_owned(), name.to_owned()]);
    let call = call.map(|call| ["--call".to_owned(), call.to_string()]);
    std::iter::once(seed.to_string()).chain(story.into_iter().chain(call).flatten()).collect()
}

/// Whether operators revoke seats in this run. It takes no draw and spares the first seeds, so that these keep the runs that find the
/// planted bugs.
fn revokes_seats(seed: u64, plan: &Plan) -> bool {
    seed > 1000 && matches!(seed % 8, 3 | 4) && plan.liar.is_none()
}

/// Injects a few kinds of fault again and again. With all kinds at once, the cluster would rarely get far enough to show a bug.
async fn swarm(world: World, seed: u64) {
    let mut kinds: Vec<Script> = shuffled(faults::ALL.to_vec());
    kinds.truncate(pick(&[2, 4, 8, 16]));
    if !world.plan.roots.is_empty() && chance(40) {
        kinds.insert(0, |world| Box::pin(faults::interrupt_resharing(world)));
    }
    if !world.plan.roots.is_empty() && chance(25) {
        kinds.push(|world| Box::pin(forgery::some_fields_are_forged(world)));
    }
    // This takes no random number, so the other seeds draw what they drew before these faults existed.
    if seed % 5 == 3 {
        kinds.extend(second_process::FAULTS.repeat(kinds.len().div_ceil(4)));
    }
    if world.plan.liar.is_some() {
        liars::draw(world, &mut kinds);
    }
    // Some runs are long enough for the timers of beacons, bans and ceremonies.
    let (duration_ms, pause_ms_max) = (if chance(2) { 100_000 } else { 10_000 }, pick(&[600, 1500, 4000]));
    let mut running = JoinSet::new();
    running.spawn_local(workload::run(world));
    if !world.plan.roots.is_empty() && chance(6) {
        running.spawn_local(faults::interrupt_sealing(world));
    }
    // A liar would add its share to those of the thief.
    if !world.plan.roots.is_empty() && world.plan.liar.is_none() && world.plan.reserve == 0 && chance(25) {
        running.spawn_local(async move {
            workload::ready().await;
            thief::visits(world).await;
        });
    }
    if world.plan.reserve > 0 {
        running.spawn_local(operators::change_rosters(world));
    }
    if revokes_seats(seed, &world.plan) {
        running.spawn_local(revocations::repeat(world));
    }
    if world.plan.rotates {
        // A replacement takes longer than the faults last. So that they also meet its later steps, they may wait until one is due.
        if let Some(step) = pick(&[None, Some(Step::Move), Some(Step::Destroy)]) {
            workload::ready().await;
            rotation::advance_to(world, step).await;
        }
        running.spawn_local(rotation::repeat(world));
    }
    if chance(85) {
        workload::ready().await;
    }
    let end_ms = system::elapsed_ms() + duration_ms;
    // A key generation that has failed too often waits for an operator.
    let may_fail_again = || {
        let census = world.census.borrow();
        !census.sharings.is_empty() || census.attempts < ATTEMPTS_UNATTENDED_MAX / 2
    };
    while system::elapsed_ms() < end_ms && may_fail_again() {
        running.spawn_local(pick(&kinds)(world));
        sleep(between(1, pause_ms_max)).await;
    }
    running.shutdown().await;
    if revokes_seats(seed, &world.plan) {
        revocations::finish(world).await;
    }
    if world.plan.reserve == 0 && chance(20) {
        faults::switch_off(world, pick(&world.seats()));
    }
    liars::dismiss(world).await;
}

fn blocking_delay() -> Duration {
    let is_late = WORLD.get().is_some_and(|world| chance(world.plan.late_work_percent));
    let starved = |effect: &Effect| if let Effect::StarvedThreads(ms) = effect { Some(*ms) } else { None };
    let slow_ms =
        Process::current().map_or(0, |process| disk::delay_ms(process.seat) + injection::find(process.seat, starved).unwrap_or(0));
    Duration::from_millis(slow_ms + if is_late { between(1, 15) } else { 0 })
}
