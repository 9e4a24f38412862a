//! The story of five nodes in three regions, in which only links and flushes take time.

use dstack_protocol::Seat;
use dstack_rules::Answer;
use tokio::task::JoinSet;

use super::opening::{A, B, C, D, E, led_by_a};
use crate::clients::{beacon, release};
use crate::executor::sleep;
use crate::faults::impair;
use crate::guest::Guest;
use crate::injection::Impairment;
use crate::system::elapsed_ms;
use crate::world::World;

/// Round trips are 6 ms within a region, 40 ms between the first two, and 80 ms to the third.
pub(super) async fn releases_take_three_round_trips_to_a_majority_at_most(world: World) {
    let guest = &led_by_a(world).await[0];
    let links: [(&[Seat], &[Seat], u64); 4] = [(&[A], &[B], 3), (&[C], &[D], 3), (&[A, B], &[C, D], 20), (&[E], &[A, B, C, D], 40)];
    let _links = links.map(|(nodes, peers, one_way_ms)| impair("distance", nodes, peers.to_vec(), Impairment::Distance(one_way_ms)));
    let mut medians = Vec::new();
    // A leader notices only slowly that a link has become long, so each is elected over the delayed ones.
    for (leader, seat, round_trip_ms) in [(B, B, 40), (B, E, 80), (E, E, 80)] {
        assert!(world.leader() == Some(leader) || world.elect(leader).await);
        sleep(3000).await;
        medians.push((median_ms(world, guest, seat).await, round_trip_ms));
    }
    assert!(medians.iter().all(|(median_ms, round_trip_ms)| *median_ms <= 3 * round_trip_ms), "{medians:?}");
}

/// The median of 100 releases at `seat`, of which 20 begin each second.
async fn median_ms(world: World, guest: &'static Guest, seat: Seat) -> u64 {
    let mut releases = JoinSet::new();
    for _ in 0..100 {
        releases.spawn_local(async move {
            let (began_ms, request) = (elapsed_ms(), guest.request(beacon(world, seat).unwrap()));
            assert!(matches!(release(world, &[seat], &request).await, Answer::Keys { .. }));
            elapsed_ms() - began_ms
        });
        sleep(50).await;
    }
    let mut times = releases.join_all().await;
    times.sort_unstable();
    times[times.len() / 2]
}
