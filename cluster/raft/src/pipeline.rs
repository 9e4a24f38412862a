//! Pipelining of appends to a distant follower.
//!
//! If each append waits for the answer to the one before, an entry and then its commit notice each wait up to a round trip for their turn.
//! On a short link that wait is what forms batches, so appends overlap only on a long one.
//!
//! Source: ADR 0060.

use std::{
    collections::VecDeque,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{Stream, StreamExt as _, stream::FuturesOrdered};
use openraft::{errors::RPCError, raft::StreamAppendResult};
use tokio::time::{Instant, sleep_until};

use crate::{
    rpc::{AppendRequest, AppendResponse},
    types::{LogId, TypeConfig},
};

/// Appends overlap on a link whose round trip takes at least this long.
const LONG_LINK: Duration = Duration::from_millis(10);
/// Appends in flight to one follower. They are spread over the round trip, so that they rarely overtake each other.
const IN_FLIGHT_MAX: u32 = 8;
/// Nothing follows a larger append before its answer. A follower that catches up needs the whole bandwidth to answer in time.
const OVERLAPPED_BYTES_MAX: usize = 16 << 10;
/// The least by which a slower answer raises the estimate of the round trip.
const RISE_MIN: Duration = Duration::from_micros(4);

/// Estimate of a link's round trip. It follows the fastest answers, because slow ones show load rather than distance.
#[derive(Debug, Default)]
pub(crate) struct RoundTrip(Mutex<Option<Duration>>);

impl RoundTrip {
    fn record(&self, took: Duration) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *known = Some(known.map_or(took, |known| took.min(known + RISE_MIN.max(known / 256))));
    }

    /// The pause between overlapping appends; `None` on a short link.
    fn pause(&self) -> Option<Duration> {
        let known = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.filter(|round_trip| *round_trip >= LONG_LINK).map(|round_trip| round_trip / IN_FLIGHT_MAX)
    }
}

/// The number of linearizable reads that have begun at this node.
#[derive(Debug, Default)]
pub(crate) struct Reads(AtomicU64);

impl Reads {
    pub(crate) fn begin(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }

    fn count(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// An append in flight.
struct Sent {
    at: Instant,
    reads: u64,
    prev: Option<LogId>,
    last: Option<LogId>,
    /// Whether the entry `prev` was still on its way, so that this append may have arrived first.
    may_overtake: bool,
}

pub(crate) type Outcome<T> = Result<T, RPCError<TypeConfig>>;

/// Passes each of `requests` to `send`, which returns its size in bytes and its answer. Yields the results in the same order.
///
/// The stream ends after the first append that is not accepted whole. openraft then begins a new one after the last acknowledged entry.
pub(crate) fn results<'a, F: Future<Output = Outcome<AppendResponse>> + 'a>(
    round_trip: &'a RoundTrip,
    reads: &'a Reads,
    requests: impl Stream<Item = AppendRequest> + Unpin + 'a,
    send: impl Fn(AppendRequest) -> (usize, F) + 'a,
) -> impl Stream<Item = Outcome<StreamAppendResult<TypeConfig>>> + 'a {
    let (requests, sent, answers) = (requests.fuse(), VecDeque::new(), FuturesOrdered::new());
    let pipeline = Pipeline { round_trip, reads, requests, send, sent, answers, next_at: None, acknowledged: None };
    futures::stream::unfold(Some(pipeline), move |pipeline| async move {
        let mut pipeline = pipeline?;
        loop {
            let (sent, answer) = pipeline.next_answer().await?;
            match answer {
                Ok(AppendResponse::Success) => {
                    round_trip.record(sent.at.elapsed());
                    pipeline.acknowledged = Some(sent.last);
                    // openraft takes this result for the answer to an empty append behind it too, and confirms reads by that later time.
                    let is_ambiguous = pipeline.sent.front().is_some_and(|next| next.last == sent.last);
                    if !is_ambiguous || reads.count() == sent.reads {
                        return Some((Ok(Ok(sent.last)), Some(pipeline)));
                    }
                }
                // openraft would take this conflict for a loss of the follower's log, and search for its end.
                Ok(AppendResponse::Conflict) if sent.may_overtake => return None,
                answer => return Some((answer.map(|response| response.into_stream_result(sent.prev, sent.last)), None)),
            }
        }
    })
}

struct Pipeline<'a, R, S, F: Future> {
    round_trip: &'a RoundTrip,
    reads: &'a Reads,
    requests: R,
    send: S,
    /// The appends in flight, and their answers in the same order.
    sent: VecDeque<Sent>,
    answers: FuturesOrdered<F>,
    /// When the next append may follow those in flight; `None` if it waits for all their answers.
    next_at: Option<Instant>,
    /// The last entry that the follower has acknowledged in this stream. Nothing overlaps before its first answer.
    acknowledged: Option<Option<LogId>>,
}

