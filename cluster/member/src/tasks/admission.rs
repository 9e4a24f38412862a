//! Admission: proposing the genesis document and this node's Admit, and vouching for other nodes.
//!
//! Never: proposes a command that the log is known to reject, since each rejection is a record in every node's log. Source: threshold.md §3
//! "Admit".

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::commands::admission::next_incarnation;
use dstack_ledger::view;
use dstack_protocol::ceremony::{AdmitBody, MessageKind};
use dstack_protocol::command::Command;
use dstack_protocol::limits::CEREMONY_ROUND_MS_MAX;
use dstack_protocol::state::{AdmitRow, State};
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode, Seat, Wire, binding};
use dstack_runtime::blocking;
use tokio::time::Instant;
use tracing::{debug, error, info, warn};

use crate::member::Member;
use crate::seat_claim::Claim;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PATIENCE: Duration = Duration::from_secs(5);
/// First and longest backoff after an Admit that was rejected or got too few vouches.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(600));
/// Pause after evidence did not verify or a vouch was rejected. The cause may pass: this node's clock, its collateral or its own admission.
const TRY_AGAIN: Duration = Duration::from_secs(3);

pub(crate) struct Admission {
    pub(crate) member: Arc<Member>,
}

/// An Admit to vouch for.
struct Candidate {
    seat: Seat,
    hash: [u8; 32],
    body: AdmitBody,
}

struct Seen {
    size: u64,
    claim: Claim,
    /// Whether an Admit of this node's key waits for vouches.
    posted: bool,
    /// Whether the seat has had a node, or the cluster still forms.
    is_filled: bool,
    /// The seat's next incarnation.
    incarnation: u64,
    voucher: Option<NodeIndex>,
    beacon: (u64, [u8; 32]),
    candidates: Vec<Candidate>,
    /// Hashes of all Admits that wait.
    waiting: BTreeSet<[u8; 32]>,
}

/// Exponential backoff between Admits.
#[derive(Debug, Default)]
struct Backoff {
    next: Option<(Instant, Duration)>,
    /// The log size at which the last Admit was rejected, and its beacon position and incarnation.
    rejected: Option<(u64, (u64, u64))>,
}

impl Backoff {
    fn due(&self) -> bool {
        self.next.is_none_or(|(at, _)| Instant::now() >= at)
    }

    /// Whether the last Admit was made during the replay of the log, and the state has since reached its rejection. That ends the pause.
    fn has_caught_up(&mut self, size: u64, basis: (u64, u64)) -> bool {
        self.rejected.take_if(|(at, _)| size >= *at).is_some_and(|(_, rejected)| rejected != basis)
    }

    /// Doubles the pause and returns it.
    fn back_off(&mut self) -> Duration {
        let pause = self.next.map_or(PAUSE.0, |(_, pause)| pause.saturating_mul(2).min(PAUSE.1));
        self.next = Some((Instant::now() + pause, pause));
        pause
    }
}

/// Outcome of a proposal.
enum Posted {
    Applied,
    /// With the size of the log at that moment.
    Refused(RefusalCode, u64),
    /// It may be in the log or not: the state will show.
    Unknown,
}

impl Admission {
    fn cluster_id(&self) -> &ClusterId {
        self.member.definition.cluster_id()
    }

