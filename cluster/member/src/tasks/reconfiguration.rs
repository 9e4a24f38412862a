//! Changes of the Raft configuration, and retirements.
//!
//! The leader does what `dstack_ledger::reconfiguration` says. Every node times the silence of the others itself, and signs a retirement
//! only by its own observations. Source: ADR 0055.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::commands::retirement;
use dstack_ledger::reconfiguration::{self, Act, Replication, View};
use dstack_ledger::view;
use dstack_protocol::command::Command;
use dstack_protocol::roster::Retirement;
use dstack_protocol::rpc::PATH_PEER_RETIRE;
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};
use dstack_threshold::node_key::verify;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::member::Member;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PATIENCE: Duration = Duration::from_secs(5);
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Entries that a node may lack and still count as caught up.
pub(crate) const LAG_MAX: u64 = 1000;
/// Longest time for which a stalled learner stays out before its next try.
const STALLED_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The moment since which each seat has been silent or revoked.
#[derive(Default)]
pub(crate) struct Absences(Mutex<BTreeMap<Seat, Instant>>);

impl Member {
    /// Calls `decide` with this node's view of the state and of the others.
    pub(crate) fn with_view<R>(&self, decide: impl FnOnce(&View<'_>) -> R) -> Result<R, Refusal> {
        let (configuration, mut answering) = (self.raft.configuration().0, self.reachability.answering(|_| true));
        let others = self.known.get().others(self.seat);
        read(&*self.log, |state| {
            answering.insert(self.seat);
            answering.retain(|seat| state.seats.get(seat).is_none_or(|row| view::node_in_force(state, row.index)));
            let mut since = self.absences.0.lock().unwrap_or_else(PoisonError::into_inner);
            let absent = others.into_iter().filter(|seat| !answering.contains(seat));
            *since = absent.map(|seat| (seat, since.get(&seat).copied().unwrap_or_else(Instant::now))).collect();
            let silent_for = since.iter().map(|(seat, since)| (*seat, since.elapsed())).collect();
            decide(&View { state, own: self.seat, configuration: &configuration, answering: &answering, silent_for: &silent_for })
        })
    }

    /// Returns `request` with this node's signature alone.
    ///
    /// # Errors
    /// [`RefusalCode::NotYet`] unless this node's own view calls for that retirement.
    pub(crate) fn sign_retirement(&self, request: &Retirement) -> Result<Retirement, Refusal> {
        self.serving()?;
        let may_sign = self.raft.configuration().1 && self.raft.leader() != Some(request.seat);
        let index = self.with_view(|view| {
            let is_due = retirement::request(view.state, request.seat).as_ref() == Some(request) && view.may_retire(request.seat);
            view.state.seats.get(&self.seat).filter(|row| may_sign && is_due && row.node_key == self.node_key.public()).map(|row| row.index)
        })?;
        let undue = || Refusal::new(RefusalCode::NotYet, "a seat that is due to be retired", format!("seat {}", request.seat));
        let signature = (index.ok_or_else(undue)?, self.node_key.sign(&request.signed_bytes(self.definition.cluster_id())));
        Ok(Retirement { signatures: [signature].into(), ..request.clone() })
    }
}

/// The leader's timing of its learners.
#[derive(Default)]
struct Learners {
    behind_since: BTreeMap<Seat, Instant>,
    stalled_since: BTreeMap<Seat, Instant>,
}

impl Learners {
    /// The learners to leave out for now.
    fn stalled(&mut self, behind: impl Iterator<Item = Seat>, patience: Duration) -> BTreeSet<Seat> {
        self.behind_since = behind.map(|seat| (seat, self.behind_since.get(&seat).copied().unwrap_or_else(Instant::now))).collect();
        self.stalled_since.retain(|_, since| since.elapsed() < patience.min(STALLED_PAUSE_MAX));
        for (seat, _) in self.behind_since.iter().filter(|(_, since)| since.elapsed() >= patience) {
            if self.stalled_since.insert(*seat, Instant::now()).is_none() {
                warn!(peer_id = seat.0, "JOIN_STALLED: a learner does not catch up with the log, and is dropped for a while");
            }
        }
        self.stalled_since.keys().copied().collect()
    }
}

pub(crate) async fn run(member: Arc<Member>) {
    let (mut learners, mut failed) = (Learners::default(), None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Followers look too, which keeps their timing of absences current.
        let Ok(filled) = member.with_view(|view| view.state.seats.keys().copied().collect::<BTreeSet<Seat>>()) else { continue };
        let (configuration, is_committed) = member.raft.configuration();
        if !member.log.leads() {
            learners = Learners::default();
            continue;
        }
        if !is_committed || member.serving().is_err() {
            continue;
        }
        let mut caught_up: BTreeSet<Seat> =
            member.raft.lags().into_iter().filter(|(_, lag)| *lag <= LAG_MAX).map(|(seat, _)| seat).collect();
        let behind: Vec<Seat> = configuration.learners.difference(&caught_up).copied().collect();
        // A new voter that is not confirmed yet could not help to elect the next leader, and needs one to be confirmed.
        let admitted = &configuration.learners & &filled;
        let voting = member.raft.confirmed_among(admitted.iter().copied()).await;
        caught_up.retain(|seat| !admitted.contains(seat) || voting.contains(seat));
        caught_up.insert(member.seat);
        let act = member.with_view(|view| {
            let stalled = learners.stalled(behind.into_iter(), Duration::from_secs(view.state.seating.roster.patience_s.into()));
            reconfiguration::next(view, &Replication { caught_up: &caught_up, stalled: &stalled })
                .filter(|_| *view.configuration == configuration)
        });
        let Ok(Some(act)) = act else { continue };
        match carry_out(&member, &act).await {
            Ok(()) => info!(?act, "membership changed"),
            Err(reason) if failed.replace(act.clone()).as_ref() != Some(&act) => info!(?act, reason, "membership change waits"),
            Err(_) => {}
        }
    }
}

async fn carry_out(member: &Member, act: &Act) -> Result<(), String> {
    let raft = &member.raft;
    match act {
        Act::AddLearner(seat) => raft.add_learner(*seat, PATIENCE).await.map_err(|error| error.to_string()),
        Act::RemoveLearner(seat) => raft.remove_learner(*seat, PATIENCE).await.map_err(|error| error.to_string()),
        Act::SetVoters(seats) => raft.change_voters(seats, PATIENCE).await.map_err(|error| error.to_string()),
        Act::HandOver(seat) => match raft.transfer_leader(Some(*seat), PATIENCE).await {
            Ok(true) => Ok(()),
            Ok(false) => Err("the successor was not elected".to_owned()),
            Err(stopped) => Err(stopped.to_string()),
        },
        Act::Retire(seat) => retire(member, *seat).await.map_err(|refusal| refusal.to_string()),
    }
}

/// Collects the signatures of a quorum, and proposes the retirement.
async fn retire(member: &Member, seat: Seat) -> Result<(), Refusal> {
    let due = read(&*member.log, |state| {
        Some((retirement::request(state, seat)?, view::signers(state)?, view::other_voters(state, member.seat)))
    })?;
    let (request, signers, others) =
        due.ok_or_else(|| Refusal::new(RefusalCode::NotReady, "a cluster that is formed", "one that is not"))?;
    let mut signed = member.sign_retirement(&request)?;
    let asked = others.into_iter().map(|other| member.peers.post(other, PATH_PEER_RETIRE, request.encode(), ASK_TIMEOUT));
    let answers = futures::future::join_all(asked).await.into_iter().flatten().filter_map(|bytes| Retirement::decode(&bytes).ok());
    let bytes = request.signed_bytes(member.definition.cluster_id());
    // One invalid signature would make `apply` reject all.
    let is_valid = |(index, sig): &(_, [u8; 64])| signers.keys.get(index).is_some_and(|key| verify(key, &bytes, sig));
    signed.signatures.extend(answers.flat_map(|answer| answer.signatures).filter(is_valid));
    if signed.signatures.len() < signers.quorum {
        return Err(Refusal::new(RefusalCode::NotYet, format!("{} signatures", signers.quorum), signed.signatures.len().to_string()));
    }
    let answer = member.log.propose(Command::Retire(signed), PATIENCE).await?;
    match answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
        None => Ok(()),
        Some(code) => Err(Refusal::new(code, "a retirement that the log accepts", "rejected")),
    }
}
