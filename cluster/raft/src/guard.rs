//! Validation of Raft RPCs and their responses before openraft sees them.
//!
//! openraft trusts its peers and panics on some impossible messages. A compromised member must not be able to exploit either.
//! Source: architecture.md §2 (each RPC's leader or candidate is the authenticated peer; a leader that contradicts an applied entry is
//! refused), §7 (voters are admitted seats; abstention after a restart).

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::Seat;

use crate::{
    rpc::{AppendRequest, AppendResponse, RpcFormatError, TransferRequest, VoteRequest},
    transport::RpcKind,
    types::{LeaderId, LogId, Membership, Payload, SnapshotMeta, Vote, node_id},
};

/// The code of [`Refused::NotCounted`].
pub const NOT_COUNTED: &str = "raft.not-counted";

/// Reason for refusing a peer's RPC, which then has no effect. The peer is at fault unless a variant states otherwise.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum Refused {
    /// The RPC names another sender than the authenticated peer.
    #[error("{kind} names node {claimed} as its sender, but the peer is seat {peer}")]
    NotThePeer {
        kind: RpcKind,
        /// The node id in the leader or candidate field.
        claimed: u64,
        peer: u16,
    },
    /// Larger than any valid RPC of its kind.
    #[error("{kind} of {got_bytes} bytes, the limit is {max_bytes}")]
    TooLarge { kind: RpcKind, got_bytes: usize, max_bytes: usize },
    /// The bytes are not a message of this version.
    #[error(transparent)]
    Malformed(#[from] RpcFormatError),
    /// The term is so far ahead that it can only serve to exhaust the terms.
    #[error("term {got} is above {max}, the highest that this node accepts now")]
    TermTooFar { got: u64, max: u64 },
    /// The peer has raised this node's term too often while nothing was applied. It may stand again after a pause.
    #[error("seat {peer} stood for election too often without a result")]
    TooManyElections { peer: u16 },
    /// Fields that contradict each other; no correct node sends them.
    #[error("impossible {kind}: {detail}")]
    Impossible { kind: RpcKind, detail: &'static str },
    /// The leader's log contradicts an entry that this node has applied. Either the leader is at fault or this node's state was forged.
    /// Only a cosigned tree head decides which (`FORK`).
    #[error("{}", .0)]
    Contradicted(Contradiction),
    /// The peer is banned as a leader and candidate: its log recently contradicted an applied entry.
    #[error("seat {peer} lied as a leader: nothing is taken from it as one for {left_s} s more")]
    CutOff { peer: u16, left_s: u64 },
    /// The peer is banned as a leader and candidate while a majority suspects that it keeps entries out of the log.
    #[error("a majority suspects that seat {peer} censors entries as a leader")]
    Censors { peer: u16 },
    /// The sender claims to be a new leader, but is not known to have a majority.
    #[error("seat {leader} claims to lead in term {term}, with {behind} voters known behind it")]
    Unelected {
        leader: u64,
        term: u64,
        /// Voters that follow it or voted for it, itself included.
        behind: usize,
    },
    /// A Raft configuration whose voters are not the signers of a recent members version in this node's applied state.
    #[error("configuration with other voters than the cluster has; they differ in {seats:?}")]
    Voters { seats: Vec<u64> },
    /// The snapshot, or a chunk of it, is not acceptable.
    #[error("snapshot refused: {detail}")]
    Snapshot { detail: String },
    /// This node restarted and does not vote until it is confirmed. Nobody's fault; retry later.
    #[error("not voting in term {term}: position after a restart is not confirmed")]
    Abstaining { term: u64 },
    /// This node has processed an append or a snapshot, but must not be counted towards a quorum. Nobody's fault, and the one refusal
    /// whose RPC has had its effect.
    #[error("this process follows the log, but does not count for its seat")]
    NotCounted,
    /// This node's Raft has stopped. Ours to fix.
    #[error("raft on this node has stopped: {detail}")]
    Stopped { detail: String },
}

impl Refused {
    /// Stable short code that is sent to the peer.
    pub fn code(&self) -> &'static str {
        match self {
            Self::NotThePeer { .. } => "raft.not-the-peer",
            Self::TooLarge { .. } => "raft.too-large",
            Self::Malformed(_) => "raft.malformed",
            Self::TermTooFar { .. } => "raft.term-too-far",
            Self::TooManyElections { .. } => "raft.too-many-elections",
            Self::Impossible { .. } => "raft.impossible",
            Self::Contradicted(_) => "raft.contradicted",
            Self::CutOff { .. } | Self::Censors { .. } => "raft.cut-off",
            Self::Unelected { .. } => "raft.unelected",
            Self::Voters { .. } => "raft.voters",
            Self::Snapshot { .. } => "raft.snapshot",
            Self::Abstaining { .. } => "raft.abstaining",
            Self::NotCounted => NOT_COUNTED,
            Self::Stopped { .. } => "raft.stopped",
        }
    }
}

