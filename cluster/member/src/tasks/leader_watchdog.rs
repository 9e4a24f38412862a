//! Watchdog against a leader that censors beacons or governance entries.
//!
//! A follower proposes an overdue entry itself. If the leader still omits it, the follower suspects that leader for a while. The leader
//! controls what a follower sees, so neither lagging behind nor a series of empty beacons excuses it. The network may be at fault instead, so
//! the leader is banned only while a majority suspects it, and that majority then elects another.
//! Source: ADR 0035, ADR 0039, ADR 0041.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::view;
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::governance::Entry;
use dstack_protocol::limits::BEACON_EVERY_MS;
use dstack_protocol::{Refusal, RefusalCode, Seat};
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::member::Member;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(6);
/// Time for a last offer of an entry whose first proposal got no answer.
const LAST_OFFER: Duration = Duration::from_secs(2);
/// How long an answered proposal may take until this node has applied it.
const APPLIED_AFTER: Duration = Duration::from_secs(3);
/// Time to catch up with the peers. With the three waits above, it ends within the 20 s that an operator's request waits.
const CATCH_UP: Duration = Duration::from_secs(6);
/// A beacon of the leader that overtakes this node's may have readings that are earlier by this much.
const BEACON_TOLERANCE_MS: u64 = 5_000;
/// Lag of log time at which followers move it. Releases end after 120 s without a beacon.
const BEACON_LATE: Duration = Duration::from_secs(70);
/// The same for actions whose timelock is over.
const ACTIVATION_LATE: Duration = Duration::from_secs(20);
/// Followers take turns by their seats: one of them is enough.
const TURN: Duration = Duration::from_secs(3);

impl Member {
    /// Records an entry of the operators. `holds_share` is as for [`Self::sign_removal`].
    ///
    /// # Errors
    /// The code with which `apply` rejects it, or the refusal of the proposal.
    pub(crate) async fn govern(&self, entry: Entry, holds_share: bool) -> Result<CommandAnswer, Refusal> {
        self.note_unrevoke(&entry)?;
        self.serving()?;
        if matches!(entry, Entry::Activate { .. }) {
            return Err(Refusal::new(RefusalCode::TimelockRunning, "an entry of operators", "activation: nodes do that by themselves"));
        }
        let command = self.command_for(entry.clone(), holds_share).await;
        let has_proof = matches!(command, Command::Removal(..));
        // Anybody may bring an entry, but what no operator signed costs no log entry.
        self.check_entry_with(&entry, has_proof)?;
        // A leader that records a revocation without its proof has only made it pending. It is still valid with the proof, so it is not done.
        let answer = self.insist(command, || self.check_entry_with(&entry, has_proof).is_err()).await?;
        if let Some(code) = answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
            return Err(Refusal::new(code, "an entry that the log accepts", "rejected; it is recorded"));
        }
        Ok(answer)
    }

    /// Proposes a valid entry and waits until `is_done` finds it in the applied state. The leader's acknowledgement is not trusted: a
    /// leader that omits the entry is suspected.
    ///
    /// # Errors
    /// [`RefusalCode::DeadlineExceeded`] if the leader omitted it; else the refusal of the proposal.
    async fn insist(&self, command: Command, is_done: impl Fn() -> bool + Send + Sync) -> Result<CommandAnswer, Refusal> {
        let leader = self.raft.leader();
        let mut answer = self.log.propose(command.clone(), PATIENCE).await;
        // The network may have lost the proposal and healed since. If both arrive, the log rejects the second.
        let offer_again = async {
            if answer.is_err() {
                let again = self.log.propose(command, LAST_OFFER).await;
                if again.as_ref().is_ok_and(|again| again.outcomes.iter().all(|outcome| outcome.code == 0)) {
                    answer = again;
                }
            }
        };
        self.suspect_unless(leader, is_done, offer_again).await?;
        answer
    }

    /// Suspects `leader` unless `is_done` holds soon.
    async fn suspect_unless(
        &self,
        leader: Option<Seat>,
        is_done: impl Fn() -> bool + Send + Sync,
        last_offer: impl Future<Output = ()>,
    ) -> Result<(), Refusal> {
        let taken = || async {
            let mut applied = self.log.applied();
            while !is_done() && applied.changed().await.is_ok() {}
        };
        // Without a majority nobody can record anything, and from a leader that is banned already this node applies nothing.
        if let Some(leader) = leader.filter(|leader| *leader != self.seat && !self.raft.is_leader_banned(*leader))
            && tokio::time::timeout(APPLIED_AFTER, taken()).await.is_err()
            && let Some(caught_up) = self.catch_up(leader).await
            && !is_done()
            && tokio::join!(last_offer, tokio::time::timeout(LAST_OFFER, taken())).1.is_err()
            && self.raft.leader() == Some(leader)
            && self.reachability.is_majority()
        {
            warn!(peer_id = leader.0, caught_up, "the leader keeps an entry that is due out of the log; this node asks for another leader");
            self.reachability.suspect(leader);
            let got = format!("seat {leader} leads and does not record it; another leader is asked for");
            return Err(Refusal::new(RefusalCode::DeadlineExceeded, "an entry that the log accepts", got).retry_after(2000));
        }
        Ok(())
    }

    /// Waits to apply what the other followers have in their logs, and returns whether it did. The median counts, since one of them may lag
    /// or lie. `None` if none answers, because then no other leader could be elected.
    async fn catch_up(&self, leader: Seat) -> Option<bool> {
        let mut indices =
            self.raft.last_indices(self.known.get().voters().into_iter().filter(|seat| ![leader, self.seat].contains(seat))).await;
        indices.sort_unstable();
        self.raft.wait_applied(*indices.get(indices.len() / 2)?, CATCH_UP).await.ok()
    }
}

