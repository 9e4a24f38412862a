//! The permit to deal a share, and the trust in the sharings that a ceremony makes.
//!
//! A deal gives the root to any `t` of its recipients. Evidence does not expire, so a Join alone shows only that an allowed node once had
//! its key. A thief could collect one Join on each visit to a node, and present them together. So each dealer draws a challenge, and
//! deals only if the evidence of every Join covers it. All recipients are then alive within the same minutes.
//!
//! It does not matter whether the attempt came in the log or in a snapshot: the challenge is in this process's memory, and the operators
//! have signed the seats, the threshold and the custodians.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dstack_ledger::commands::{admission, ceremony, epochs};
use dstack_ledger::runs::{Replay, check_signature, names};
use dstack_ledger::view;
use dstack_protocol::binding::{self, JoinBinding, ReportData};
use dstack_protocol::ceremony::{CeremonyKind, JoinBody, MessageKind, Open};
use dstack_protocol::state::{AttemptRow, State};
use dstack_protocol::{ClusterId, Generation, NodeIndex, Refusal, RefusalCode, RootTag, Seat, Wire as _};
use dstack_threshold::dkg::RootRun;

use crate::memory::{Guard, Scope, Sharings};

/// Age up to which a challenge counts. An honest leader aborts an attempt long before.
const CHALLENGE_AGE_MAX: Duration = Duration::from_secs(300);

/// The random value that this process drew for the open attempt.
#[derive(Debug, Clone, Copy)]
pub struct Challenge {
    pub value: [u8; 32],
    /// By this process's monotonic clock.
    pub age: Duration,
}

/// The report data for which this process has verified evidence of an allowed node, each with the seat whose machine made it.
pub type VerifiedJoins = BTreeSet<(Seat, ReportData)>;

/// A future holder, and what its evidence must prove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recipient {
    pub seat: Seat,
    pub evidence: Vec<u8>,
    pub report_data: ReportData,
}

impl Recipient {
    /// The holder `index` of `attempt`.
    ///
    /// # Errors
    /// [`RefusalCode::NotAdmitted`] if it has lost its seat; [`RefusalCode::Malformed`] if its Join is missing or does not decode.
    pub fn of(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow, index: NodeIndex) -> Result<Self, Refusal> {
        let unseated = || Refusal::new(RefusalCode::NotAdmitted, "a node that has a seat", "one that was replaced");
        let (seat, row) = state.seats.iter().find(|(_, row)| row.index == index).ok_or_else(unseated)?;
        let join = JoinBody::decode(attempt.joins.get(&index).map_or(&[], |join| &join.body))?;
        let report_data = join_report_data(state, cluster_id, &attempt.open, index, &row.node_key, &join);
        Ok(Self { seat: *seat, evidence: join.evidence, report_data })
    }
}

/// The report data of a Join. The lineage id in it proves to a custodian which recovery document the node started from.
pub fn join_report_data(
    state: &State,
    cluster_id: &ClusterId,
    open: &Open,
    index: NodeIndex,
    node_key: &[u8; 32],
    join: &JoinBody,
) -> ReportData {
    binding::join(&JoinBinding {
        cluster_id: &state.lineage_id(cluster_id),
        generation: open.generation,
        what: open.what as u8,
        new_epoch: open.new_epoch,
        attempt: open.attempt,
        index,
        beacon_pos: join.beacon_pos,
        beacon: &join.beacon,
        node_key,
        keys: &join.keys,
        challenges: &state.challenges.values().copied().collect::<Vec<_>>(),
    })
}

/// Permits a deal in each run of one attempt. An instance id covers the threshold and the recipients' keys.
#[derive(Debug)]
#[must_use]
pub struct DealPermit {
    insts: Vec<[u8; 32]>,
}

impl DealPermit {
    pub fn covers(&self, inst: &[u8; 32]) -> bool {
        self.insts.contains(inst)
    }
}

