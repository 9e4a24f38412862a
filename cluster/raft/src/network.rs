//! openraft network over a [`Transport`].
//!
//! Owns: encoding of requests, validation of responses, and the errors that make openraft back off or retry.
//! Source: ADR 0002, pitfalls 7 and 10 (bounded calls, pre-vote and transfer implemented).

use std::{
    collections::BTreeMap,
    future::Future,
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use dstack_protocol::Seat;
use futures::{Stream, StreamExt as _, future::BoxFuture, stream::BoxStream};
use openraft::{
    RPCTypes, RaftNetworkFactory, RaftNetworkV2,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::RPCOption,
    raft::{SnapshotResponse, StreamAppendResult, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse},
};
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tracing::warn;

use crate::{
    apply::State,
    format, guard, metrics,
    pipeline::{self, Outcome, Reads, RoundTrip},
    rpc::{
        self, AppendRequest, AppendResponse, AppendResponseWire, SnapshotChunk, SnapshotResponseWire, TransferResponseWire, VoteRequest,
        VoteResponse, VoteWire,
    },
    term_limits::TermLimits,
    transport::{Reply, RpcKind, SNAPSHOT_CHUNK_BYTES, Transport, TransportError},
    types::{LogId, TypeConfig, Vote, node_id, seat_of, vote_for_nobody},
};

/// Chunks that may be answered with an earlier offset before a transfer is given up.
const SNAPSHOT_REWINDS_MAX: u32 = 4;

/// Makes one connection per peer for openraft.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) seat: Seat,
    pub(crate) state: Arc<State>,
    /// Receives each seat whose process takes the log without being counted.
    pub(crate) uncounted: mpsc::Sender<Seat>,
    pub(crate) transport: Arc<dyn Transport>,
    /// Our current term, as far as it is known here; only bounds what peers may claim.
    pub(crate) term: watch::Receiver<u64>,
    pub(crate) term_limits: Arc<TermLimits>,
    pub(crate) step_down_limiter: Arc<StepDownLimiter>,
    pub(crate) reads: Arc<Reads>,
}

/// Rate limit on step-downs caused by a peer's newer vote.
///
/// In Raft, one response with a newer vote deposes the leader, so a malicious peer could keep the cluster leaderless. After such a response
/// has counted, further ones from that peer count for a while only together with another peer's. An honest peer that happens to hold a
/// newer vote follows no leader until that time has passed.
#[derive(Debug, Default)]
pub(crate) struct StepDownLimiter(Mutex<BTreeMap<u64, NewerVoteHistory>>);

/// History of the newer votes that one peer reported.
#[derive(Debug, Clone, Copy)]
struct NewerVoteHistory {
    last: Instant,
    /// The last one that counted, and for how long no further one does.
    counted: Instant,
    pause: Duration,
}

/// First and longest pause. It doubles with each response that counts alone. It starts short, because an honest follower on a bad link also
/// runs ahead a few times.
const STEP_DOWN_PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(600));
/// The pause halves in each such time without a newer vote from that peer.
const STEP_DOWN_HALF_LIFE: Duration = Duration::from_secs(30);
/// Responses of two peers within this time are attributed to the same election.
const SAME_ELECTION_WINDOW: Duration = Duration::from_secs(3);

impl StepDownLimiter {
    /// Whether the newer vote that `peer` answers with counts.
    fn counts(&self, peer: u64, now: Instant) -> bool {
        let mut told = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let others = told.iter().any(|(other, told)| *other != peer && now.duration_since(told.last) < SAME_ELECTION_WINDOW);
        let (first, longest) = STEP_DOWN_PAUSE;
        let Some(before) = told.get_mut(&peer) else {
            told.insert(peer, NewerVoteHistory { last: now, counted: now, pause: first });
            return true;
        };
        let quiet = now.duration_since(std::mem::replace(&mut before.last, now));
        before.pause = before.pause.mul_f64(0.5f64.powf(quiet.div_duration_f64(STEP_DOWN_HALF_LIFE).floor())).max(first);
        if others {
            return true;
        }
        if now.duration_since(before.counted) < before.pause {
            return false;
        }
        before.pause = (before.pause * 2).min(longest);
        before.counted = now;
        true
    }
}

