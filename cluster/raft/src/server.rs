//! Server side of the Raft RPCs.
//!
//! Each RPC is decoded, validated by [`crate::guard`], and only then passed to openraft.
//! Source: architecture.md §2 and §7.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use dstack_ledger::{EntryId, KmsMachine, start::Phase};
use dstack_protocol::{Seat, limits::COMMAND_BYTES_MAX};
use dstack_runtime::blocking;
use openraft::{
    Snapshot,
    async_runtime::watch::WatchReceiver as _,
    errors::{Fatal, RaftError},
    raft::TransferLeaderError,
};
use tokio::sync::Mutex;
use tracing::{error, info, warn};

use crate::{
    apply::{Raft, State},
    disk::Disk,
    format,
    gate::Gate,
    guard::{self, Commit, Eligible, Refused},
    leader::{self, Proposal, ReadIndex},
    leader_support::{LeaderSupport, RequiredSupport},
    metrics,
    pipeline::Reads,
    rpc::{self, AppendResponse, AppendResponseWire, SnapshotResponseWire, TransferResponseWire, VoteWire},
    snapshot_receiver::{self, Incoming, Received},
    term_limits::TermLimits,
    transport::RpcKind,
    types::{LeaderId, LogId, TypeConfig, Vote, node_id, vote_for_nobody},
    vote_recovery::{Electorate, Position},
};

/// Longest time a forwarded proposal or read may wait here, whatever the peer asks for.
const PATIENCE_MAX: Duration = Duration::from_secs(30);

pub(crate) struct Server {
    pub(crate) seat: Seat,
    pub(crate) raft: Raft,
    pub(crate) state: Arc<State>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) disk: Disk,
    pub(crate) incoming: Mutex<Option<Incoming>>,
    /// The last index at which this node's log matched that of its leader. It is locked from the check of an append or a snapshot until
    /// openraft has taken it, so that the check holds for the log that is changed.
    pub(crate) appending: Mutex<Option<(LeaderId, u64)>>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) term_limits: Arc<TermLimits>,
    pub(crate) leader_support: Arc<LeaderSupport>,
    pub(crate) vouched: SnapshotCheck,
    pub(crate) electorate: Option<KnownElectorate>,
}

/// Check that a snapshot's tree head is cosigned, before the snapshot replaces the state. Its argument is the restored machine.
pub type SnapshotCheck = Arc<dyn Fn(KmsMachine) -> futures::future::BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Source of what a node knows of the voters apart from its log.
pub type KnownElectorate = Arc<dyn Fn() -> Electorate + Send + Sync>;

fn higher_vote(vote: Vote) -> Result<Vec<u8>, Refused> {
    let wire = AppendResponseWire::try_from(&AppendResponse::HigherVote(vote)).map_err(rpc::RpcFormatError::from)?;
    Ok(rpc::encode(&wire)?)
}

fn stopped(fatal: &Fatal<TypeConfig>) -> Refused {
    Refused::Stopped { detail: fatal.to_string() }
}

fn stopped_raft(error: RaftError<TypeConfig>) -> Refused {
    match error {
        RaftError::Fatal(fatal) => stopped(&fatal),
    }
}

impl Server {
    /// Handles one RPC of the authenticated `peer`.
    pub(crate) async fn handle(&self, kind: RpcKind, peer: Seat, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
        let result = self.dispatch(kind, peer, bytes).await;
        // It is no fault that a node does not count yet.
        if let Some(refused) = result.as_ref().err().filter(|refused| **refused != Refused::NotCounted) {
            metrics::rpc_refused(kind, refused.code());
            match refused {
                Refused::Contradicted(contradiction) => error!(peer_id = %peer, %contradiction, "leader contradicts an applied entry"),
                // The node logs once what it waits for.
                Refused::Unelected { .. } if !self.gate.phase().votes() => {}
                Refused::Abstaining { .. } | Refused::Stopped { .. } | Refused::CutOff { .. } | Refused::Censors { .. } => {}
                _ => warn!(peer_id = %peer, rpc = %kind, reason = %refused, "raft rpc refused"),
            }
        }
        result
    }

