//! Reachability probes between nodes, and resignation of a leader that too few can dial.
//!
//! One direction of a link can fail alone: by a wrong `listen`, a name that resolves elsewhere, or a certificate from a clock that jumped.
//! A leader that reaches the others but cannot be reached would keep their votes for ever and receive no proposal. A leader resigns only if
//! fewer than a majority reach it, so one lying peer among enough honest ones changes nothing.
//!
//! The answers also tell which leader a node suspects of censorship (see `leader_watchdog`).
//!
//! Never: dials an address that a peer names; only the address that the operators gave its seat.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dstack_protocol::Seat;
use dstack_protocol::codec::{DecodeError, Reader, Wire, Writer};
use dstack_protocol::rpc::PATH_PEER_REACH;
use dstack_raft::{RaftHandle, RpcKind};
use futures::future::join_all;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::known_seats::KnownSeats;
use crate::ports::Network;

/// Probe interval while a peer is unreachable, and otherwise.
const ROUND: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(2));
/// Timeout of a probe; the peer dials back within [`DIAL`].
const ANSWER: Duration = Duration::from_secs(3);
const DIAL: Duration = Duration::from_secs(2);
/// An answer older than this counts no more.
const KEPT: Duration = Duration::from_secs(10);
/// Time for which this node may be unreachable before it logs a warning.
const WARN_AFTER: Duration = Duration::from_secs(2);
/// Time after which a leader that too few peers can reach resigns.
const HANDOVER_AFTER: Duration = Duration::from_secs(1);
/// Time for the others to elect a new leader; it covers many elections.
const HANDOVER: Duration = Duration::from_secs(30);
/// Duration of a suspicion. It covers the time in which an operator tries one node after the other.
const SUSPECTED: Duration = Duration::from_secs(120);
/// Time without any leader after which a candidate with an unknown key is heard. An ordinary election is over sooner.
const LEADERLESS: Duration = Duration::from_secs(3);
/// Time in which such a candidate, once elected, must deliver the entry that admitted it.
const PROBATION: Duration = Duration::from_secs(30);
/// Longest reason taken from a peer, characters.
const REASON_CHARS_MAX: usize = 300;

/// Answer to a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// Whether it reaches the asking node by the address of its seat; the reason where it does not.
    pub reached: Result<(), String>,
    /// Whether it holds a share and answers with it.
    pub holds: bool,
    /// Whether it has no share in use, and knows of nothing that keeps it from getting one.
    pub awaits_share: bool,
    /// The leader that it follows, possibly itself; seat 0 if it knows none.
    pub leader: Seat,
    /// The node key that its state has for that leader; zeros if none.
    pub leader_key: [u8; 32],
    /// The seat that it suspects of censorship; seat 0 if none.
    pub suspect: Seat,
    /// The key requests that it has proposed for the log since its start.
    pub requests: u64,
}

impl Wire for Answer {
    const BYTES_MAX: usize = 32 + 3 + 2 + 2 + 8 + 2 + 4 * REASON_CHARS_MAX;
    fn write(&self, w: &mut Writer) {
        let reason: String = self.reached.as_ref().err().into_iter().flat_map(|reason| reason.chars()).take(REASON_CHARS_MAX).collect();
        w.raw(&self.leader_key);
        w.u8(self.reached.is_ok().into()).u8(self.holds.into()).u8(self.awaits_share.into());
        w.u16(self.leader.0).u16(self.suspect.0).u64(self.requests).lp(reason.as_bytes());
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let leader_key = r.array("leader_key")?;
        let mut flag = |field| match r.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Field { field, reason: "neither 0 nor 1" }),
        };
        let (reached, holds, awaits_share) = (flag("reached")?, flag("holds")?, flag("awaits_share")?);
        let (leader, suspect, requests) = (Seat(r.u16("leader")?), Seat(r.u16("suspect")?), r.u64("requests")?);
        let reason = String::from_utf8_lossy(r.lp("reason", 4 * REASON_CHARS_MAX)?).into_owned();
        // It goes to logs and terminals.
        let reason = reason.chars().filter(|char| !char.is_control()).take(REASON_CHARS_MAX).collect();
        Ok(Self { reached: if reached { Ok(()) } else { Err(reason) }, holds, awaits_share, leader, leader_key, suspect, requests })
    }
}

/// Result of the last probe of a peer.
#[derive(Debug, Clone)]
struct Seen {
    at: Instant,
    answer: Result<Answer, String>,
}

pub struct Reachability {
    known: Arc<KnownSeats>,
    peers: Arc<dyn Network>,
    raft: RaftHandle,
    seen: Mutex<BTreeMap<Seat, Seen>>,
    /// Only the latest suspicion is kept, so that at most one seat is banned.
    suspicion: Mutex<Option<(Seat, Instant)>>,
    candidates: Mutex<UnknownCandidates>,
    /// This node's own [`Answer::requests`].
    pub(crate) own_requests: AtomicU64,
}