/// The dealers of `run` whose Deals a forger of the state may have written or altered. A holder neither accepts nor accuses such a Deal,
/// because a complaint publishes the key of a sub-share.
///
/// `own` is this node's index, with the Deal that it has made in a key generation. Its part of the new root is what keeps that root secret.
pub fn doubtful_dealers(
    state: &State,
    cluster_id: &ClusterId,
    attempt: &AttemptRow,
    run: &RootRun,
    own: (NodeIndex, Option<&[u8]>),
) -> Vec<NodeIndex> {
    let deal_of =
        |dealer| attempt.messages.iter().find(|deal| (deal.kind, deal.index, deal.inst) == (MessageKind::Deal, dealer, run.inst()));
    // The operators have signed the keys of the present custodians.
    let is_of_custodian = |dealer: NodeIndex| {
        let is_signed = deal_of(dealer).is_some_and(|deal| check_signature(state, cluster_id, attempt, deal).is_ok());
        dealer.is_custodian() && attempt.custodians == view::custodians(state) && is_signed
    };
    let mut doubtful: Vec<NodeIndex> = run.unproven_dealers().into_iter().filter(|dealer| !is_of_custodian(*dealer)).collect();

    let (index, own_deal) = own;
    if attempt.open.what == CeremonyKind::Dkg && deal_of(index).is_some_and(|logged| Some(logged.body.as_slice()) != own_deal) {
        doubtful.push(index);
    }
    doubtful
}

fn refuse<T>(expected: &str) -> Result<T, Refusal> {
    Err(Refusal::new(RefusalCode::OutOfOrder, expected, "an attempt without"))
}

impl Guard {
    /// Decides whether this node deals its shares in the open attempt.
    ///
    /// # Errors
    /// [`RefusalCode::NotReady`] for a state that this process does not trust; [`RefusalCode::OutOfOrder`] names the condition that the
    /// attempt does not meet.
    pub fn deal(
        &self,
        state: &State,
        cluster_id: &ClusterId,
        challenge: Option<Challenge>,
        verified: &VerifiedJoins,
    ) -> Result<DealPermit, Refusal> {
        let Some(attempt) = &state.attempt else { return refuse("an open attempt") };
        self.check_sources(state, attempt)?;
        match attempt.open.what {
            CeremonyKind::Reshare => {
                // Shares are erased in the order of their epochs. One of a far later epoch would outlast every refresh.
                if attempt.open.old_epoch.0.checked_add(1) != Some(attempt.open.new_epoch.0) {
                    return refuse("the epoch after that of the dealt share");
                }
                check_recipients(state, cluster_id, attempt, verified)?;
                check_challenge(state, challenge)?;
            }
            // The operators have signed the custodians' keys and their threshold.
            CeremonyKind::Backup if ceremony::may_receive(state, attempt) => {}
            CeremonyKind::Backup | CeremonyKind::Dkg | CeremonyKind::Recovery => return refuse("recipients that the operators named"),
        }
        let Some(replay) = Replay::of(state, cluster_id, attempt) else { return refuse("a Join of every holder") };
        Ok(DealPermit { insts: replay.insts().collect() })
    }