impl<R: Stream<Item = AppendRequest> + Unpin, S: Fn(AppendRequest) -> (usize, F), F: Future> Pipeline<'_, R, S, F> {
    /// Sends requests as they become due, until the oldest one in flight is answered.
    async fn next_answer(&mut self) -> Option<(Sent, F::Output)> {
        loop {
            let is_idle = self.sent.is_empty();
            let due = self.next_at.filter(|_| !is_idle && self.sent.len() < IN_FLIGHT_MAX as usize);
            let request = async {
                if let Some(due) = due {
                    sleep_until(due).await;
                }
                self.requests.next().await
            };
            let request = tokio::select! {
                biased;
                Some(answer) = self.answers.next() => return Some((self.sent.pop_front()?, answer)),
                Some(request) = request, if is_idle || due.is_some() => request,
                else => return None,
            };
            self.begin(request);
        }
    }

    fn begin(&mut self, request: AppendRequest) {
        let (at, prev, last) = (Instant::now(), request.prev_log_id, request.entries.last().map(|entry| entry.log_id));
        let reads = self.reads.count();
        let (bytes, answer) = (self.send)(request);
        let may_overlap = self.acknowledged.is_some() && bytes <= OVERLAPPED_BYTES_MAX;
        self.next_at = self.round_trip.pause().filter(|_| may_overlap).map(|pause| at + pause);
        let may_overtake = self.acknowledged.is_some_and(|acknowledged| acknowledged < prev);
        self.sent.push_back(Sent { at, reads, prev, last: last.or(prev), may_overtake });
        self.answers.push_back(answer);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use openraft::{entry::RaftEntry as _, raft::StreamAppendError};

    use super::*;
    use crate::types::{Entry, LeaderId, Vote};

    const LEADER: LeaderId = LeaderId { term: 1, node_id: 1 };

    /// A link that stays short although answers take long, and one that is long.
    const SHORT: Duration = Duration::from_millis(1);
    const LONG: Duration = Duration::from_millis(40);

    /// Sends appends of `entries` KiB each, which are all ready at once. From number `held` on, answers wait until all are sent. Returns how
    /// many were in flight before each, and the results by log index.
    async fn run(link: Duration, entries: &[u64], held: usize, conflict_after: Option<u64>) -> (Vec<usize>, Vec<Result<u64, u64>>) {
        run_with_read(link, entries, held, conflict_after, None).await
    }

    /// A read begins right after append number `read_after` is sent.
    async fn run_with_read(
        link: Duration,
        entries: &[u64],
        held: usize,
        conflict_after: Option<u64>,
        read_after: Option<usize>,
    ) -> (Vec<usize>, Vec<Result<u64, u64>>) {
        let reads = Reads::default();
        let (round_trip, answered, before, mut end) = (RoundTrip::default(), &Cell::new(0), &RefCell::new(Vec::new()), 0);
        round_trip.record(link);
        let append = |count: &u64| {
            let (prev, vote) = (end, Vote { leader_id: LEADER, committed: true });
            end += count;
            let entries = (prev + 1..=end).map(|index| Entry::new_blank(LogId::new(LEADER, index))).collect();
            AppendRequest { vote, prev_log_id: Some(LogId::new(LEADER, prev)), entries, leader_commit: None }
        };
        let send = |request: AppendRequest| {
            let number = before.borrow().len();
            before.borrow_mut().push(number - answered.get());
            if read_after == Some(number) {
                reads.begin();
            }
            (request.entries.len() << 10, async move {
                tokio::time::sleep(LONG).await;
                while number >= held && before.borrow().len() < entries.len() {
                    tokio::time::sleep(SHORT).await;
                }
                answered.set(answered.get() + 1);
                let conflicts = request.prev_log_id.map(|prev| prev.index) == conflict_after;
                Ok(if conflicts { AppendResponse::Conflict } else { AppendResponse::Success })
            })
        };
        let by_index = |result: Outcome<StreamAppendResult<TypeConfig>>| match result.unwrap() {
            Ok(last) => Ok(last.unwrap().index),
            Err(StreamAppendError::Conflict(prev)) => Err(prev.index),
            Err(other) => panic!("{other}"),
        };
        let requests = futures::stream::iter(entries.iter().map(append));
        let results =
            tokio::time::timeout(Duration::from_secs(30), results(&round_trip, &reads, requests, send).map(by_index).collect()).await;
        (before.take(), results.expect("an append waits for an answer that it should overlap"))
    }

    #[tokio::test(start_paused = true)]
    async fn appends_overlap_on_a_long_link_only() {
        assert_eq!(run(LONG, &[1, 1, 0, 2], 1, None).await, (vec![0, 0, 1, 2], vec![Ok(1), Ok(2), Ok(2), Ok(4)]));
        assert_eq!(run(SHORT, &[1, 1, 0, 2], 4, None).await.0, [0, 0, 0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_follows_a_long_append_before_its_answer() {
        assert_eq!(run(LONG, &[1, 17, 1, 1], 2, None).await.0, [0, 0, 0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_conflict_is_reported_unless_the_append_may_have_overtaken_another() {
        assert_eq!(run(LONG, &[1, 1, 1, 1], 1, Some(2)).await.1, [Ok(1), Ok(2)]);
        assert_eq!(run(LONG, &[1, 1, 1, 1], 1, Some(1)).await.1, [Ok(1), Err(1)]);
        assert_eq!(run(LONG, &[1, 1], 1, Some(0)).await.1, [Err(0)]);
        assert_eq!(run(SHORT, &[1, 1, 1, 1], 4, Some(2)).await.1, [Ok(1), Ok(2), Err(2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_to_an_append_from_before_a_read_does_not_count_for_the_empty_one_behind_it() {
        assert_eq!(run_with_read(LONG, &[1, 1, 0], 1, Some(2), Some(1)).await.1, [Ok(1)], "the empty append was refused");
        assert_eq!(run_with_read(LONG, &[1, 1, 0], 1, None, Some(1)).await.1, [Ok(1), Ok(2)]);
        assert_eq!(run_with_read(LONG, &[1, 1, 0], 1, None, Some(0)).await.1, [Ok(1), Ok(2), Ok(2)]);
    }

    #[test]
    fn a_burst_of_slow_answers_does_not_make_a_link_long() {
        let round_trip = RoundTrip::default();
        round_trip.record(Duration::from_millis(1));
        (0..500).for_each(|_| round_trip.record(Duration::from_millis(40)));
        assert_eq!(round_trip.pause(), None);
        (0..500).for_each(|_| round_trip.record(Duration::from_millis(40)));
        assert_eq!(round_trip.pause(), Some(Duration::from_millis(5)), "the follower has moved");
    }

    #[test]
    fn the_estimate_rises_from_zero() {
        let round_trip = RoundTrip::default();
        round_trip.record(Duration::ZERO);
        (0..1500).for_each(|_| round_trip.record(LONG));
        assert_eq!(round_trip.pause(), Some(Duration::from_millis(5)));
    }
}