/// A leader's log contradicts an entry that this node has applied.
#[derive(Debug, Clone, Copy, thiserror::Error, PartialEq, Eq)]
#[error("leader seat {leader} (term {leader_term}) has term {theirs} at index {index}, this node applied term {ours} there")]
pub struct Contradiction {
    pub index: u64,
    /// Term of the entry this node has.
    pub ours: u64,
    /// Term of the entry the leader has.
    pub theirs: u64,
    /// The leader's seat.
    pub leader: u64,
    pub leader_term: u64,
}

/// The sender named in an RPC must be the authenticated peer, and its term within reach.
pub(crate) fn check_sender(kind: RpcKind, vote: &Vote, peer: Seat, term_max: u64) -> Result<(), Refused> {
    // architecture.md §2: every Raft RPC is refused unless the node id in its leader or candidate field is the authenticated peer.
    if vote.leader_id.node_id != node_id(peer) {
        return Err(Refused::NotThePeer { kind, claimed: vote.leader_id.node_id, peer: peer.0 });
    }
    check_term(vote, term_max)
}

/// A term that a peer names must not exceed [`crate::term_limits::TermLimits::max`].
pub(crate) fn check_term(vote: &Vote, term_max: u64) -> Result<(), Refused> {
    let got = vote.leader_id.term;
    if got > term_max { Err(Refused::TermTooFar { got, max: term_max }) } else { Ok(()) }
}

/// Checks that a vote request is consistent; in particular, a candidate's vote is not committed yet.
pub(crate) fn check_vote_request(kind: RpcKind, request: &VoteRequest) -> Result<(), Refused> {
    let impossible = |detail| Err(Refused::Impossible { kind, detail });
    if request.vote.committed {
        return impossible("a candidate's vote is marked as granted");
    }
    if kind == RpcKind::PreVote && request.leadership_transfer {
        return impossible("a pre-vote claims a leadership transfer");
    }
    if request.last_log_id.is_some_and(|last| last.leader_id > request.vote.leader_id) {
        return impossible("the candidate's log is from its own future");
    }
    Ok(())
}

/// Checks that an append has a committed vote, consecutive indices, and leader ids that never decrease.
pub(crate) fn check_append(request: &AppendRequest) -> Result<(), Refused> {
    let impossible = |detail| Err(Refused::Impossible { kind: RpcKind::Append, detail });
    if !request.vote.committed {
        return impossible("a leader's vote is not granted");
    }
    let mut before = request.prev_log_id;
    for entry in &request.entries {
        let next_index = match before {
            None => Some(0),
            Some(log_id) => log_id.index.checked_add(1),
        };
        if next_index != Some(entry.log_id.index) {
            return impossible("entries are not consecutive");
        }
        if before.is_some_and(|before| before.leader_id > entry.log_id.leader_id) {
            return impossible("an entry is from an earlier leader than the one before");
        }
        before = Some(entry.log_id);
    }
    if before.is_some_and(|last| last.leader_id > request.vote.leader_id) {
        return impossible("an entry is from a later leader than the sender");
    }
    if request.leader_commit.is_some_and(|commit| commit.leader_id > request.vote.leader_id) {
        return impossible("the commit position is from a later leader than the sender");
    }
    Ok(())
}

/// The previous entry and the entries of an append.
pub(crate) fn log_ids(request: &AppendRequest) -> impl Iterator<Item = LogId> {
    request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id))
}

/// Checks that a leader does not replace entries that already `matched` its log. openraft relies on that, and would commit entries that
/// it has removed.
pub(crate) fn check_no_rewrite(
    request: &AppendRequest,
    matched: Option<(LeaderId, u64)>,
    known: &BTreeMap<u64, LogId>,
) -> Result<(), Refused> {
    let Some((_, index)) = matched.filter(|(leader, _)| *leader == request.vote.leader_id) else { return Ok(()) };
    if log_ids(request).any(|sent| sent.index <= index && known.get(&sent.index).is_some_and(|ours| *ours != sent)) {
        return Err(Refused::Impossible { kind: RpcKind::Append, detail: "a leader replaces entries of its own log" });
    }
    Ok(())
}

