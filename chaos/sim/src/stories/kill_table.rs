//! The kill table: a repair among five nodes, in which one of them dies at a given port call.
//!
//! A run without a fatal call counts the victim's calls in each state. Runs of the same seed equal it up to their kill, so together they
//! leave out no call.

use std::sync::atomic::Ordering::Relaxed;

use dstack_protocol::{Epoch, Seat};

use super::opening::{A, B, D, E, led_by_a};
use crate::cell::SyncCell;
use crate::census::Phase;
use crate::disk::Disk;
use crate::executor::{sleep, until};
use crate::injection::{Effect, Port, inject};
use crate::random::pick;
use crate::world::World;
use crate::{clients, system};

pub(super) const LEADER: Seat = A;
pub(super) const DEALER: Seat = B;
pub(super) const STAYING_HOLDER: Seat = D;
pub(super) const NEW_HOLDER: Seat = E;

static BOUNDARIES: SyncCell<Vec<u64>> = SyncCell::new(Vec::new());

/// The number of the victim's port calls before each state of the repair, and before its end.
pub(crate) fn boundaries() -> Vec<u64> {
    BOUNDARIES.borrow().clone()
}

pub(super) async fn row(world: World, victim: Seat) {
    clients::release_legacy(world, A, &led_by_a(world).await[0]).await;
    assert!(world.write_off(NEW_HOLDER));
    drop(inject("lost disk", &[NEW_HOLDER], Effect::Down));
    world.replace_disk(NEW_HOLDER, Disk::unsealed);

    let (allowed, deadline_ms) = (world.plan.fatal_call.unwrap_or(u64::MAX), system::elapsed_ms() + 20_000);
    let fuse = inject("kill at a port", &[victim], Effect::Fuse { port: Port::Any, passes: allowed.into() });
    let Effect::Fuse { passes, .. } = &fuse.0.effect else { unreachable!() };
    for state in 0..=Phase::ALL.len() {
        while states_passed(world) < state && !fuse.0.has_hit() {
            assert!(system::elapsed_ms() < deadline_ms, "the repair does not end");
            sleep(1).await;
        }
        BOUNDARIES.borrow().push(allowed.wrapping_sub(passes.load(Relaxed)));
    }
    if world.plan.fatal_call.is_some() {
        assert!(until(1000, || fuse.0.has_hit().then_some(())).await.is_some(), "the repair has fewer port calls");
        // The victim returns before the others miss it, while they wait for it, or after they have gone on.
        return fuse.lasting(pick(&[1, 1500, 7000])).await;
    }
    let roles = world.node(LEADER).unwrap().read(|state| {
        let dealers = &state.ceremonies.values().next().unwrap().open.dealers;
        [DEALER, STAYING_HOLDER].map(|seat| dealers.contains(&state.seats[&seat].index))
    });
    assert_eq!((roles, world.leader()), (Ok([true, false]), Some(LEADER)));
}

fn states_passed(world: World) -> usize {
    let census = world.census.borrow();
    if census.phase == Phase::Open && census.epoch > Epoch(1) { Phase::ALL.len() } else { census.phase as usize }
}
