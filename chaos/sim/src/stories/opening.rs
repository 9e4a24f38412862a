//! The common opening of stories.

use dstack_protocol::Seat;
use dstack_protocol::state::State;

use crate::clients::write;
use crate::executor::{sleep, until};
use crate::guest::Guest;
use crate::workload::ready;
use crate::world::World;

pub(crate) const A: Seat = Seat(1);
pub(crate) const B: Seat = Seat(2);
pub(crate) const C: Seat = Seat(3);
pub(crate) const D: Seat = Seat(4);
pub(crate) const E: Seat = Seat(5);

/// Waits for a formed, idle cluster that [`A`] leads.
pub(crate) async fn led_by_a(world: World) -> &'static [Guest] {
    let guests = ready().await;
    until(10_000, || world.seats().into_iter().all(|seat| world.takes_part(seat)).then_some(())).await.unwrap();
    assert!(world.elect(A).await);
    write(world, A).await;
    sleep(1500).await;
    guests
}

/// Waits until `holds` is true of the leader's state.
pub(crate) async fn until_state(world: World, holds: impl Fn(&State) -> bool) {
    until(30_000, || world.read(&holds)?.then_some(())).await.unwrap();
}