/// The candidates with unknown keys that were heard because nobody led (ADR 0041).
#[derive(Default)]
struct UnknownCandidates(BTreeMap<Seat, ([u8; 32], Instant)>);

impl UnknownCandidates {
    fn allows(&mut self, kind: RpcKind, seat: Seat, node_key: &[u8; 32], leader_silence: Duration, now: Instant) -> bool {
        match kind {
            RpcKind::PreVote | RpcKind::Vote if leader_silence >= LEADERLESS => {
                self.0.insert(seat, (*node_key, now));
                true
            }
            RpcKind::Append | RpcKind::Snapshot => {
                self.0.get(&seat).is_some_and(|(key, heard)| key == node_key && now - *heard < PROBATION)
            }
            _ => false,
        }
    }
}

/// Whether the others reach a node, as far as they answer.
#[derive(Debug, Default, PartialEq, Eq)]
struct Reach {
    by: usize,
    not_by: Vec<(Seat, String)>,
}

impl Reach {
    /// Whether this node should not lead `voters`: of those who answer, too few reach it.
    fn too_few(&self, voters: usize) -> bool {
        !self.not_by.is_empty() && self.by < voters / 2
    }
}

impl Reachability {
    pub fn new(known: Arc<KnownSeats>, peers: Arc<dyn Network>, raft: RaftHandle) -> Arc<Self> {
        let (seen, suspicion, candidates, own_requests) = Default::default();
        Arc::new(Self { known, peers, raft, seen, suspicion, candidates, own_requests })
    }

    /// The address of this node's seat.
    fn address(&self) -> String {
        self.known.get().grant(self.raft.seat()).map_or_else(|| "(not listed)".to_owned(), |grant| grant.address.clone())
    }

    /// The last probes of the voters. Learners have no say.
    fn of_voters(&self) -> Vec<(Seat, Seen)> {
        let voters = self.known.get().voters();
        self.seen().iter().filter(|(seat, _)| voters.contains(seat)).map(|(seat, seen)| (*seat, seen.clone())).collect()
    }

