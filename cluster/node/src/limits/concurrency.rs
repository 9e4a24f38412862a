//! Concurrency limits on requests, in total and for each source.
//!
//! A body may be sent slowly. Each source therefore queues behind its own requests, and anonymous callers have permits apart from attested
//! ones. A few sources can still stall all permits that are held while a body is read, so a short body is read without one.
//!
//! Memory is bounded for long bodies by the permits, and for short ones by the listener's limits on connections and streams.
//! Source: dstack/kms-api.md §1 ("Body limit").

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use dstack_actors::mailbox::Gate;
use dstack_protocol::limits::FRAME_BYTES_MAX;
use dstack_protocol::{Refusal, Seat};
use futures::StreamExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::rates::network;

/// Concurrent requests of attested callers, and of anonymous ones, for each [`BodyLength`].
const ATTESTED_MAX: usize = 96;
const ANONYMOUS_MAX: usize = 96;
/// Requests of one source that are read at once; of callers without evidence until they are answered. Further ones wait.
const OF_SOURCE_MAX: usize = 32;
/// Sources remembered before those with nothing under way are forgotten.
const SOURCES_KEPT: usize = 1024;
/// Longest short body. The 32 streams of a connection then hold as much as its flow-control window.
pub(crate) const SHORT_BODY_BYTES_MAX: usize = 8 * 1024;
/// Timeout for receiving a body.
pub(crate) const BODY_WITHIN: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyLength {
    /// At most [`SHORT_BODY_BYTES_MAX`] are announced. The body is read before a permit is taken.
    Short,
    /// More is announced, or nothing. The body is read under a permit.
    Long,
}

impl BodyLength {
    pub(crate) fn of(body: &Body) -> Self {
        let announced = body.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
        if announced.is_some_and(|bytes| bytes <= SHORT_BODY_BYTES_MAX) { Self::Short } else { Self::Long }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum BodyError {
    Late,
    TooLargeOrBroken,
}

/// Reads the request's body into memory within [`BODY_WITHIN`].
pub(crate) async fn buffer_body(request: Request, bytes_max: usize) -> Result<Request, BodyError> {
    let (parts, body) = request.into_parts();
    let read = async {
        // Chunks are copied, because a chunk of one byte could keep a whole receive buffer alive.
        let (mut chunks, mut bytes) = (body.into_data_stream(), Vec::new());
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.ok().filter(|chunk| bytes.len().saturating_add(chunk.len()) <= bytes_max);
            bytes.extend_from_slice(&chunk.ok_or(BodyError::TooLargeOrBroken)?);
        }
        Ok(Request::from_parts(parts, Body::from(bytes)))
    };
    tokio::time::timeout(BODY_WITHIN, read).await.map_err(|_| BodyError::Late)?
}

/// The permits of one kind of caller. Stalled long bodies take none from requests that have arrived in full.
struct Gates {
    short: Gate,
    long: Gate,
}

pub(crate) struct ConcurrencyLimits {
    attested: Gates,
    anonymous: Gates,
    sources: Mutex<HashMap<(IpAddr, bool), Arc<Semaphore>>>,
}

impl ConcurrencyLimits {
    /// The limits of one listener. The arguments name them in refusals.
    pub(crate) fn new(attested: &'static str, anonymous: &'static str) -> Self {
        let gates = |name, capacity| Gates { short: Gate::new(name, capacity), long: Gate::new(name, capacity) };
        Self { attested: gates(attested, ATTESTED_MAX), anonymous: gates(anonymous, ANONYMOUS_MAX), sources: Mutex::default() }
    }

    /// Waits for a permit of this source. Attested and anonymous callers count apart, as they may share an address. The result is never
    /// `None`, since the semaphore is never closed.
    pub(crate) async fn turn(&self, source: IpAddr, is_attested: bool) -> Option<OwnedSemaphorePermit> {
        let turns = self.turns((network(source), is_attested));
        turns.acquire_owned().await.ok()
    }

    /// Takes a permit of the listener.
    ///
    /// # Errors
    /// `OVERLOADED`, with a retry hint.
    pub(crate) fn enter(&self, is_attested: bool, length: BodyLength) -> Result<OwnedSemaphorePermit, Refusal> {
        let gates = if is_attested { &self.attested } else { &self.anonymous };
        match length {
            BodyLength::Short => gates.short.enter(),
            BodyLength::Long => gates.long.enter(),
        }
    }