    async fn dispatch(&self, kind: RpcKind, peer: Seat, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
        if bytes.len() > kind.request_bytes_max() {
            return Err(Refused::TooLarge { kind, got_bytes: bytes.len(), max_bytes: kind.request_bytes_max() });
        }
        if let Some(fork) = self.gate.fork() {
            return Err(Refused::Stopped { detail: fork.to_owned() });
        }
        if matches!(kind, RpcKind::Append | RpcKind::Snapshot | RpcKind::Vote | RpcKind::PreVote | RpcKind::TransferLeader) {
            self.gate.check_not_banned(peer)?;
        }
        match kind {
            RpcKind::Append => {
                let response = self.append(peer, bytes).await?;
                // Even a conflict tells the leader that this node follows it, and so confirms its reads.
                let is_acknowledgement = !matches!(rpc::decode(&response)?, AppendResponseWire::HigherVote(_));
                self.withhold(response, is_acknowledgement)
            }
            RpcKind::Vote | RpcKind::PreVote => self.vote(kind, peer, bytes).await,
            RpcKind::Snapshot => {
                let response = self.snapshot(peer, bytes).await?;
                let is_acknowledgement = matches!(rpc::decode(&response)?, SnapshotResponseWire::Done(_));
                self.withhold(response, is_acknowledgement)
            }
            RpcKind::TransferLeader => self.transfer(peer, bytes).await,
            RpcKind::Propose => self.propose(bytes).await,
            RpcKind::ReadIndex => self.read_index(bytes).await,
            RpcKind::Position => {
                rpc::decode::<()>(bytes)?;
                Ok(rpc::encode(&self.own_position().await?)?)
            }
        }
    }

    /// Replaces an acknowledgement that this node must not give. The leader cannot decide that alone: it may have admitted this key while
    /// other nodes still count the earlier process of the seat.
    fn withhold(&self, response: Vec<u8>, is_acknowledgement: bool) -> Result<Vec<u8>, Refused> {
        if is_acknowledgement && !self.gate.phase().acknowledges() { Err(Refused::NotCounted) } else { Ok(response) }
    }