/// The entries that a follower expects from its leader.
struct Duties {
    leader: Option<Seat>,
    /// When this leader took office, or this node last demanded a beacon of it.
    beacon: Instant,
    /// Actions that are due, and since when.
    actions: BTreeMap<[u8; 16], Instant>,
}

impl Duties {
    fn of(leader: Option<Seat>) -> Self {
        Self { leader, beacon: Instant::now(), actions: BTreeMap::new() }
    }
}

/// Proposes the overdue beacons and activations that the leader omits. Without beacons no holder releases a key, and without activations no
/// timelocked action takes effect.
pub(crate) async fn run(member: Arc<Member>) {
    let turn = TURN * u32::from(member.seat.0);
    let mut duties = Duties::of(None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let leader = member.raft.leader();
        // A leader that resigns and is elected again gets no new deadlines.
        if leader.is_some() && leader != duties.leader {
            duties = Duties::of(leader);
        }
        let due = member.timelocks.due();
        duties.actions.retain(|action_id, _| due.contains(action_id));
        for action_id in due {
            duties.actions.entry(action_id).or_insert_with(Instant::now);
        }
        if leader.is_none_or(|leader| leader == member.seat) || !member.confirmed() {
            continue;
        }

        let latest = read(&*member.log, |state| view::latest_beacon(state).map(|(_, row)| row.log_time)).ok().flatten();
        let lag = Duration::from_millis(latest.map_or(0, |log_time| (member.now)().since(log_time)));
        if lag.min(duties.beacon.elapsed()) > BEACON_LATE + turn {
            duties.beacon = Instant::now();
            log_outcome("beacon", advance_log_time(&member).await);
        }
        let late = duties.actions.iter_mut().find(|(_, since)| since.elapsed() > ACTIVATION_LATE + turn);
        if let Some((action_id, since)) = late {
            *since = Instant::now();
            log_outcome("activation", activate(&member, *action_id).await);
        }
    }
}

async fn advance_log_time(member: &Member) -> Result<(), Refusal> {
    let (leader, before) = (member.raft.leader(), read(&*member.log, |state| state.log_time)?);
    let has_reached = |time| read(&*member.log, |state| state.log_time.plus_ms(BEACON_TOLERANCE_MS) >= time).unwrap_or(true);
    match member.beacons.make().await {
        Ok(beacon) => {
            let time = beacon.readings.iter().map(|reading| reading.unix_ms).min().unwrap_or(before);
            member.insist(Command::Beacon(beacon), || has_reached(time)).await.map(drop)
        }
        // Nodes sign readings only over their own latest beacon, and a leader can keep them at different ones.
        Err(refusal) if refusal.code == RefusalCode::NotYet => {
            member.suspect_unless(leader, || has_reached(before.plus_ms(BEACON_EVERY_MS)), async {}).await.and(Err(refusal))
        }
        Err(refusal) => Err(refusal),
    }
}

async fn activate(member: &Member, action_id: [u8; 16]) -> Result<(), Refusal> {
    let entry = member.timelocks.activation(action_id).await?;
    member.insist(Command::Governance(entry.clone()), || member.check_entry(&entry).is_err()).await.map(drop)
}

fn log_outcome(what: &str, outcome: Result<(), Refusal>) {
    match outcome {
        Ok(()) => warn!(what, "the leader left out what was due, and took it from this node"),
        Err(refusal) => debug!(what, code = %refusal.code, got = refusal.got, "due, and not made here either"),
    }
}