    fn turns(&self, source: (IpAddr, bool)) -> Arc<Semaphore> {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        if sources.len() >= SOURCES_KEPT {
            // Whoever waits or is served holds another handle.
            sources.retain(|_, turns| Arc::strong_count(turns) > 1);
        }
        Arc::clone(sources.entry(source).or_insert_with(|| Arc::new(Semaphore::new(OF_SOURCE_MAX))))
    }
}

/// Bytes of bodies that one seat may have under way or in work at this node.
const SEAT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes for each permit, since a semaphore's count is limited.
const UNIT_BYTES: usize = 1024;

/// Budget of request bytes in flight for each seat, so that one member cannot starve the others.
#[derive(Default)]
pub(crate) struct SeatBodies(Mutex<BTreeMap<Seat, Arc<Semaphore>>>);

impl SeatBodies {
    /// Waits until the seat has room for a body of `bytes`, and keeps it until the answer is dropped. One of unknown length counts as the longest.
    pub(crate) async fn take(&self, seat: Seat, bytes: Option<u64>) -> Option<OwnedSemaphorePermit> {
        let bytes = bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(FRAME_BYTES_MAX).min(FRAME_BYTES_MAX);
        let units = u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX);
        let room = {
            let mut seats = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(seats.entry(seat).or_insert_with(|| Arc::new(Semaphore::new(SEAT_BYTES_MAX / UNIT_BYTES))))
        };
        room.acquire_many_owned(units).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use dstack_protocol::governance::{Action, ActionKind, Approval, Entry, Object};
    use dstack_protocol::limits::{APPROVALS_MAX, MEASUREMENT_BYTES_MAX};
    use dstack_protocol::{ClusterId, UnixMillis, Wire as _};
    use futures::poll;

    use super::*;

    fn source(number: u32) -> IpAddr {
        IpAddr::from((number + 0x0a00_0000).to_be_bytes())
    }

    #[tokio::test]
    async fn one_source_waits_for_itself_and_strangers_take_nothing_from_guests() {
        let concurrency = ConcurrencyLimits::new("attested", "anonymous");
        let mut held = Vec::new();
        for _ in 0..OF_SOURCE_MAX {
            held.push((concurrency.turn(source(1), false).await, concurrency.enter(false, BodyLength::Long).unwrap()));
        }
        let mut waiting = Box::pin(concurrency.turn(source(1), false));
        assert!(poll!(&mut waiting).is_pending());
        assert!(poll!(Box::pin(concurrency.turn(source(1), true))).is_ready(), "a guest behind the same address");
        for _ in OF_SOURCE_MAX..ANONYMOUS_MAX {
            held.push((
                concurrency.turn(source(2 + u32::try_from(held.len()).unwrap()), false).await,
                concurrency.enter(false, BodyLength::Long).unwrap(),
            ));
        }
        assert!(concurrency.enter(false, BodyLength::Long).is_err() && concurrency.enter(true, BodyLength::Long).is_ok());
        assert!(concurrency.enter(false, BodyLength::Short).is_ok());
        drop(held.remove(0));
        assert!(poll!(&mut waiting).is_ready() && concurrency.enter(false, BodyLength::Long).is_ok());
    }

    #[test]
    fn the_longest_revocation_is_short_and_a_body_of_unknown_length_is_not() {
        let object = Object::Measurement(vec![1; MEASUREMENT_BYTES_MAX]);
        let action = Action {
            cluster_id: ClusterId([1; 32]),
            kind: ActionKind::Revoke,
            object,
            base_version: 0,
            body: vec![],
            not_after: UnixMillis(1),
        };
        let approvals = (0..=u8::MAX).take(APPROVALS_MAX).map(|number| Approval { operator: [number; 32], sig: [0; 64] }).collect();
        assert_eq!(BodyLength::of(&Body::from(Entry::Propose { action, approvals }.encode())), BodyLength::Short);
        assert_eq!(BodyLength::of(&Body::from(vec![0; SHORT_BODY_BYTES_MAX + 1])), BodyLength::Long);
        assert_eq!(BodyLength::of(&Body::from_stream(futures::stream::pending::<std::io::Result<Vec<u8>>>())), BodyLength::Long);
    }

    #[tokio::test]
    async fn a_member_that_sends_the_longest_bodies_waits_for_itself() {
        let bodies = SeatBodies::default();
        let mut held = Vec::new();
        for _ in 0..SEAT_BYTES_MAX / FRAME_BYTES_MAX {
            held.push(bodies.take(Seat(3), None).await);
        }
        let mut waiting = Box::pin(bodies.take(Seat(3), Some(1)));
        assert!(poll!(&mut waiting).is_pending());
        assert!(poll!(Box::pin(bodies.take(Seat(2), None))).is_ready());
        held.pop();
        assert!(waiting.await.is_some());
    }

    #[tokio::test]
    async fn sources_with_nothing_under_way_are_forgotten_and_the_others_keep_their_turns() {
        let concurrency = ConcurrencyLimits::new("attested", "anonymous");
        let mut held = Vec::new();
        for _ in 0..OF_SOURCE_MAX {
            held.push(concurrency.turn(source(0), false).await);
        }
        for number in 1..=u32::try_from(2 * SOURCES_KEPT).unwrap() {
            drop(concurrency.turn(source(number), false).await);
        }
        assert!(concurrency.sources.lock().unwrap().len() <= SOURCES_KEPT);
        let mut waiting = Box::pin(concurrency.turn(source(0), false));
        assert!(poll!(&mut waiting).is_pending(), "it still waits for its own");
    }
}
