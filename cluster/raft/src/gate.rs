//! Participation state of a node: abstention, the verified leader, and banned leaders.
//!
//! The state lives in memory for the life of the process. The checks of RPCs are in [`crate::guard`].
//! Source: architecture.md §7, ADR 0014, ADR 0035.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dstack_ledger::start::Phase;
use dstack_protocol::Seat;
use tokio::{sync::watch, time::Instant};

use crate::{
    guard::{Abstention, Contradiction, Refused},
    status::Voting,
    types::{LeaderId, LogId},
    vote_recovery::RecordState,
};

/// Duration of the ban on a leader or candidate whose log contradicted an applied entry. It may return as a follower at once, and as a
/// leader once an operator has repaired it.
const BAN_DURATION: Duration = Duration::from_secs(600);
/// Time after an announced handover in which the successor may stand for election despite the leader's lease.
const HANDOVER: Duration = Duration::from_secs(5);
/// How long a successor's request waits for the leader's announcement.
const ANNOUNCEMENT: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub(crate) struct Gate {
    phase: watch::Receiver<Phase>,
    /// The log that a restarted node may have had, until its own is as long. It elects no shorter one.
    floor: Mutex<Option<LogId>>,
    terms_to: AtomicU64,
    until_index: AtomicU64,
    /// The leader that is known to have a majority.
    backed: Mutex<Option<LeaderId>>,
    /// When a leader with a majority last sent entries, a heartbeat or a part of a snapshot; at first, the start of this process.
    heard: Mutex<Instant>,
    /// The leader whose lease this node ended last, when, and the length of a lease.
    ended_lease: Mutex<Option<(LeaderId, Instant, Duration)>>,
    /// When this node last granted a pre-vote.
    pre_voted: Mutex<Option<Instant>>,
    /// The newest candidate that this node gave its vote.
    granted: Mutex<Option<LeaderId>>,
    /// Seats that are banned as leaders, with the end of each ban.
    cut_off: Mutex<BTreeMap<Seat, Instant>>,
    /// The seat that is banned because it censors entries.
    censor: Mutex<Option<Seat>>,
    /// The seat that our leader hands over to.
    successor: Mutex<Option<(u64, Instant)>>,
    contradicted: watch::Sender<Option<Contradiction>>,
    fork: OnceLock<String>,
}

