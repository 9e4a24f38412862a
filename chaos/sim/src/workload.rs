//! The clients of a run, and the requests that must be served after its last fault.

use dstack_protocol::command::Command;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::state::State;
use dstack_protocol::{AppId, Generation, RootTag, Seat};
use dstack_rules::{Answer, Event};
use futures::future::join_all;
use tokio::task::spawn_local;

use crate::cell::SyncCell;
use crate::clients::{self, APPS};
use crate::executor::{self, Process, sleep, until};
use crate::guest::{ClientRequest, Guest};
use crate::injection::keeps_down;
use crate::random::{self, between, chance, pick, shuffled};
use crate::world::World;
use crate::{operators, rotation, shares, timeline};

/// The time that a cluster has to recover from its last fault.
const GRACE_MS: u64 = 10_000;
/// A cluster without shares may take longer: a key generation that lost a participant ends only when its round times out.
const FORMING_MS_MAX: u64 = 200_000;

static GUESTS: SyncCell<Option<&[Guest]>> = SyncCell::new(None);

/// Waits for the cluster to form, registers the apps and, if there are keys to release, boots a guest of each.
pub(crate) async fn prepare(world: World) {
    while !world.is_formed() {
        sleep(20).await;
    }
    let register = async |app| loop {
        let seat = pick(&world.honest());
        let answer = clients::govern(world, seat, ActionKind::SetAppPolicy, Object::App(app)).await;
        let patience_ms = if matches!(answer, Answer::Written { .. }) { 5000 } else { 200 };
        if until(patience_ms, || world.node(seat)?.read(|state| state.apps.get(&app).map(drop)).ok()?).await.is_some() {
            break;
        }
    };
    join_all(APPS.map(register)).await;
    boot_guests(world).await;
}

/// Replaces the guests with ones whose sessions are new.
pub(crate) async fn boot_guests(world: World) {
    if let Some(beacon) = until(FORMING_MS_MAX, || clients::beacon(world, pick(&world.honest()))).await {
        let apps = APPS.into_iter().filter(|_| world.has_root(RootTag::Prf));
        *GUESTS.borrow() = Some(Vec::leak(apps.map(|app| Guest::new(&world.platform, app, beacon)).collect()));
    }
}

/// Waits for [`prepare`], and returns the guests of [`APPS`]. There are none in world `raft`, or if the cluster does not form.
pub(crate) async fn ready() -> &'static [Guest] {
    until(FORMING_MS_MAX, || *GUESTS.borrow()).await.unwrap_or_default()
}

/// Starts operations at drawn nodes for ever, without waiting for their answers.
pub(crate) async fn run(world: World) {
    let guests = ready().await;
    loop {
        sleep(between(1, world.plan.think_ms_max)).await;
        // Bursts make entries share a flush and policy changes compete.
        let kind = between(0, 9);
        for _ in 0..pick(&[1, 1, 1, 3]) {
            spawn_local(operate(world, guests, kind));
        }
    }
}

async fn operate(world: World, guests: &[Guest], kind: u64) {
    let seats = shuffled(world.honest());
    let (seat, app) = (seats[0], between(0, 1) as usize);
    let request = |app: usize| Some(guests.get(app)?.request_of(generation(world, seat, APPS[app]), clients::beacon(world, seat)?));
    match kind {
        _ if chance(world.plan.checkpoint_percent) => drop(clients::propose(world, seat, Command::Checkpoint).await),
        _ if chance(world.plan.refresh_percent) => drop(clients::refresh(world, seat).await),
        0 => drop(clients::govern(world, seat, ActionKind::SetAppPolicy, Object::App(APPS[app])).await),
        1 if chance(50) => drop(clients::govern(world, seat, ActionKind::Unrevoke, Object::App(APPS[1])).await),
        1 => {
            // The same request is sent before and after the revocation, so the second time its intent is already in the log.
            let request = request(1);
            join_all(request.iter().map(|request| clients::release(world, &seats[..1], request))).await;
            clients::govern(world, seat, ActionKind::Revoke, Object::App(APPS[1])).await;
            join_all(request.iter().map(|request| clients::release(world, &seats[1..2], request))).await;
        }
        2 => drop(clients::read(world, seat, chance(50).then_some(APPS[app])).await),
        // Some of these files are sealed for the other app, and must not open.
        3..=4 if let Some(request) = guests.get(app).and_then(|guest| file_request(world, seat, guest, true)) => {
            drop(clients::release(world, &seats[..2], &request).await)
        }
        3..=5 if let Some(request) = request(app) => drop(clients::release(world, &seats[..2], &request).await),
        6..=7 if let Some(guest) = guests.get(app) => {
            drop(clients::release_legacy_of(world, seat, guest, generation(world, seat, guest.app)).await)
        }
        _ => {
            clients::write(world, seat).await;
            if chance(40) {
                clients::read(world, seats[1], None).await;
            }
        }
    }
}