/// Checks a snapshot's metadata against its sender's vote and this node's committed position.
///
/// openraft panics on two of these violations; see `Raft::install_full_snapshot`.
pub(crate) fn check_snapshot(vote: &Vote, meta: &SnapshotMeta, committed: Option<LogId>) -> Result<(), Refused> {
    let impossible = |detail| Err(Refused::Impossible { kind: RpcKind::Snapshot, detail });
    if !vote.committed {
        return impossible("a leader's vote is not granted");
    }
    let Some(last) = meta.last_log_id else { return impossible("a snapshot of nothing") };
    if last.leader_id > vote.leader_id {
        return impossible("the snapshot is from a later leader than the sender");
    }
    if committed.is_some_and(|committed| last > committed && last.index <= committed.index) {
        return impossible("the snapshot contradicts what is committed here");
    }
    if meta.last_membership.log_id().is_some_and(|at| at > last || at.index > last.index) {
        return impossible("the snapshot's configuration is from a later entry than the snapshot");
    }
    if meta.last_membership.membership().get_joint_config().is_empty() {
        return impossible("the snapshot has no voters");
    }
    Ok(())
}

/// Checks that a leadership transfer comes from a leader.
pub(crate) fn check_transfer(request: &TransferRequest) -> Result<(), Refused> {
    if request.from_leader().committed {
        return Ok(());
    }
    Err(Refused::Impossible { kind: RpcKind::TransferLeader, detail: "a leader's vote is not granted" })
}

/// Checks a follower's response to an append. openraft indexes its own log by these values and panics on some.
pub(crate) fn check_append_response(
    request: &[LogId],
    prev: Option<LogId>,
    response: &AppendResponse,
    term_max: u64,
) -> Result<(), Refused> {
    let impossible = |detail| Err(Refused::Impossible { kind: RpcKind::Append, detail });
    match response {
        AppendResponse::Success => Ok(()),
        AppendResponse::PartialSuccess(upto) if *upto == prev || upto.is_some_and(|upto| request.contains(&upto)) => Ok(()),
        AppendResponse::PartialSuccess(_) => impossible("part of the entries is acknowledged up to one that was not sent"),
        AppendResponse::Conflict if prev.is_some() => Ok(()),
        AppendResponse::Conflict => impossible("a conflict before the first entry"),
        AppendResponse::HigherVote(vote) => check_term(vote, term_max),
    }
}

/// A leader's commit position, relative to the entries of its append.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Commit {
    /// At this entry, which the request names.
    At(LogId),
    /// Before the request: at this index of our own log.
    Before(u64),
    /// Nothing is committed.
    None,
}

/// The last entry that a request can prove to be committed. A later position, or another entry at the same index, does not count: openraft
/// would adopt it unchecked as this node's commit position.
pub(crate) fn commit_within(request: &AppendRequest) -> Commit {
    match (request.leader_commit, request.prev_log_id) {
        (None, _) => Commit::None,
        (Some(commit), Some(prev)) if commit.index < prev.index => Commit::Before(commit.index),
        (Some(commit), _) => log_ids(request).take_while(|log_id| log_id.index <= commit.index).last().map_or(Commit::None, Commit::At),
    }
}

/// The sets of voters that a configuration may have: those that the applied state allows, from the committed one on. Any other would let a
/// leader go on with a few accomplices.
pub(crate) struct Eligible {
    /// Oldest first.
    sets: Vec<BTreeSet<u64>>,
}

impl Eligible {
    pub(crate) fn new(sets: Vec<BTreeSet<Seat>>, committed: &Membership) -> Self {
        let sets: Vec<BTreeSet<u64>> = sets.into_iter().map(|set| set.into_iter().map(node_id).collect()).collect();
        let first = sets.iter().position(|set| committed.get_joint_config().first() == Some(set)).unwrap_or(0);
        Self { sets: sets.into_iter().skip(first).collect() }
    }

    /// The seats in which an unacceptable set of `membership` differs from the newest acceptable one.
    pub(crate) fn ineligible(&self, membership: &Membership) -> Vec<u64> {
        let Some(newest) = self.sets.last() else { return Vec::new() };
        let given = membership.get_joint_config();
        match given.iter().find(|set| !self.sets.contains(set)) {
            Some(set) => set.symmetric_difference(newest).copied().collect(),
            None if given.is_empty() => newest.iter().copied().collect(),
            None => Vec::new(),
        }
    }
}

