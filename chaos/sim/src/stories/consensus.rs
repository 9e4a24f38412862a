//! Stories of elections, replication and snapshots.

use dstack_protocol::Seat;

use crate::clients::write;
use crate::faults::cut;
use crate::injection::Impairment;
use crate::workload::ready;
use crate::world::World;

/// A leader is cut off during a write. Its entry arrives after the others have applied their own at that index, which they once took for a
/// fork.
pub(super) async fn stale_leader_returns(world: World) {
    ready().await;
    assert!(world.elect(Seat(1)).await);
    write(world, Seat(1)).await;
    let _cut = cut(world, &[Seat(1)], Impairment::Hold);
    write(world, Seat(1)).await;
    write(world, Seat(2)).await;
}