impl Network {
    pub(crate) fn peer(&self, target: u64) -> Peer {
        Peer { network: self.clone(), target, round_trip: RoundTrip::default() }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &()) -> Peer {
        self.peer(target)
    }
}

/// Connection to one peer.
pub(crate) struct Peer {
    network: Network,
    target: u64,
    round_trip: RoundTrip,
}

fn broken(cause: &dyn std::error::Error) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(cause))
}

impl Peer {
    async fn call(&self, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Result<Reply, RPCError<TypeConfig>> {
        // openraft counts this node's own log and vote, so a process that has lost its seat must not lead or stand any more.
        if !self.network.state.phase().votes() {
            return Err(RPCError::Unreachable(Unreachable::from_string("this process does not count for its seat")));
        }
        let Some(seat) = seat_of(self.target) else {
            return Err(RPCError::Unreachable(Unreachable::from_string(format!("node id {} is no seat", self.target))));
        };
        // The transport has a timeout too; this one holds even if that fails.
        let answer = tokio::time::timeout(timeout, self.network.transport.call(seat, kind, body, timeout)).await;
        let error = match answer {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(TransportError::Refused { code, .. })) if code == guard::NOT_COUNTED => return Err(self.not_counted()),
            Ok(Err(error)) => error,
            Err(_) => TransportError::Timeout { to: seat.0, timeout_ms: timeout.as_millis() as u64 },
        };
        metrics::rpc_failed(kind);
        Err(match error {
            TransportError::Timeout { .. } => RPCError::Timeout(Timeout {
                action: match kind {
                    RpcKind::Vote | RpcKind::PreVote => RPCTypes::Vote,
                    RpcKind::Snapshot => RPCTypes::InstallSnapshot,
                    RpcKind::TransferLeader => RPCTypes::TransferLeader,
                    RpcKind::Append | RpcKind::Propose | RpcKind::ReadIndex | RpcKind::Position => RPCTypes::AppendEntries,
                },
                id: node_id(self.network.seat),
                target: self.target,
                timeout,
            }),
            TransportError::Broken { .. } => broken(&error),
            // Backs off before the next try.
            TransportError::Unreachable { .. } | TransportError::Closed { .. } | TransportError::Refused { .. } => {
                RPCError::Unreachable(Unreachable::new(&error))
            }
        })
    }

    /// Whether the process that gave `reply` is the member of its seat.
    fn counts(&self, reply: &Reply) -> bool {
        seat_of(self.target).is_some_and(|seat| self.network.state.counts(seat, &reply.node_key))
    }

    /// The error for an answer that must not count. To openraft the seat is down, so its process is fed apart from it.
    fn not_counted(&self) -> RPCError<TypeConfig> {
        // If the queue is full, the next heartbeat reports the seat again.
        let _queued = seat_of(self.target).map(|seat| self.network.uncounted.try_send(seat));
        RPCError::Unreachable(Unreachable::from_string(format!("the process of seat {} does not count yet, or any more", self.target)))
    }

    fn term_max(&self, own: &Vote) -> u64 {
        self.network.term_limits.max((*self.network.term.borrow()).max(own.leader_id.term))
    }

    /// The vote with which this leader steps down, because its peer reports a `newer` one than `own`.
    fn step_down(&self, own: &Vote, newer: &Vote) -> Result<Vote, RPCError<TypeConfig>> {
        if newer.leader_id <= own.leader_id {
            return Err(broken(&io::Error::other("a vote that is not newer")));
        }
        let term = newer.leader_id.term;
        if !self.network.step_down_limiter.counts(self.target, Instant::now()) {
            warn!(peer_id = self.target, term, "a peer names a newer vote again, and no other does: it is passed over");
            return Err(broken(&io::Error::other("a newer vote that no other peer knows of")));
        }
        // Within one term only a higher node id is newer. The server does not count it as a vote that this node gave.
        Ok(if term > own.leader_id.term { vote_for_nobody(term) } else { Vote { committed: false, ..*newer } })
    }