/// The configurations among the entries of `request`, with their positions there.
pub(crate) fn configurations(request: &AppendRequest) -> impl Iterator<Item = (usize, LogId, &Membership)> {
    request.entries.iter().enumerate().filter_map(|(at, entry)| match &entry.payload {
        Payload::Membership(membership) => Some((at, entry.log_id, membership)),
        Payload::Blank | Payload::Normal(_) => None,
    })
}

/// The first position at which `request` contradicts what is applied here. `known`: our log ids, as far as they are still kept.
pub(crate) fn contradiction(request: &AppendRequest, applied: Option<LogId>, known: &BTreeMap<u64, LogId>) -> Option<Contradiction> {
    let applied = applied?;
    log_ids(request).take_while(|theirs| theirs.index <= applied.index).find_map(|theirs| {
        let ours = if theirs.index == applied.index { Some(&applied) } else { known.get(&theirs.index) };
        let contradicts = match ours {
            Some(ours) => *ours != theirs,
            // Our entry is purged. Leader ids never decrease along a log, so a later leader cannot precede the applied entry.
            None => theirs.leader_id > applied.leader_id,
        };
        contradicts.then(|| Contradiction {
            index: theirs.index,
            ours: ours.unwrap_or(&applied).leader_id.term,
            theirs: theirs.leader_id.term,
            leader: request.vote.leader_id.node_id,
            leader_term: request.vote.leader_id.term,
        })
    })
}

/// Whether `behind` is a majority of the voters, or of each voter set during a membership change. True if no voters are known: such a node
/// has nothing that a leader could replace.
pub(crate) fn is_majority(membership: &Membership, behind: &BTreeSet<u64>) -> bool {
    membership.get_joint_config().iter().all(|voters| voters.intersection(behind).count() > voters.len() / 2)
}