/// A request for a file of the oldest generation that serves, if that has root `enc`. It stays the oldest after the apps have moved.
fn file_request(world: World, seat: Seat, guest: &Guest, may_be_foreign: bool) -> Option<ClientRequest> {
    let oldest = |state: &State| {
        let serves = |generation: &Generation| !state.is_destroyed(*generation);
        let generation = Some(state.oldest_generation()).filter(serves).unwrap_or(state.newest_generation());
        Some((generation, state.root_key(generation, RootTag::Enc)?.try_into().ok()?))
    };
    let root = world.node(seat)?.read(oldest).ok()??;
    let app = if may_be_foreign && chance(25) { pick(&APPS) } else { guest.app };
    Some(guest.file_request(app, root, clients::beacon(world, seat)?))
}

/// The generation of the app, as the node knows it.
fn current_generation(world: World, seat: Seat, app: AppId) -> Generation {
    world.node(seat).and_then(|node| node.read(|state| state.generation_of(&app)).ok()).unwrap_or(Generation(0))
}

/// The generation that a guest asks for. Some ask for a neighbour, which may be destroyed, or not yet in use.
fn generation(world: World, seat: Seat, app: AppId) -> Generation {
    let current = current_generation(world, seat, app);
    if world.plan.rotates { Generation(current.0.saturating_add_signed(pick(&[-1, 0, 0, 0, 1]))) } else { current }
}

/// Ends a run whose faults have ended: after the grace period, every honest node must serve every kind of request.
pub(crate) async fn finish(world: World) {
    executor::set_step_ms_max(12);
    until(FORMING_MS_MAX, || world.is_formed().then_some(())).await;
    operators::finish(world).await;
    let seats = || world.serving().into_iter();
    until(2000, || seats().try_for_each(|seat| Process::of(seat).map(drop))).await;
    timeline::record(Event::Calm { grace_ms: GRACE_MS });
    sleep(GRACE_MS).await;
    // Apps that are still being registered may need their timelock. Without them there is no probe, which breaks the rule too.
    if let Some(guests) = until(GRACE_MS, || *GUESTS.borrow()).await {
        join_all(seats().map(|seat| probe(world, seat, guests.first()))).await;
        if world.plan.rotates && !world.seats().into_iter().any(keeps_down) {
            rotation::finish(world).await;
            sleep(1000).await;
            join_all(seats().map(|seat| probe(world, seat, guests.first()))).await;
        }
    }
    rotation::await_key_generation(world).await;
    shares::finish(world).await;
    // The followers apply the last writes.
    sleep(500).await;
    for node in world.honest().into_iter().filter_map(|seat| world.node(seat)) {
        let _none_before_genesis = node.read(|state| node.record_state(state));
    }
}

async fn probe(world: World, seat: Seat, guest: Option<&Guest>) {
    clients::write(world, seat).await;
    clients::read(world, seat, None).await;
    clients::govern(world, seat, ActionKind::SetAppPolicy, Object::App(AppId(random::bytes()))).await;
    if let Some(guest) = guest {
        let generation = || current_generation(world, seat, guest.app);
        clients::release_legacy_of(world, seat, guest, generation()).await;
        clients::release(world, &[seat], &guest.request_of(generation(), clients::beacon(world, seat).unwrap_or_default())).await;
        if let Some(request) = file_request(world, seat, guest, false) {
            clients::release(world, &[seat], &request).await;
        }
    }
}