    /// Returns the size of the encoded request, and the future that sends it.
    pub(crate) fn append(&self, request: AppendRequest, timeout: Duration) -> (usize, impl Future<Output = Outcome<AppendResponse>>) {
        let body = rpc::encode_append(&request).map_err(|error| broken(&error));
        (body.as_ref().map_or(0, Vec::len), async move { self.send_append(request, body?, timeout).await })
    }

    async fn send_append(&self, request: AppendRequest, body: Vec<u8>, timeout: Duration) -> Outcome<AppendResponse> {
        let reply = self.call(RpcKind::Append, body, timeout).await?;
        let wire: AppendResponseWire = rpc::decode(&reply.body).map_err(|error| broken(&error))?;
        let response = AppendResponse::from(wire);
        let sent: Vec<LogId> = request.entries.iter().map(|entry| entry.log_id).collect();
        guard::check_append_response(&sent, request.prev_log_id, &response, self.term_max(&request.vote))
            .map_err(|error| broken(&error))?;
        let AppendResponse::HigherVote(newer) = response else {
            return if self.counts(&reply) { Ok(response) } else { Err(self.not_counted()) };
        };
        self.step_down(&request.vote, &newer).map(AppendResponse::HigherVote)
    }

    async fn ask_vote(&self, kind: RpcKind, request: &VoteRequest, option: &RPCOption) -> Result<VoteResponse, RPCError<TypeConfig>> {
        let body = rpc::encode_vote_request(request).map_err(|error| broken(&error))?;
        let reply = self.call(kind, body, option.soft_ttl()).await?;
        let mut response = rpc::decode_vote_response(&reply.body).map_err(|error| broken(&error))?;
        if response.vote_granted && !self.counts(&reply) {
            return Err(self.not_counted());
        }
        guard::check_term(&response.vote, self.term_max(&request.vote)).map_err(|error| broken(&error))?;
        // openraft would act on a late pre-vote even after it has voted for another node, and depose that one.
        let is_in_time = *self.network.term.borrow() < request.vote.leader_id.term;
        response.vote_granted &= if kind == RpcKind::PreVote { is_in_time } else { response.vote == request.vote };
        if !response.vote_granted {
            // openraft adopts the vote in a refusal and abandons the election. Term 0 has no such effect.
            let term = response.vote.leader_id.term;
            let our_term = request.vote.leader_id.term.saturating_sub(u64::from(kind == RpcKind::PreVote));
            let raises = term > our_term && self.network.term_limits.may_raise(self.target);
            if raises {
                self.network.term_limits.note_raise(self.target);
            }
            response.vote = vote_for_nobody(if raises { term } else { 0 });
        }
        Ok(response)
    }