    /// Runs from the permit until the node stops, because any seat may be filled again later.
    pub(crate) async fn run(self, permit: impl Future<Output = ()>) {
        permit.await;
        // Admits that are passed over, and until when.
        let mut done: BTreeMap<[u8; 32], Instant> = BTreeMap::new();
        let (mut tries, mut was_admitted) = (Backoff::default(), false);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let seen = match read(&*self.member.log, |state| self.see(state, &done)) {
                Ok(seen) => seen,
                Err(refusal) if refusal.code == RefusalCode::NoGenesis => {
                    if self.member.log.leads() {
                        self.post(self.member.definition.command(), "genesis").await;
                    }
                    continue;
                }
                Err(_) => continue,
            };
            let admitted = seen.claim == Claim::Held;
            if admitted && !was_admitted {
                info!(seat = self.member.claimant.seat.0, "seat filled");
                tries = Backoff::default();
            }
            was_admitted = admitted;
            let has_caught_up = tries.has_caught_up(seen.size, (seen.beacon.0, seen.incarnation));
            // A new seat may wait long for its vouches, while a silent one is retired. That is no reason to ask less often.
            if seen.posted && !seen.is_filled {
                tries = Backoff::default();
            }
            match seen.claim {
                Claim::Open if !seen.posted && (tries.due() || has_caught_up) => self.admit(&seen, &mut tries).await,
                Claim::Earlier if tries.due() => {
                    warn!(reason = self.member.claimant.earlier(), again_s = tries.back_off().as_secs(), "this node is not admitted");
                }
                // If a share is at stake, `seat_claim` ends the process.
                Claim::Open | Claim::Earlier | Claim::Held | Claim::ShareAtStake | Claim::Closed => {}
            }
            done.retain(|hash, until| seen.waiting.contains(hash) && *until > Instant::now());
            let Some(index) = seen.voucher else { continue };
            let mut vouched = BTreeSet::new();
            for candidate in &seen.candidates {
                if vouched.contains(&candidate.seat) || !self.is_safe_to_admit(candidate.seat).await {
                    continue;
                }
                if let Err(refusal) = self.verify(candidate).await {
                    error!(peer_id = candidate.seat.0, code = %refusal.code, expected = refusal.expected, got = refusal.got, "no vouch for this node");
                } else {
                    vouched.insert(candidate.seat);
                    if !matches!(self.vouch(index, candidate).await, Posted::Refused(..)) {
                        continue;
                    }
                }
                done.insert(candidate.hash, Instant::now() + TRY_AGAIN);
            }
        }
    }

    fn see(&self, state: &State, done: &BTreeMap<[u8; 32], Instant>) -> Seen {
        let (key, seat) = (self.member.node_key.public(), self.member.claimant.seat);
        let claim = self.member.claimant.claim(state);
        // Vouches for an expired Admit are rejected, so it is ignored.
        let young = |row: &AdmitRow| state.log_time.since(row.since) <= CEREMONY_ROUND_MS_MAX;
        let admits = || state.admits.values().filter(|row| young(row));
        let posted = admits().any(|row| AdmitBody::decode(&row.admit.body).is_ok_and(|body| body.node_key == key));
        // In a new lineage with the key of its own Admit under the seat's first index; later as a signer in force.
        let voucher = match state.members.is_empty() {
            true => (claim == Claim::Held || posted).then_some(state.founder_index(seat)),
            // A node vouches only on a state that it trusts.
            false => state.seats.get(&seat).filter(|row| row.node_key == key && self.member.confirmed()).map(|row| row.index),
        };
        let waiting = admits().map(|row| AdmitBody::digest(&row.admit.body)).collect();
        // A vouch replaces the signer's last one for that seat, so all nodes must prefer the same Admit: the newest that verifies.
        let mut by_preference: Vec<_> = state.admits.iter().filter(|(_, row)| young(row)).collect();
        by_preference.sort_by_key(|(_, row)| Reverse(row.since));
        let (mut candidates, mut settled) = (Vec::new(), BTreeSet::new());
        for ((seat, _), row) in by_preference {
            let hash = AdmitBody::digest(&row.admit.body);
            if voucher.is_none_or(|index| row.vouches.contains_key(&index)) {
                settled.insert(*seat);
            } else if !settled.contains(seat) && !done.contains_key(&hash) {
                candidates.extend(AdmitBody::decode(&row.admit.body).map(|body| Candidate { seat: *seat, hash, body }));
            }
        }
        let beacon = view::latest_beacon(state).map_or((0, self.cluster_id().0), |(pos, row)| (pos, row.value));
        let incarnation = next_incarnation(state, seat);
        let is_filled = state.members.is_empty() || state.seats.contains_key(&seat);
        Seen { size: state.size, claim, posted, is_filled, incarnation, voucher, beacon, candidates, waiting }
    }

    async fn admit(&self, seen: &Seen, tries: &mut Backoff) {
        let (seat, node_key, incarnation, (beacon_pos, beacon)) =
            (self.member.claimant.seat, self.member.node_key.public(), seen.incarnation, seen.beacon);
        // A process that has asked for its seat may get it, so no later start may take itself for blank.
        if let Err(error) = self.member.records.keep_key(&self.member.node_key) {
            return error!(reason = format!("{error:#}"), again_s = tries.back_off().as_secs(), "the node key cannot be stored");
        }
        let report_data = binding::admit(self.cluster_id(), seat, &node_key, incarnation, beacon_pos, &beacon);
        let device = Arc::clone(&self.member.evidence);
        let evidence = match blocking::spawn(move || device.evidence(report_data)).await {
            Ok(Ok(evidence)) => evidence,
            Ok(Err(reason)) => return error!(reason, "no evidence from this node's device"),
            Err(_) => return,
        };
        let (verifier, now) = (&self.member.verifier, (self.member.now)());
        let (node, host) = match verifier.measurement(&evidence, now).and_then(|node| Ok((node, verifier.host(&evidence, now)?))) {
            Ok(proved) => proved,
            Err(refusal) => return error!(code = %refusal.code, got = refusal.got, "this node's own evidence does not verify"),
        };
        let body = AdmitBody { seat, node_key, incarnation, node, host, beacon_pos, beacon, evidence }.encode();
        let message = self.member.node_key.sign_message(self.cluster_id(), MessageKind::Admit, NodeIndex(0), [0; 32], body);
        match self.post(Command::Ceremony(message), "admit").await {
            // It waits for vouches now; if they do not come in time, the next one waits longer.
            Posted::Applied => drop(tries.back_off()),
            Posted::Refused(code, size) => {
                tries.rejected = Some((size, (beacon_pos, incarnation)));
                let (reason, again_s) = (format!("{}; {}", code.rule(), code.fix()), tries.back_off().as_secs());
                warn!(%code, reason, again_s, "the log does not admit this node");
            }
            Posted::Unknown => {}
        }
    }

    /// A new seat raises the quorum. The present signers must make it alone, and the new node must be able to vote without more of the log,
    /// which a leader could withhold.
    async fn is_safe_to_admit(&self, seat: Seat) -> bool {
        let member = &self.member;
        !member.is_newcomer(seat)
            || (member.with_view(|view| view.may_grow()) == Ok(true) && member.raft.confirmed_among([seat]).await.contains(&seat))
    }

    /// Verifies evidence, measurement, host and that seat's platform identity.
    async fn verify(&self, candidate: &Candidate) -> Result<(), Refusal> {
        let body = &candidate.body;
        let report_data = binding::admit(self.cluster_id(), body.seat, &body.node_key, body.incarnation, body.beacon_pos, &body.beacon);
        let (verifier, now, body) = (Arc::clone(&self.member.verifier), (self.member.now)(), body.clone());
        let judged = blocking::spawn(move || verifier.verify_admit(&body, &report_data, now)).await;
        judged.map_err(|error| Refusal::new(RefusalCode::Internal, "a judgement", error.to_string()))?
    }

    async fn vouch(&self, index: NodeIndex, candidate: &Candidate) -> Posted {
        let message = self.member.node_key.sign_message(self.cluster_id(), MessageKind::Vouch, index, [0; 32], candidate.hash.to_vec());
        self.post(Command::Ceremony(message), "vouch").await
    }

    async fn post(&self, command: Command, what: &'static str) -> Posted {
        match self.member.log.propose(command, PATIENCE).await {
            Ok(answer) => match answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
                Some(code) => {
                    debug!(what, %code, "not applied");
                    Posted::Refused(code, answer.size)
                }
                None => Posted::Applied,
            },
            Err(refusal) => {
                debug!(what, code = %refusal.code, got = refusal.got, "not proposed");
                Posted::Unknown
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_admit_from_a_stale_state_is_repeated_early_and_only_once() {
        let rejected = || Backoff { next: None, rejected: Some((90, (7, 1))) };
        let mut stale = rejected();
        assert_eq!([89, 90, 91].map(|size| stale.has_caught_up(size, (7, 2))), [false, true, false]);
        assert!(!rejected().has_caught_up(90, (7, 1)));
    }

    #[test]
    fn pauses_double_up_to_ten_minutes() {
        let mut tries = Backoff::default();
        assert!(tries.due());
        let pauses: Vec<u64> = (0..12).map(|_| tries.back_off().as_secs()).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600]);
        assert!(!tries.due());
    }
}