    /// Decides whether this node accepts a share of the attempt that it has `seen`, or complains. `made` has the transcripts of all
    /// its runs, once this node's sub-shares have verified in each. This process then trusts the sharings that the attempt puts in force.
    ///
    /// # Errors
    /// As [`Self::deal`].
    pub fn receive(
        &mut self,
        state: &State,
        cluster_id: &ClusterId,
        seen: &AttemptRow,
        challenge: Option<Challenge>,
        verified: &VerifiedJoins,
        made: Option<BTreeMap<(Generation, RootTag), [u8; 32]>>,
    ) -> Result<(), Refusal> {
        // A snapshot may have come since the caller checked the Deals against their sources.
        let is_seen = |attempt: &&AttemptRow| (&attempt.open, &attempt.sources, &attempt.joins) == (&seen.open, &seen.sources, &seen.joins);
        let Some(attempt) = state.attempt.as_ref().filter(is_seen) else { return refuse("an open attempt") };
        check_recipients(state, cluster_id, attempt, verified)?;

        // A share is stored under its generation and epoch, so the new one would take the place of one in force.
        let replaces =
            |name| state.roots.get(name).is_some_and(|row| attempt.open.what == CeremonyKind::Dkg || row.epoch >= attempt.open.new_epoch);
        if names(attempt).iter().any(replaces) || self.misses_a_root(state) {
            return refuse("new roots, or a later epoch");
        }
        let mut in_force = BTreeMap::new();
        match attempt.open.what {
            // Each Deal proves the knowledge of a share of the trusted sharings, unless it is among the `doubtful_dealers`.
            CeremonyKind::Reshare => self.check_sources(state, attempt)?,

            // This node deals too. Nothing but the challenge shows that the other shares go to nodes that are alive.
            CeremonyKind::Dkg => {
                check_challenge(state, challenge)?;
                let due = ceremony::opening(state, CeremonyKind::Dkg, Vec::new(), Vec::new());
                if (attempt.open.generation, attempt.open.new_epoch) != (due.generation, due.new_epoch) {
                    return refuse("the generation that the operators approved, in the active epoch");
                }
                if !state.roots.is_empty() {
                    self.check(state, Scope::Cluster)?;
                }
                in_force.extend(state.roots.iter().map(|(name, row)| (*name, row.transcript)));
            }

            // No holder is left to confirm anything. The state continues the export that the operators signed, and only the custodians
            // can have dealt shares of its roots.
            CeremonyKind::Recovery => {
                let mut sources = attempt.sources.0.iter();
                let has_own_roots = sources.all(|((generation, root), row)| state.root_key(*generation, *root) == Some(&row.public_key.0));
                if state.lineage.is_none() || state.resharing.recovering.is_none() || !has_own_roots {
                    return refuse("a recovery that the operators signed");
                }
            }
            CeremonyKind::Backup => return refuse("nodes as its recipients"),
        }
        if let Some(made) = made {
            in_force.extend(made);
            Sharings::of_transcripts(in_force).into_iter().for_each(|sharings| self.trust(sharings, state));
        }
        Ok(())
    }

    /// Checks that `attempt` passes on nothing but the trusted sharings, and all of them that the operators have not destroyed.
    fn check_sources(&self, state: &State, attempt: &AttemptRow) -> Result<(), Refusal> {
        self.check(state, Scope::Cluster)?;
        let sources = &attempt.sources.0;
        let are_true = sources.keys().all(|name| state.roots.contains_key(name))
            && state.roots.iter().all(|(name, own)| sources.get(name).map_or(state.is_destroyed(name.0), |source| source == own));

        // A recovery has the threshold of the genesis document, which may be lower than today's.
        if are_true && state.resharing.recovering.is_none() { Ok(()) } else { refuse("the sharings in force as its sources") }
    }
}

/// Checks the threshold, and that every holder is an allowed node on the machine of a seat of its own that should hold shares.
fn check_recipients(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow, verified: &VerifiedJoins) -> Result<(), Refusal> {
    // The threshold is never below both that of the trusted sharing and that of the signed roster.
    let floor = epochs::active(state).filter(|_| attempt.open.what != CeremonyKind::Recovery).map_or(state.genesis.t, |row| row.t);
    if attempt.open.t < floor.min(state.seating.roster.threshold()) || !ceremony::may_receive(state, attempt) {
        return refuse("the seats and the threshold of the roster");
    }
    let (hosts, mut taken) = (BTreeMap::from_iter(admission::hosts(state)), BTreeSet::new());
    for index in &attempt.open.holders {
        let recipient = Recipient::of(state, cluster_id, attempt, *index)?;
        if !view::node_in_force(state, *index) || !verified.contains(&(recipient.seat, recipient.report_data)) {
            return refuse("evidence of every holder that this node has verified");
        }

        // The verified evidence proves the host of the seat. Whoever breaks one machine must not find two shares in it.
        if !hosts.get(&recipient.seat).is_some_and(|host| taken.insert(host)) {
            return refuse("another host for each holder");
        }
    }
    Ok(())
}

/// Checks that the challenges, which the verified evidence covers, include a recent one of this process.
fn check_challenge(state: &State, own: Option<Challenge>) -> Result<(), Refusal> {
    let is_covered = |own: Challenge| own.age <= CHALLENGE_AGE_MAX && state.challenges.values().any(|value| *value == own.value);
    if own.is_some_and(is_covered) { Ok(()) } else { refuse("Joins that answer a recent challenge of this process") }
}