    fn our_vote(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    fn check_sender(&self, kind: RpcKind, vote: &Vote, peer: Seat) -> Result<(), Refused> {
        guard::check_sender(kind, vote, peer, self.term_limits.max(self.our_vote().leader_id.term))
    }

    fn applied_index(&self) -> u64 {
        self.state.applied().map_or(0, |applied| applied.index)
    }

    /// The eligible voters according to this node's applied state (architecture.md §7, Seats).
    pub(crate) fn eligible(&self) -> Result<Eligible, Refused> {
        let sets = self.state.read().map_err(|broken| Refused::Stopped { detail: broken.to_string() })?.voter_sets();
        Ok(self.eligible_among(sets))
    }

    fn eligible_among(&self, sets: Vec<BTreeSet<Seat>>) -> Eligible {
        Eligible::new(sets, self.raft.metrics().borrow_watched().committed_membership_config.membership())
    }

    /// Position in `request` of the first new configuration with ineligible voters, and those voters.
    fn first_bad_configuration(
        &self,
        request: &rpc::AppendRequest,
        known: &BTreeMap<u64, LogId>,
    ) -> Result<Option<(usize, Vec<u64>)>, Refused> {
        // An entry that is sent again was checked against the state of its time.
        let is_new = |log_id: &LogId| known.get(&log_id.index) != Some(log_id) && Some(*log_id) > self.state.applied();
        for (at, _, membership) in guard::configurations(request).filter(|(_, log_id, _)| is_new(log_id)) {
            let seats = self.eligible()?.ineligible(membership);
            if !seats.is_empty() {
                return Ok(Some((at, seats)));
            }
        }
        Ok(None)
    }

    async fn append(&self, peer: Seat, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
        let mut request = rpc::decode_append(bytes)?;
        self.check_sender(RpcKind::Append, &request.vote, peer)?;
        guard::check_append(&request)?;
        // This comes before any comparison of logs: a leader that was partitioned holds uncommitted entries, and only needs to learn of its
        // successor.
        if let Some(newer) = self.newer_vote(&request.vote) {
            return higher_vote(newer);
        }
        if let Some(asked_to_stand_again) = self.check_backed(&request.vote).await? {
            return higher_vote(asked_to_stand_again);
        }
        self.gate.note_heard();
        let mut matched = self.appending.lock().await;
        let own = self.raft.with_raft_state(|state| (state.local_committed().copied(), state.log_ids.clone())).await;
        let (committed, log) = own.map_err(|fatal| stopped(&fatal))?;
        let known: BTreeMap<u64, LogId> = guard::log_ids(&request).filter_map(|sent| Some((sent.index, log.get(sent.index)?))).collect();
        if let Some(contradiction) = guard::contradiction(&request, committed.max(self.state.applied()), &known) {
            // Check the vote again, because a successor's entry may have been applied since the first check.
            if let Some(newer) = self.newer_vote(&request.vote) {
                return higher_vote(newer);
            }
            self.gate.cut_off(peer, contradiction);
            return Err(Refused::Contradicted(contradiction));
        }

        guard::check_no_rewrite(&request, *matched, &known)?;

        // Entries before a configuration that cannot be accepted yet still count: they may admit its voters.
        let bad = self.first_bad_configuration(&request, &known)?;
        if let Some((at, _)) = &bad {
            request.entries.truncate(*at);
        }
        let kept = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let kept_none = request.entries.is_empty();
        let is_purged = |prev: LogId| log.purged().is_some_and(|purged| prev.index < purged.index);
        let connects = request.prev_log_id.is_none_or(|prev| known.get(&prev.index) == Some(&prev) || is_purged(prev));
        if connects {
            *matched = (*matched).max(kept.map(|kept| (request.vote.leader_id, kept.index)));
        }
        request.leader_commit = match guard::commit_within(&request) {
            // openraft adopts the commit position even from an append that it rejects.
            _ if !connects => None,
            Commit::At(log_id) => Some(log_id),
            Commit::Before(index) => log.get(index),
            Commit::None => None,
        };
        let response = self.raft.append_entries(request).await.map_err(stopped_raft)?;
        let response = match bad {
            // An append that does not connect gets its conflict, or the leader would never send the entries before it.
            Some((_, seats)) if kept_none && connects => return Err(Refused::Voters { seats }),
            Some(_) if response == AppendResponse::Success => AppendResponse::PartialSuccess(kept),
            _ => response,
        };
        let wire = AppendResponseWire::try_from(&response).map_err(rpc::RpcFormatError::from)?;
        Ok(rpc::encode(&wire)?)
    }

    /// This node's vote where it is newer than a leader's, which then no longer leads.
    fn newer_vote(&self, leader: &Vote) -> Option<Vote> {
        let ours = self.our_vote();
        (ours > *leader).then_some(ours)
    }

    /// Checks that a new leader has a majority of the voters, because any member can claim to lead (architecture.md §2, "Leaders and
    /// forks"). The majority can include the leader, this node if it voted for it, and others that voted for it or follow it.
    ///
    /// If no majority is found for a while and this node did not vote, the leader's voters may have stopped since. The returned vote then
    /// forces a new election, which an honest leader wins with this node's vote.
    async fn check_backed(&self, vote: &Vote) -> Result<Option<Vote>, Refused> {
        let leader = vote.leader_id;
        if self.gate.is_backed(&leader) {
            return Ok(None);
        }
        let trusts_its_state = self.applied_index() > 0 && self.gate.phase().votes();
        let needed = match self.electorate.as_ref().map(|electorate| electorate()) {
            electorate if trusts_its_state => {
                let configuration = self.raft.metrics().borrow_watched().membership_config.membership().clone();
                let is_changing = |electorate: &Electorate| !electorate.members.iter().copied().map(node_id).eq(configuration.voter_ids());
                RequiredSupport { electorate: electorate.filter(is_changing), configuration: Some(configuration) }
            }
            // This node's configuration is missing or may be old, but the listed seats can be polled. Otherwise a malicious member could
            // capture this node and hold two votes against every leader.
            Some(electorate) if self.gate.phase() != Phase::Founding => {
                RequiredSupport { configuration: None, electorate: Some(electorate) }
            }
            // The cluster is being formed.
            _ => return Ok(None),
        };
        let mut behind = BTreeSet::from([leader.node_id]);
        // The stored vote does not count here, because openraft also stores votes that a peer merely reported.
        if self.gate.has_granted(&leader) {
            behind.insert(node_id(self.seat));
        }
        if !needed.is_met_by(&behind, None) {
            let voted = behind.len() > 1;
            let (leader_support, gate) = (Arc::clone(&self.leader_support), Arc::clone(&self.gate));
            // A separate task finishes the poll if the leader times out first. Its next append then finds the result.
            let asking =
                tokio::spawn(async move { leader_support.ask(leader, behind, &needed).await.inspect(|()| gate.note_backed(leader)) });
            if let Err(behind) = asking.await.unwrap_or(Err(0)) {
                let term = leader.term.saturating_add(1);
                let can_elect = trusts_its_state || self.gate.allows(term, self.applied_index());
                let stand_again = can_elect && !voted && self.leader_support.is_overdue(leader);
                let vote = Vote { leader_id: LeaderId { term, node_id: node_id(self.seat) }, committed: false };
                let refused = Refused::Unelected { leader: leader.node_id, term: leader.term, behind };
                return if stand_again { Ok(Some(vote)) } else { Err(refused) };
            }
        }
        info!(peer_id = leader.node_id, term = leader.term, "follows a new leader");
        self.gate.note_backed(leader);
        Ok(None)
    }

    async fn vote(&self, kind: RpcKind, peer: Seat, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
        let mut request = rpc::decode_vote_request(bytes)?;
        self.check_sender(kind, &request.vote, peer)?;
        guard::check_vote_request(kind, &request)?;
        let term = request.vote.leader_id.term;
        // A node acts as if it had had the terms in which it abstains, so it names the last of them. Otherwise no candidate might get beyond.
        if let Some(last) = self.gate.last_abstained_term(self.applied_index()).filter(|last| term <= *last) {
            return Ok(rpc::encode_vote_response(&rpc::VoteResponse::new(vote_for_nobody(last), None, false))?);
        }
        if !self.gate.allows(term, self.applied_index()) || request.last_log_id < self.gate.floor() {
            return Err(Refused::Abstaining { term });
        }
        let candidate = request.vote.leader_id;
        if !self.term_limits.may_raise(candidate.node_id) {
            return Err(Refused::TooManyElections { peer: peer.0 });
        }
        // Only a leader can end its own lease. A candidate that merely claims a transfer waits like any other.
        request.leadership_transfer = request.leadership_transfer && self.gate.is_successor(candidate.node_id).await;
        if !request.leadership_transfer && self.gate.is_lease_renewed(self.our_vote().leader_id) {
            return Ok(rpc::encode_vote_response(&rpc::VoteResponse::new(self.our_vote(), None, false))?);
        }
        let response = match kind {
            RpcKind::PreVote => self.raft.pre_vote(request).await,
            _ => self.raft.vote(request).await,
        };
        let response = response.map_err(stopped_raft)?;
        if kind == RpcKind::PreVote && response.vote_granted {
            self.gate.note_pre_voted();
        }
        if kind == RpcKind::Vote && response.vote_granted {
            self.gate.note_granted(candidate);
            self.term_limits.note_raise(candidate.node_id);
        }
        Ok(rpc::encode_vote_response(&response)?)
    }

    async fn snapshot(&self, peer: Seat, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
        let chunk: rpc::SnapshotChunk<'_> = rpc::decode(bytes)?;
        let vote = Vote::from(chunk.vote);
        self.check_sender(RpcKind::Snapshot, &vote, peer)?;
        let meta = format::decode_snapshot_meta(chunk.meta).map_err(rpc::RpcFormatError::from)?;
        let committed = self.raft.metrics().borrow_watched().local_committed;
        guard::check_snapshot(&vote, &meta, committed)?;
        let ours = self.our_vote();
        if vote.leader_id < ours.leader_id {
            let ours = VoteWire::try_from(&ours).map_err(rpc::RpcFormatError::from)?;
            return Ok(rpc::encode(&SnapshotResponseWire::Done(ours))?);
        }
        if let Some(asked_to_stand_again) = self.check_backed(&vote).await? {
            let asked = VoteWire::try_from(&asked_to_stand_again).map_err(rpc::RpcFormatError::from)?;
            return Ok(rpc::encode(&SnapshotResponseWire::Done(asked))?);
        }
        self.gate.note_heard();
        // The lock is held until the snapshot is installed. A leader that restarts the transfer has to wait, and then finds it installed.
        let Ok(mut incoming) = self.incoming.try_lock() else {
            return Err(Refused::Snapshot { detail: "the one before is still being checked".to_owned() });
        };
        // If this log has the snapshot's last entry, the snapshot only tells that it is committed. Installing it would set openraft's record
        // of the accepted entries back.
        let last = meta.last_log_id;
        let (committed, in_log) = self.committed_and_entry(last.map(|last| last.index)).await?;
        if committed < last && in_log == last {
            let commit = rpc::AppendRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: last };
            if rpc::decode::<AppendResponseWire>(&self.append(peer, &rpc::encode_append(&commit)?).await?)? != AppendResponseWire::Success {
                return Err(Refused::Snapshot { detail: "the log or the leader changed while it arrived".to_owned() });
            }
        }
        if committed >= last || in_log == last {
            let ours = VoteWire::try_from(&self.our_vote()).map_err(rpc::RpcFormatError::from)?;
            return Ok(rpc::encode(&SnapshotResponseWire::Done(ours))?);
        }
        let data = match snapshot_receiver::receive(&mut incoming, vote, &chunk)? {
            Received::Next(offset) => return Ok(rpc::encode(&SnapshotResponseWire::Next(offset))?),
            Received::Whole(data) => Arc::new(data),
        };
        let checked_against = self.state.applied();
        self.check_snapshot_content(&meta, Arc::clone(&data)).await?;
        // The checks hold only for the state that they saw, and a snapshot that fails during its installation stops Raft.
        let matched = self.appending.lock().await;
        let index = matched.filter(|(leader, _)| *leader == vote.leader_id).map(|(_, index)| index);
        let (committed, accepted) = self.committed_and_entry(index).await?;
        if committed > checked_against {
            return Err(Refused::Snapshot { detail: "entries were committed while it was checked".to_owned() });
        }
        if accepted >= last {
            return Err(Refused::Snapshot { detail: "its leader has already sent later entries".to_owned() });
        }
        guard::check_snapshot(&vote, &meta, committed)?;
        let response = self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot: data }).await;
        let vote = response.map_err(|fatal| stopped(&fatal))?.vote;
        let vote = VoteWire::try_from(&vote).map_err(rpc::RpcFormatError::from)?;
        Ok(rpc::encode(&SnapshotResponseWire::Done(vote))?)
    }

    /// The committed position and the id of the entry at `index`, as openraft has them now.
    async fn committed_and_entry(&self, index: Option<u64>) -> Result<(Option<LogId>, Option<LogId>), Refused> {
        let own =
            self.raft.with_raft_state(move |state| (state.local_committed().copied(), index.and_then(|index| state.log_ids.get(index))));
        own.await.map_err(|fatal| stopped(&fatal))
    }

    /// Lets the machine check everything in the snapshot before openraft may act on it.
    async fn check_snapshot_content(&self, meta: &crate::types::SnapshotMeta, data: Arc<Vec<u8>>) -> Result<(), Refused> {
        let state = Arc::clone(&self.state);
        let checked = blocking::spawn(move || {
            let machine = state.read().map_err(|broken| broken.to_string())?;
            machine.restored(&data)
        });
        let refused = |detail: String| Refused::Snapshot { detail };
        let restored = checked.await.map_err(|panicked| refused(panicked.to_string()))?.map_err(refused)?;
        let (at_checkpoint, sets) = (restored.at_checkpoint(), restored.voter_sets());
        let last = meta.last_log_id.map(|last| EntryId { term: last.leader_id.term, leader: last.leader_id.node_id, index: last.index });
        if restored.entry().is_some_and(|entry| Some(entry) != last) {
            return Err(refused("its state was not taken at the log position that the leader names".to_owned()));
        }
        if !at_checkpoint {
            return Err(refused("not taken at a checkpoint position".to_owned()));
        }
        // A snapshot cannot authenticate itself: signers that this node already knows must have cosigned its tree head.
        (self.vouched)(restored).await.map_err(refused)?;
        let seats = self.eligible_among(sets).ineligible(meta.last_membership.membership());
        if seats.is_empty() { Ok(()) } else { Err(Refused::Voters { seats }) }
    }

    async fn transfer(&self, peer: Seat, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
        let request = rpc::decode_transfer(bytes)?;
        self.check_sender(RpcKind::TransferLeader, request.from_leader(), peer)?;
        guard::check_transfer(&request)?;
        let followed = self.our_vote();
        if followed.committed && followed.leader_id == request.from_leader().leader_id {
            self.gate.note_successor(*request.to_node_id());
        }
        // Every node gets the announcement, so that it lets the successor stand. Only the successor acts on it.
        if *request.to_node_id() != node_id(self.seat) {
            return Ok(rpc::encode(&TransferResponseWire::Accepted)?);
        }
        let term = request.from_leader().leader_id.term.saturating_add(1);
        if !self.gate.allows(term, self.applied_index()) || self.gate.floor().is_some() {
            return Err(Refused::Abstaining { term });
        }
        let answer = self.raft.handle_transfer_leader(request).await.map_err(|fatal| stopped(&fatal))?;
        let wire = match answer {
            Ok(()) => TransferResponseWire::Accepted,
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                TransferResponseWire::VoteChanged(VoteWire::try_from(&actual).map_err(rpc::RpcFormatError::from)?)
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                let actual = actual.as_ref().map(rpc::LogIdWire::try_from).transpose();
                TransferResponseWire::LogNotFlushed(actual.map_err(rpc::RpcFormatError::from)?)
            }
        };
        Ok(rpc::encode(&wire)?)
    }

    async fn propose(&self, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
        let request: rpc::ProposeRequest<'_> = rpc::decode(bytes)?;
        let patience = Duration::from_millis(u64::from(request.patience_ms)).min(PATIENCE_MAX);
        // A longer command could not be stored: it would stop the leader instead of its proposer.
        if request.command.len() > COMMAND_BYTES_MAX {
            return Err(Refused::TooLarge { kind: RpcKind::Propose, got_bytes: request.command.len(), max_bytes: COMMAND_BYTES_MAX });
        }
        let outcome = leader::propose(&self.raft, request.command.to_vec(), patience).await;
        let wire = match &outcome {
            Proposal::Applied { index, term, response } => rpc::ProposeResponse::Applied { index: *index, term: *term, response },
            Proposal::NotLeader(leader) => rpc::ProposeResponse::NotLeader(leader.map(|seat| seat.0)),
            Proposal::Unknown => rpc::ProposeResponse::Unknown,
            Proposal::Stopped(detail) => return Err(Refused::Stopped { detail: detail.clone() }),
        };
        Ok(rpc::encode(&wire)?)
    }

    pub(crate) async fn last_log_id(&self) -> Result<Option<LogId>, Refused> {
        // openraft logs an error for each request after its stop.
        self.raft.metrics().borrow_watched().running_state.as_ref().map_err(stopped)?;
        self.raft.with_raft_state(|state| state.log_ids.last().copied()).await.map_err(|fatal| stopped(&fatal))
    }

    /// The highest term seen, the last entry and the newest configuration (architecture.md §7).
    pub(crate) async fn own_position(&self) -> Result<Position, Refused> {
        // Read first: a node that is confirmed meanwhile must not report the position from before as confirmed.
        let record_state = self.gate.record_state(self.applied_index());
        let last = self.last_log_id().await?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Vote { leader_id: followed, committed } = metrics.vote;
        let supports = committed || self.gate.has_granted(&followed);
        let seats = |voters: &BTreeSet<u64>| voters.iter().filter_map(|voter| u16::try_from(*voter).ok()).collect();
        Ok(Position {
            record_state,
            highest_term: followed.term.max(metrics.current_term).max(self.gate.terms_to()),
            last_index: last.map(|last| last.index),
            followed: (followed.term, if supports { followed.node_id } else { 0 }),
            last_leader: last.map_or((0, 0), |last| (last.leader_id.term, last.leader_id.node_id)),
            voters: metrics.membership_config.membership().get_joint_config().iter().map(seats).collect(),
            committed_index: metrics.local_committed.map(|committed| committed.index),
        })
    }

    async fn read_index(&self, bytes: &[u8]) -> Result<Vec<u8>, Refused> {
        let patience_ms: u32 = rpc::decode(bytes)?;
        let patience = Duration::from_millis(u64::from(patience_ms)).min(PATIENCE_MAX);
        let wire = match leader::read_index(&self.raft, &self.reads, patience).await {
            ReadIndex::Index(index) => rpc::ReadIndexResponse::Index(index),
            ReadIndex::NotLeader(leader) => rpc::ReadIndexResponse::NotLeader(leader.map(|seat| seat.0)),
            ReadIndex::NoQuorum => rpc::ReadIndexResponse::NoQuorum,
            ReadIndex::Stopped(detail) => return Err(Refused::Stopped { detail }),
        };
        Ok(rpc::encode(&wire)?)
    }
}
