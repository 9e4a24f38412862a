//! Latency estimates of peers.
//!
//! The estimate is the smoothed response time, or the age of the oldest unanswered request if that is larger. A silent peer thus ranks last
//! as soon as it is late, long before its requests time out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use dstack_protocol::Seat;
use tokio::time::Instant;

/// Smoothing of measured answers: 1/8 of the newest.
const SMOOTHING: u32 = 8;

#[derive(Debug, Default)]
pub struct Latencies {
    by_seat: BTreeMap<Seat, Peer>,
    next: u64,
}

#[derive(Debug, Default)]
struct Peer {
    smoothed: Option<Duration>,
    /// Requests on their way, oldest first.
    waiting: BTreeSet<(Instant, u64)>,
}

/// Token of a request in flight.
#[derive(Debug, Clone, Copy)]
pub struct Sent {
    seat: Seat,
    at: Instant,
    number: u64,
}

impl Latencies {
    pub fn sent(&mut self, seat: Seat, at: Instant) -> Sent {
        let number = self.next;
        self.next = self.next.wrapping_add(1);
        self.by_seat.entry(seat).or_default().waiting.insert((at, number));
        Sent { seat, at, number }
    }

    pub fn ended(&mut self, sent: Sent, now: Instant, answered: bool) {
        let peer = self.by_seat.entry(sent.seat).or_default();
        peer.waiting.remove(&(sent.at, sent.number));
        let took = now.saturating_duration_since(sent.at);
        peer.smoothed = match (answered, peer.smoothed) {
            (true, Some(old)) => Some((old * (SMOOTHING - 1) + took) / SMOOTHING),
            (true, None) => Some(took),
            (false, _) => None,
        };
    }

    /// The latency of `seat`, or `None` if it was not reached lately.
    pub fn of(&self, seat: Seat, now: Instant) -> Option<Duration> {
        let peer = self.by_seat.get(&seat)?;
        let waited = peer.waiting.first().map(|(at, _)| now.saturating_duration_since(*at));
        peer.smoothed.map(|smoothed| smoothed.max(waited.unwrap_or_default()))
    }
}

/// Awaits the `answer` of `seat`, and measures its time from `due` on. An earlier answer counts only if it is a failure.
pub async fn measured<T>(
    latencies: &Mutex<Latencies>,
    seat: Seat,
    due: impl Future<Output = ()>,
    answer: impl Future<Output = T>,
    is_answered: impl FnOnce(&T) -> bool,
) -> T {
    let (mut answer, lock) = (std::pin::pin!(answer), || latencies.lock().unwrap_or_else(PoisonError::into_inner));
    let early = tokio::select! {
        biased;
        () = due => None,
        early = &mut answer => Some(early),
    };
    if let Some(early) = early {
        if !is_answered(&early) {
            lock().by_seat.entry(seat).or_default().smoothed = None;
        }
        return early;
    }
    let sent = lock().sent(seat, Instant::now());
    let answer = answer.await;
    lock().ended(sent, Instant::now(), is_answered(&answer));
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const PEER: Seat = Seat(2);

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_commit_does_not_count() {
        let latencies = Mutex::<Latencies>::default();
        let estimate = || latencies.lock().unwrap().of(PEER, Instant::now());
        let commit = Instant::now() + 1000 * MS;
        measured(&latencies, PEER, tokio::time::sleep_until(commit), tokio::time::sleep_until(commit + MS), |()| true).await;
        assert_eq!(estimate(), Some(MS));
        for (is_answered, expected) in [(true, Some(MS)), (false, None)] {
            measured(&latencies, PEER, std::future::pending(), async {}, |()| is_answered).await;
            assert_eq!(estimate(), expected);
        }
    }

    #[test]
    fn answers_are_smoothed_and_a_failure_forgets_them() {
        let (mut latencies, start) = (Latencies::default(), Instant::now());
        assert_eq!(latencies.of(PEER, start), None);
        for (took, expected) in [(8, 8), (16, 9), (1, 8)] {
            let sent = latencies.sent(PEER, start);
            latencies.ended(sent, start + MS * took, true);
            assert_eq!(latencies.of(PEER, start + MS * took), Some(MS * expected));
        }
        let sent = latencies.sent(PEER, start);
        latencies.ended(sent, start + MS, false);
        assert_eq!(latencies.of(PEER, start), None);
    }

    #[test]
    fn a_peer_is_as_far_as_its_oldest_request_waits() {
        let (mut latencies, start) = (Latencies::default(), Instant::now());
        let sent = latencies.sent(PEER, start);
        latencies.ended(sent, start + MS, true);
        let (first, second) = (latencies.sent(PEER, start), latencies.sent(PEER, start + MS * 40));
        assert_eq!(latencies.of(PEER, start + MS / 2), Some(MS), "nothing is late yet");
        assert_eq!(latencies.of(PEER, start + MS * 90), Some(MS * 90));
        latencies.ended(second, start + MS * 41, true);
        assert_eq!(latencies.of(PEER, start + MS * 90), Some(MS * 90), "a younger one was answered");
        latencies.ended(first, start + MS * 91, false);
        assert_eq!(latencies.of(PEER, start + MS * 91), None);
    }
}
