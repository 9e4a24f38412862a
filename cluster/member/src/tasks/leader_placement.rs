//! Placement of the leader in the region that gets most key requests.
//!
//! Every release is recorded through the leader, so one in another region costs a further round trip between regions. Each node reports its
//! own count. A liar can therefore attract the leadership, which it could also win by lying about its log. Source: ADR 0057.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dstack_ledger::seating;
use dstack_protocol::Seat;
use dstack_protocol::roster::Roster;
use tracing::info;

use crate::member::Member;
use crate::tasks::reconfiguration::LAG_MAX;

/// The time over which requests are counted. A leader that lasts less moves nothing.
const WINDOW: Duration = Duration::from_secs(20);
/// Requests in a window below which a move is not worth an election.
const REQUESTS_MIN: u64 = 20;
/// The factor by which another region must exceed the leader's, so that two similar regions do not take turns.
const LEAD_MIN: u64 = 2;
const HANDOVER: Duration = Duration::from_secs(3);

pub(crate) async fn run(member: Arc<Member>) {
    loop {
        let (leadership, before) = (member.raft.status().leadership, member.reachability.requests());
        tokio::time::sleep(WINDOW).await;
        if !leadership.is_leader || member.raft.status().leadership != leadership {
            continue;
        }
        let since = |(seat, count): (Seat, u64)| Some((seat, count.saturating_sub(*before.get(&seat)?)));
        let requests = member.reachability.requests().into_iter().filter_map(since).collect();
        let (lags, holding) = (member.raft.lags(), member.reachability.answering(|answer| answer.holds));
        let is_fit = |seat: &Seat| {
            holding.contains(seat) && lags.get(seat).is_some_and(|lag| *lag <= LAG_MAX) && member.reachability.suspected() != Some(*seat)
        };
        let chosen = member.with_view(|view| {
            let fit = seating::keepers(view.state).into_iter().filter(is_fit).collect();
            // An election would restart the timing of a ceremony or of a change of seats.
            let is_at_rest = seating::is_settled(view.state) && view.state.attempt.is_none();
            successor(&view.state.seating.roster, member.seat, &requests, &fit).filter(|_| is_at_rest)
        });
        if let Ok(Some(seat)) = chosen {
            let has_moved = member.raft.transfer_leader(Some(seat), HANDOVER).await == Ok(true);
            info!(peer_id = seat.0, has_moved, "hands leadership to the region with most requests");
        }
    }
}

/// The busiest of the `fit` seats in the busiest region, if that region is clearly busier than the leader's.
fn successor(roster: &Roster, leader: Seat, requests: &BTreeMap<Seat, u64>, fit: &BTreeSet<Seat>) -> Option<Seat> {
    let region = |seat: Seat| roster.listing(seat).map(|listing| listing.labels.region.as_str()).filter(|region| !region.is_empty());
    let of_region = |name: &str| {
        requests.iter().filter(|(seat, _)| region(**seat) == Some(name)).fold(0u64, |sum, (_, count)| sum.saturating_add(*count))
    };
    let ranked = fit.iter().filter_map(|seat| Some((of_region(region(*seat)?), requests.get(seat), *seat)));
    let (count, _, seat) = ranked.max()?;
    (count >= REQUESTS_MIN && count > of_region(region(leader)?).saturating_mul(LEAD_MIN)).then_some(seat)
}

#[cfg(test)]
mod tests {
    use dstack_test_keys::genesis;

    use super::*;

    /// Seat 1 leads.
    fn check(regions: [&str; 5], requests: [u64; 5], fit: &[u16]) -> Option<u16> {
        let mut roster = Roster::founding(0, &genesis::document(5).seats);
        roster.seats.iter_mut().zip(regions).for_each(|(listing, region)| listing.labels.region = region.to_owned());
        let (requests, fit) = ((1..).map(Seat).zip(requests).collect(), fit.iter().copied().map(Seat).collect());
        successor(&roster, Seat(1), &requests, &fit).map(|seat| seat.0)
    }

    #[test]
    fn the_leader_moves_only_to_a_fit_node_of_a_clearly_busier_region() {
        let (regions, all) = (["a", "a", "b", "b", "c"], &[2, 3, 4, 5]);
        assert_eq!(check(regions, [10, 0, 30, 20, 40], all), Some(3));
        assert_eq!(check(regions, [10, 0, 30, 20, 40], &[2, 4, 5]), Some(4));
        assert_eq!(check(regions, [10, 0, 30, 20, 40], &[2]), None);
        assert_eq!(check(regions, [0, 25, 30, 20, 0], all), None, "twice as many is not enough");
        assert_eq!(check(regions, [0, 900, 0, 0, 0], all), None, "its own region is the busiest");
        assert_eq!(check(regions, [0, 0, 19, 0, 0], all), None, "too few to matter");
        assert_eq!(check([""; 5], [0, 0, 900, 0, 0], all), None, "no regions are stated");
        assert_eq!(check(regions, [0, 0, u64::MAX, u64::MAX, 0], all), Some(4));
    }
}