    pub(crate) async fn send_snapshot(
        &self,
        vote: &Vote,
        meta: &[u8],
        data: &[u8],
        chunk_timeout: Duration,
    ) -> Result<Vote, StreamingError<TypeConfig>> {
        let failed = |error: &dyn std::error::Error| StreamingError::Network(NetworkError::from_string(error));
        let digest: [u8; 32] = Sha256::digest(data).into();
        let wire_vote = VoteWire::try_from(vote).map_err(|error| failed(&error))?;
        let (mut offset, mut rewinds) = (0usize, 0u32);
        loop {
            let end = offset.saturating_add(SNAPSHOT_CHUNK_BYTES).min(data.len());
            let chunk = SnapshotChunk {
                vote: wire_vote,
                meta,
                digest,
                total_bytes: data.len() as u64,
                offset: offset as u64,
                bytes: data.get(offset..end).unwrap_or_default(),
            };
            let body = rpc::encode(&chunk).map_err(|error| failed(&error))?;
            let reply = self.call(RpcKind::Snapshot, body, chunk_timeout).await?;
            match rpc::decode(&reply.body).map_err(|error| failed(&error))? {
                SnapshotResponseWire::Done(_) if !self.counts(&reply) => return Err(self.not_counted().into()),
                SnapshotResponseWire::Done(vote) => return Ok(vote.into()),
                SnapshotResponseWire::Next(next) => {
                    let next = usize::try_from(next).unwrap_or(usize::MAX);
                    if next <= offset {
                        rewinds += 1;
                    }
                    if next >= data.len() || rewinds > SNAPSHOT_REWINDS_MAX {
                        return Err(failed(&io::Error::other("the receiver asks for snapshot bytes that lead nowhere")));
                    }
                    offset = next;
                }
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Arc<Vec<u8>>;

    async fn append_entries(&mut self, request: AppendRequest, option: RPCOption) -> Result<AppendResponse, RPCError<TypeConfig>> {
        self.append(request, option.soft_ttl()).1.await
    }

    fn stream_append<'s, S: Stream<Item = AppendRequest> + Send + Unpin + 'static>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>> {
        let this = &*self;
        let results =
            pipeline::results(&this.round_trip, &this.network.reads, requests, move |request| this.append(request, option.soft_ttl()));
        Box::pin(std::future::ready(Ok(results.boxed())))
    }

    async fn vote(&mut self, request: VoteRequest, option: RPCOption) -> Result<VoteResponse, RPCError<TypeConfig>> {
        self.ask_vote(RpcKind::Vote, &request, &option).await
    }

    async fn pre_vote(&mut self, request: VoteRequest, option: RPCOption) -> Result<VoteResponse, RPCError<TypeConfig>> {
        self.ask_vote(RpcKind::PreVote, &request, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::type_config::alias::SnapshotOf<TypeConfig, Arc<Vec<u8>>>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let meta =
            format::encode_snapshot_meta(&snapshot.meta).map_err(|error| StreamingError::Network(NetworkError::from_string(error)))?;
        let answered = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            answered = self.send_snapshot(&vote, &meta, &snapshot.snapshot, option.soft_ttl()) => answered?,
        };
        guard::check_term(&answered, self.term_max(&vote)).map_err(|error| StreamingError::Network(NetworkError::from_string(error)))?;
        Ok(SnapshotResponse::new(if answered > vote { self.step_down(&vote, &answered)? } else { answered }))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let body = rpc::encode_transfer(&request).map_err(|error| broken(&error))?;
        let reply = self.call(RpcKind::TransferLeader, body, option.soft_ttl()).await?;
        Ok(match rpc::decode(&reply.body).map_err(|error| broken(&error))? {
            TransferResponseWire::Accepted => Ok(()),
            TransferResponseWire::VoteChanged(actual) => {
                Err(TransferLeaderError::VoteChanged { expected: *request.from_leader(), actual: actual.into() })
            }
            TransferResponseWire::LogNotFlushed(actual) => {
                Err(TransferLeaderError::LogNotFlushed { expected: request.last_log_id().copied(), actual: actual.map(LogId::from) })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_votes_of_one_peer_are_rate_limited_but_never_ignored_for_good() {
        let (step_down_limiter, start) = (StepDownLimiter::default(), Instant::now());
        // A heartbeat every 200 ms, each answered with a newer vote.
        let counted: Vec<u64> =
            (0..18_000u64).filter(|beat| step_down_limiter.counts(2, start + Duration::from_millis(beat * 200))).collect();
        let at_s: Vec<u64> = counted.iter().map(|beat| beat / 5).collect();
        assert_eq!(at_s, [0, 0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 1023, 1623, 2223, 2823, 3423]);
        // Together with another peer's response it counts at once.
        let now = start + Duration::from_secs(3601);
        assert!(!step_down_limiter.counts(2, now) && step_down_limiter.counts(3, now) && step_down_limiter.counts(2, now));
    }
}