impl Gate {
    pub(crate) fn new(phase: watch::Receiver<Phase>) -> Self {
        Self {
            phase,
            floor: Mutex::default(),
            terms_to: AtomicU64::new(0),
            until_index: AtomicU64::new(0),
            backed: Mutex::default(),
            heard: Mutex::new(Instant::now()),
            ended_lease: Mutex::default(),
            pre_voted: Mutex::default(),
            granted: Mutex::default(),
            cut_off: Mutex::default(),
            censor: Mutex::default(),
            successor: Mutex::default(),
            contradicted: watch::Sender::new(None),
            fork: OnceLock::new(),
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Sets the limits of the votes that this node gives once its phase allows any.
    pub(crate) fn abstain(&self, abstention: Abstention) {
        self.terms_to.fetch_max(abstention.terms_to, Ordering::SeqCst);
        self.until_index.fetch_max(abstention.until_index, Ordering::SeqCst);
    }

    /// Whether a vote may be given in `term` by a node that has applied `applied`.
    pub(crate) fn allows(&self, term: u64, applied: u64) -> bool {
        self.phase().votes() && term > self.terms_to.load(Ordering::SeqCst) && applied >= self.until_index.load(Ordering::SeqCst)
    }

    /// The last term in which this node abstains, if it would vote in the next. Only then is an election beyond it worth a leader.
    pub(crate) fn last_abstained_term(&self, applied: u64) -> Option<u64> {
        Some(self.terms_to()).filter(|term| self.allows(term.saturating_add(1), applied))
    }

    pub(crate) fn set_floor(&self, floor: Option<LogId>) {
        *locked(&self.floor) = floor;
    }

    pub(crate) fn floor(&self) -> Option<LogId> {
        *locked(&self.floor)
    }

    /// Completeness of this node's records once it has applied `applied`.
    pub(crate) fn record_state(&self, applied: u64) -> RecordState {
        match self.voting(applied) {
            Voting::Votes if self.floor().is_some() => RecordState::Behind,
            Voting::Votes => RecordState::Confirmed,
            _ if self.phase() == Phase::Blank => RecordState::FirstRun,
            _ if self.phase().is_restarting() => RecordState::Restarted,
            _ => RecordState::Unconfirmed,
        }
    }

    /// Whether this node votes, and what it waits for.
    pub(crate) fn voting(&self, applied: u64) -> Voting {
        let until_index = self.until_index.load(Ordering::SeqCst);
        if !self.phase().votes() {
            Voting::AwaitingConfirmation
        } else if applied < until_index {
            Voting::CatchingUp { until_index }
        } else {
            Voting::Votes
        }
    }

    /// Highest term in which this node must not vote.
    pub(crate) fn terms_to(&self) -> u64 {
        self.terms_to.load(Ordering::SeqCst)
    }

    /// Ends an abstention that rests on a position which no log reaches: a leader has committed for a while in `term`, and this node has
    /// applied what it committed, up to `index`.
    pub(crate) fn disprove(&self, term: u64, index: u64) {
        self.terms_to.fetch_min(term, Ordering::SeqCst);
        self.until_index.fetch_min(index, Ordering::SeqCst);
    }

    /// Records that `leader` has a majority.
    pub(crate) fn note_backed(&self, leader: LeaderId) {
        *locked(&self.backed) = Some(leader);
    }

    /// Whether `leader` is known to have a majority.
    pub(crate) fn is_backed(&self, leader: &LeaderId) -> bool {
        locked(&self.backed).as_ref() == Some(leader)
    }

    pub(crate) fn note_heard(&self) {
        *locked(&self.heard) = Instant::now();
    }

    pub(crate) fn leader_silence(&self) -> Duration {
        locked(&self.heard).elapsed()
    }

    pub(crate) fn has_heard_since(&self, moment: Instant) -> bool {
        *locked(&self.heard) > moment
    }

    pub(crate) fn note_lease_ended(&self, leader: LeaderId, lease: Duration) {
        *locked(&self.ended_lease) = Some((leader, Instant::now(), lease));
    }

    /// Whether `leader` was taken for dead and has a lease again, which openraft would not renew within the term.
    pub(crate) fn is_lease_renewed(&self, leader: LeaderId) -> bool {
        locked(&self.ended_lease).is_some_and(|(of, at, lease)| of == leader && self.has_heard_since(at) && self.leader_silence() < lease)
    }

    pub(crate) fn note_pre_voted(&self) {
        *locked(&self.pre_voted) = Some(Instant::now());
    }

    pub(crate) fn has_pre_voted_within(&self, time: Duration) -> bool {
        locked(&self.pre_voted).is_some_and(|at| at.elapsed() < time)
    }

    pub(crate) fn note_granted(&self, candidate: LeaderId) {
        *locked(&self.granted) = Some(candidate);
    }

    /// Records the successor that the leader announced.
    pub(crate) fn note_successor(&self, node: u64) {
        *locked(&self.successor) = Some((node, Instant::now()));
    }

    /// Whether the leader has just handed over to `node`. The successor stands at once, so its vote request may overtake the announcement.
    pub(crate) async fn is_successor(&self, node: u64) -> bool {
        let asked = Instant::now();
        loop {
            if locked(&self.successor).is_some_and(|(named, since)| named == node && since.elapsed() < HANDOVER) {
                return true;
            }
            if asked.elapsed() >= ANNOUNCEMENT {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) fn has_granted(&self, candidate: &LeaderId) -> bool {
        locked(&self.granted).as_ref() == Some(candidate)
    }

    /// Bans `peer` as a leader because its log contradicted an applied entry.
    pub(crate) fn cut_off(&self, peer: Seat, contradiction: Contradiction) {
        locked(&self.cut_off).insert(peer, Instant::now() + BAN_DURATION);
        self.contradicted.send_replace(Some(contradiction));
    }

    pub(crate) fn ban_leader(&self, censor: Option<Seat>) {
        *locked(&self.censor) = censor;
    }

    pub(crate) fn lift_bans(&self) {
        locked(&self.cut_off).clear();
    }

    /// Refuses a peer that is banned.
    pub(crate) fn check_not_banned(&self, peer: Seat) -> Result<(), Refused> {
        let mut cut_off = locked(&self.cut_off);
        let now = Instant::now();
        cut_off.retain(|_, until| *until > now);
        match cut_off.get(&peer) {
            None if *locked(&self.censor) == Some(peer) => Err(Refused::Censors { peer: peer.0 }),
            None => Ok(()),
            Some(until) => Err(Refused::CutOff { peer: peer.0, left_s: until.duration_since(now).as_secs() }),
        }
    }

    pub(crate) fn watch_contradicted(&self) -> watch::Receiver<Option<Contradiction>> {
        self.contradicted.subscribe()
    }

    /// Closes the state after a proven fork, so that no decision is based on it any more.
    pub(crate) fn close_by_fork(&self, fork: String) {
        self.fork.get_or_init(|| fork);
    }

    pub(crate) fn fork(&self) -> Option<&str> {
        self.fork.get().map(String::as_str)
    }
}

fn locked<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_contradicted_an_applied_entry_is_cut_off_alone() {
        let gate = Gate::new(watch::channel(Phase::Member).1);
        gate.cut_off(Seat(2), Contradiction { index: 5, ours: 2, theirs: 5, leader: 2, leader_term: 5 });
        assert!(matches!(gate.check_not_banned(Seat(2)), Err(Refused::CutOff { peer: 2, .. })));
        assert_eq!(gate.check_not_banned(Seat(3)), Ok(()));
        assert_eq!(gate.fork(), None, "one peer's claim is no proof of a fork");
    }

    #[test]
    fn gives_no_vote_until_confirmed_caught_up_and_past_the_reported_term() {
        let (phase, watched) = watch::channel(Phase::Confirmed);
        let gate = Gate::new(watched);
        assert!(!gate.allows(9, 100));
        assert_eq!((gate.voting(100), gate.record_state(100)), (Voting::AwaitingConfirmation, RecordState::Unconfirmed));
        gate.abstain(Abstention { terms_to: 4, until_index: 50 });
        phase.send_replace(Phase::Member);
        assert!(!gate.allows(4, 100));
        assert!(!gate.allows(5, 49));
        assert!(gate.allows(5, 50));
        assert_eq!([49, 50].map(|applied| gate.last_abstained_term(applied)), [None, Some(4)]);
        assert_eq!((gate.voting(49), gate.record_state(49)), (Voting::CatchingUp { until_index: 50 }, RecordState::Unconfirmed));
        assert_eq!((gate.voting(50), gate.record_state(50)), (Voting::Votes, RecordState::Confirmed));
    }
}