/// Term and index up to which a restarted node must not vote, as learned from its peers (architecture.md §7, "Rollback of a disk").
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Abstention {
    /// No vote in this term or any before it: this node may have voted there before its disk was rolled back.
    pub terms_to: u64,
    /// No vote before this log index is applied.
    pub until_index: u64,
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::types::{Entry, LeaderId};

    fn id(term: u64, seat: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: seat }, index)
    }

    fn append(prev: Option<LogId>, ids: &[LogId]) -> AppendRequest {
        AppendRequest {
            vote: Vote { leader_id: LeaderId { term: 5, node_id: 2 }, committed: true },
            prev_log_id: prev,
            entries: ids.iter().map(|log_id| Entry::new(*log_id, Payload::Blank)).collect(),
            leader_commit: None,
        }
    }

    fn impossible(detail: &'static str) -> Result<(), Refused> {
        Err(Refused::Impossible { kind: RpcKind::Append, detail })
    }

    #[test]
    fn refuses_a_member_that_impersonates_another() {
        let vote = Vote { leader_id: LeaderId { term: 5, node_id: 2 }, committed: true };
        assert_eq!(check_sender(RpcKind::Append, &vote, Seat(2), 5), Ok(()));
        assert_eq!(
            check_sender(RpcKind::Append, &vote, Seat(3), 5),
            Err(Refused::NotThePeer { kind: RpcKind::Append, claimed: 2, peer: 3 })
        );
    }

    #[test]
    fn refuses_a_term_that_would_exhaust_the_terms() {
        let vote = Vote { leader_id: LeaderId { term: u64::MAX, node_id: 2 }, committed: false };
        assert_eq!(check_term(&vote, 7), Err(Refused::TermTooFar { got: u64::MAX, max: 7 }));
    }

    #[test]
    fn refuses_appends_that_no_leader_sends() {
        assert_eq!(check_append(&append(Some(id(1, 1, 4)), &[id(2, 1, 5), id(5, 2, 6)])), Ok(()));
        assert_eq!(check_append(&append(None, &[id(1, 1, 1)])), impossible("entries are not consecutive"));
        assert_eq!(check_append(&append(Some(id(1, 1, u64::MAX)), &[id(1, 1, 0)])), impossible("entries are not consecutive"));
        assert_eq!(
            check_append(&append(Some(id(3, 1, 4)), &[id(2, 1, 5)])),
            impossible("an entry is from an earlier leader than the one before")
        );
        assert_eq!(check_append(&append(Some(id(6, 1, 4)), &[])), impossible("an entry is from a later leader than the sender"));
    }

    #[test]
    fn refuses_answers_that_acknowledge_what_was_not_sent() {
        let prev = Some(id(1, 1, 4));
        let sent = [id(2, 1, 5)];
        assert_eq!(check_append_response(&sent, prev, &AppendResponse::PartialSuccess(prev), 5), Ok(()));
        assert!(check_append_response(&sent, prev, &AppendResponse::PartialSuccess(Some(id(2, 1, 6))), 5).is_err());
        assert!(check_append_response(&sent, None, &AppendResponse::Conflict, 5).is_err());
    }

    #[test]
    fn finds_the_first_entry_that_contradicts_an_applied_one() {
        let known: BTreeMap<u64, LogId> = (3..=4).map(|index| (index, id(2, 1, index))).collect();
        let applied = Some(id(2, 1, 5));
        let fork = |index, ours, theirs| Some(Contradiction { index, ours, theirs, leader: 2, leader_term: 5 });
        let check = |prev, ids: &[LogId]| contradiction(&append(prev, ids), applied, &known);
        assert_eq!(check(Some(id(2, 1, 4)), &[id(2, 1, 5), id(5, 2, 6)]), None);
        assert_eq!(check(Some(id(2, 1, 4)), &[id(5, 2, 5)]), fork(5, 2, 5));
        assert_eq!(check(Some(id(1, 1, 3)), &[]), fork(3, 2, 1));
        // Index 1 is purged here: an earlier leader is possible there, a later one is not.
        assert_eq!(check(Some(id(1, 1, 1)), &[]), None);
        assert_eq!(check(Some(id(4, 2, 1)), &[]), fork(1, 2, 4));
    }

    #[test]
    fn a_commit_position_is_an_entry_that_the_request_names() {
        let commit = |at: Option<LogId>, prev, ids: &[LogId]| commit_within(&AppendRequest { leader_commit: at, ..append(prev, ids) });
        let (prev, next) = (id(2, 1, 4), id(5, 2, 5));
        assert_eq!(commit(None, Some(prev), &[next]), Commit::None);
        assert_eq!(commit(Some(next), Some(prev), &[next]), Commit::At(next));
        assert_eq!(commit(Some(id(5, 2, 1 << 40)), Some(prev), &[next]), Commit::At(next), "far ahead");
        assert_eq!(commit(Some(id(5, 0, 4)), Some(prev), &[next]), Commit::At(prev), "another entry at that index");
        assert_eq!(commit(Some(id(5, 2, 3)), Some(prev), &[next]), Commit::Before(3));
        assert_eq!(commit(Some(id(5, 2, 9)), None, &[]), Commit::None);
    }

    #[test]
    fn a_majority_is_counted_in_each_set_of_voters() {
        let of = |sets: &[&[u64]]| Membership::new_with_defaults(sets.iter().map(|set| set.iter().copied().collect()).collect(), []);
        let behind = |seats: &[u64]| seats.iter().copied().collect::<BTreeSet<u64>>();
        assert!(is_majority(&of(&[&[1, 2, 3]]), &behind(&[1, 3])));
        assert!(!is_majority(&of(&[&[1, 2, 3]]), &behind(&[1, 7, 8])), "those without a vote do not count");
        assert!(!is_majority(&of(&[&[1, 2, 3, 4]]), &behind(&[1, 2])), "half of an even number");
        assert!(!is_majority(&of(&[&[1, 2, 3], &[3, 4, 5]]), &behind(&[1, 2, 3])), "no majority of the new voters");
        assert!(is_majority(&of(&[&[1, 2, 3], &[3, 4, 5]]), &behind(&[2, 3, 4])));
    }

    #[test]
    fn a_configuration_follows_the_members_versions_and_never_goes_back() {
        let of = |sets: &[&[u64]]| Membership::new_with_defaults(sets.iter().map(|set| set.iter().copied().collect()).collect(), []);
        let versions = || [3, 4, 5].map(|count| (1..=count).map(Seat).collect()).to_vec();
        let eligible = Eligible::new(versions(), &of(&[&[1, 2, 3]]));
        assert_eq!(eligible.ineligible(&of(&[&[1, 2, 3], &[1, 2, 3, 4, 5]])), [0; 0]);
        assert_eq!(eligible.ineligible(&of(&[&[1, 2, 3, 4, 70_000]])), [5, 70_000]);
        assert_eq!(eligible.ineligible(&of(&[&[1, 2, 3], &[2]])), [1, 3, 4, 5]);
        assert_eq!(eligible.ineligible(&of(&[])), [1, 2, 3, 4, 5]);
        assert_eq!(Eligible::new(versions(), &of(&[&[1, 2, 3, 4]])).ineligible(&of(&[&[1, 2, 3]])), [4, 5]);
    }
}