    fn seen(&self) -> MutexGuard<'_, BTreeMap<Seat, Seen>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub async fn run(self: Arc<Self>) {
        let (mut logged, mut unreached_since) = (None, None);
        let mut unfit_since: Option<Instant> = None;
        loop {
            self.ask_all().await;
            let all_well = self.of_voters().iter().all(|(_, seen)| seen.answer.as_ref().is_ok_and(|answer| answer.reached.is_ok()));
            self.log_changes(&mut logged, &mut unreached_since);
            if self.raft.status().leadership.is_leader && self.reach().too_few(self.known.get().voters().len()) {
                if unfit_since.get_or_insert_with(Instant::now).elapsed() >= HANDOVER_AFTER {
                    self.hand_over().await;
                    unfit_since = None;
                }
            } else {
                unfit_since = None;
            }
            tokio::time::sleep(if all_well { ROUND.1 } else { ROUND.0 }).await;
        }
    }

    /// Probes all peers now.
    pub async fn ask_all(&self) {
        let others = self.known.get().others(self.raft.seat());
        let asked = join_all(others.iter().map(|seat| async move { (*seat, self.ask(*seat).await) })).await;
        let at = Instant::now();
        *self.seen() = asked.into_iter().map(|(seat, answer)| (seat, Seen { at, answer })).collect();
        self.update_ban();
    }

    pub(crate) fn suspect(&self, leader: Seat) {
        *self.suspicion.lock().unwrap_or_else(PoisonError::into_inner) = Some((leader, Instant::now()));
        self.update_ban();
    }

    pub(crate) fn suspected(&self) -> Option<Seat> {
        let suspicion = *self.suspicion.lock().unwrap_or_else(PoisonError::into_inner);
        suspicion.filter(|(_, since)| since.elapsed() < SUSPECTED).map(|(seat, _)| seat)
    }

    /// Bans the seat that this node suspects while a majority does. The suspect has no say, or it could turn the ban on and off.
    fn update_ban(&self) {
        let voters = self.known.get().voters();
        self.raft.ban_leader(self.suspected().filter(|suspect| self.half_agree(&voters, *suspect, |answer| answer.suspect == *suspect)));
    }

    /// Whether a majority follows this key on `seat`, its own node included. The voters that this node knows may all have left, so a
    /// majority of the roster's members counts too.
    pub(crate) fn is_followed(&self, seat: Seat, node_key: &[u8; 32]) -> bool {
        let (known, follows) = (self.known.get(), |answer: &Answer| answer.leader == seat && answer.leader_key == *node_key);
        [known.voters(), known.electorate().members].iter().any(|seats| self.half_agree(seats, seat, follows))
    }

    /// Whether an unknown key may stand for election because nobody leads, or may send the log because it just stood.
    pub(crate) fn may_fill_vacancy(&self, kind: RpcKind, seat: Seat, node_key: &[u8; 32]) -> bool {
        let silence = self.raft.leader_silence();
        self.candidates.lock().unwrap_or_else(PoisonError::into_inner).allows(kind, seat, node_key, silence, Instant::now())
    }

    /// Whether the peers but `except` whose last answer `agrees` are a majority of `seats` together with one more node.
    fn half_agree(&self, seats: &BTreeSet<Seat>, except: Seat, agrees: impl Fn(&Answer) -> bool) -> bool {
        let seen = self.seen();
        let answers = seats.iter().filter(|seat| **seat != except).filter_map(|seat| seen.get(seat)?.answer.as_ref().ok());
        answers.filter(|answer| agrees(answer)).count() >= (seats.len() / 2).max(1)
    }

    async fn ask(&self, seat: Seat) -> Result<Answer, String> {
        let answer = self.peers.probe(seat, PATH_PEER_REACH, ANSWER).await.map_err(|refusal| refusal.got)?;
        Answer::decode(&answer).map_err(|error| error.to_string())
    }

    /// Logs when this node becomes unreachable, when the reason changes, and when it is reachable again.
    fn log_changes(&self, logged: &mut Option<String>, since: &mut Option<Instant>) {
        let unreached = self.unreached();
        if unreached.is_none() {
            *since = None;
        } else if since.get_or_insert_with(Instant::now).elapsed() < WARN_AFTER {
            // They dialled before this node listened, and try again.
            return;
        }
        if *logged == unreached {
            return;
        }
        match &unreached {
            Some(reason) => {
                warn!(address = self.address(), reason, "other nodes do not reach this one by the address of its seat")
            }
            None if self.reach().by > 0 => info!(address = self.address(), "other nodes reach this one"),
            // Nobody answers, which the dialer already logs.
            None => return,
        }
        *logged = unreached;
    }

    /// Resigns without a leadership transfer, whose target could never report its election to this node.
    async fn hand_over(&self) {
        warn!(address = self.address(), "hands leadership over: too few nodes reach this one");
        self.raft.heartbeats(false);
        let own = self.raft.seat();
        let elected = tokio::time::timeout(HANDOVER, async {
            loop {
                tokio::time::sleep(ROUND.0).await;
                self.ask_all().await;
                let others = |seen: &Seen| seen.answer.as_ref().is_ok_and(|answer| answer.leader != own && answer.leader != Seat(0));
                if self.seen().values().any(others) {
                    break;
                }
            }
        });
        if elected.await.is_err() {
            warn!("nobody took leadership over, will retry");
        }
        self.raft.heartbeats(true);
    }

    fn reach(&self) -> Reach {
        let mut reach = Reach::default();
        for (seat, seen) in self.of_voters().iter().filter(|(_, seen)| seen.at.elapsed() < KEPT) {
            match &seen.answer {
                Ok(Answer { reached: Ok(()), .. }) => reach.by += 1,
                Ok(Answer { reached: Err(reason), .. }) => reach.not_by.push((*seat, reason.clone())),
                Err(_) => {}
            }
        }
        reach
    }

    /// Whether the asking node can be reached: dials the address of its seat, or finds the connection that stands.
    pub async fn dial_back(&self, seat: Seat) -> Result<(), String> {
        self.peers.connect(seat, DIAL).await
    }

    /// The reason why this node is unreachable, if some peers answer and none can dial it.
    pub fn unreached(&self) -> Option<String> {
        let reach = self.reach();
        let (seat, reason) = reach.not_by.first().filter(|_| reach.by == 0)?;
        Some(format!("seat {seat} says: {reason}; check node.listen, the address {} and this node's clock", self.address()))
    }

    /// The reason why `seat` does not answer, or `None` if it does.
    pub fn silent(&self, seat: Seat) -> Option<String> {
        self.seen().get(&seat).filter(|seen| seen.at.elapsed() < KEPT)?.answer.as_ref().err().cloned()
    }

    /// The leader where this node knows one and cannot reach it, with the reason.
    pub fn leader_silent(&self) -> Option<String> {
        let leader = self.raft.status().leadership.leader?;
        self.silent(leader).map(|reason| format!("seat {leader} leads, and this node does not reach it: {reason}"))
    }

    /// Whether a majority of the voters answers now, this node included.
    pub fn is_majority(&self) -> bool {
        let (voters, answering) = (self.known.get().voters(), self.answering(|_| true));
        voters.iter().filter(|seat| answering.contains(seat) || **seat == self.raft.seat()).count() > voters.len() / 2
    }

    /// The others that answer now, and whose answer `fits`.
    pub(crate) fn answering(&self, fits: impl Fn(&Answer) -> bool) -> BTreeSet<Seat> {
        let counts = |seen: &Seen| seen.at.elapsed() < KEPT && seen.answer.as_ref().is_ok_and(&fits);
        self.seen().iter().filter(|(_, seen)| counts(seen)).map(|(seat, _)| *seat).collect()
    }

    /// The last count of key requests of each voter, this node included.
    pub(crate) fn requests(&self) -> BTreeMap<Seat, u64> {
        let others = self.of_voters().into_iter().filter_map(|(seat, seen)| Some((seat, seen.answer.ok()?.requests)));
        others.chain([(self.raft.seat(), self.own_requests.load(Ordering::Relaxed))]).collect()
    }

    /// Each of the others, for the status document.
    pub fn json(&self) -> serde_json::Value {
        let seen = self.seen();
        let row = |(seat, seen): (&Seat, &Seen)| {
            let answer = seen.answer.as_ref().ok();
            serde_json::json!({
                "seat": seat.0,
                "answers": answer.is_some(),
                "why_not": seen.answer.as_ref().err(),
                "holds_share": answer.map(|answer| answer.holds),
                "reaches_this_node": answer.map(|answer| answer.reached.is_ok()),
            })
        };
        seen.iter().map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_strict_and_their_reasons_harmless() {
        for reached in [Ok(()), Err("connection refused".to_owned())] {
            for holds in [false, true] {
                let answer = Answer {
                    reached: reached.clone(),
                    holds,
                    awaits_share: !holds,
                    leader: Seat(3),
                    leader_key: [7; 32],
                    suspect: Seat(2),
                    requests: 7,
                };
                assert_eq!(Answer::decode(&answer.encode()), Ok(answer));
            }
        }
        let long = Answer {
            reached: Err("ä".repeat(5000)),
            holds: false,
            awaits_share: false,
            leader: Seat(0),
            leader_key: [7; 32],
            suspect: Seat(2),
            requests: 7,
        }
        .encode();
        assert_eq!(Answer::decode(&long).unwrap().reached.unwrap_err().chars().count(), REASON_CHARS_MAX);
        let hostile = Answer {
            reached: Err("\x1b[2Jgone\r\n".to_owned()),
            holds: false,
            awaits_share: false,
            leader: Seat(0),
            leader_key: [7; 32],
            suspect: Seat(2),
            requests: 7,
        }
        .encode();
        assert_eq!(Answer::decode(&hostile).unwrap().reached, Err("[2Jgone".to_owned()));
        for bytes in [
            &[][..],
            &[1, 1, 0, 0, 1],
            &[2, 0, 0, 0, 1, 0, 0, 0, 0],
            &[1, 3, 0, 0, 1, 0, 0, 0, 0],
            &[1, 1, 0, 0, 1, 0, 0, 0, 1],
            &[1, 1, 0, 0, 1, 0, 0, 0, 0, 0],
        ] {
            assert!(Answer::decode(&[&[7; 32], bytes].concat()).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn an_unknown_key_stands_only_while_nobody_leads_and_then_leads_on_probation() {
        let (mut candidates, start, zero) = (UnknownCandidates::default(), Instant::now(), Duration::ZERO);
        let mut allows = |kind, key, silence, after| candidates.allows(kind, Seat(3), &[key; 32], silence, start + after);
        assert!(!allows(RpcKind::Vote, 3, LEADERLESS / 2, zero));
        assert!(!allows(RpcKind::Append, 3, LEADERLESS, zero));
        assert!(allows(RpcKind::Vote, 3, LEADERLESS, zero));
        assert!(allows(RpcKind::Append, 3, zero, zero));
        assert!(!allows(RpcKind::Append, 4, zero, zero));
        assert!(!allows(RpcKind::PreVote, 3, zero, PROBATION / 2), "a leader cannot renew its probation");
        assert!(!allows(RpcKind::Append, 3, zero, PROBATION));
    }

    #[test]
    fn a_leader_is_unfit_where_fewer_than_a_majority_reach_it() {
        let reach = |by, not_by: u16| Reach { by, not_by: (1..=not_by).map(|seat| (Seat(seat), String::new())).collect() };
        // One liar among three or five moves nothing while the others are there.
        assert!(!reach(1, 1).too_few(3) && !reach(3, 1).too_few(5) && !reach(2, 2).too_few(5));
        assert!(reach(0, 2).too_few(3) && reach(1, 3).too_few(5));
        // With the third one gone the complaint decides: nothing is recorded without that node anyway.
        assert!(reach(0, 1).too_few(3));
        // A leader does not resign merely because no peer answers.
        assert!(!reach(0, 0).too_few(3) && !reach(0, 0).too_few(1));
    }
}
