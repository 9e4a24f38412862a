//! Watchdog against a leader that censors beacons or governance entries.
//!
//! A follower proposes an overdue entry itself. If the leader still omits it, the follower ignores that leader for a while, which leads to
//! an election. The leader controls what a follower sees, so neither lagging behind nor a series of empty beacons excuses it.
//! The network may have lost the entry, so the follower keeps offering it, and the ban ends once it is recorded.
//! Source: ADR 0035, ADR 0039, ADR 0041.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dstack_actors::ports::read;
use dstack_ledger::view;
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::governance::Entry;
use dstack_protocol::limits::BEACON_EVERY_MS;
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};
use dstack_raft::Transport;
use futures::future::OptionFuture;
use tracing::{debug, info, warn};

use crate::member::Member;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(8);
/// How long an answered proposal may take until this node has applied it.
const APPLIED_AFTER: Duration = Duration::from_secs(3);
/// Time to catch up with the peers. With the two waits before it, it ends within the 20 s that an operator's request waits.
const CATCH_UP: Duration = Duration::from_secs(6);
/// Duration of the ban on a leader that omits an entry.
const WITHHELD: Duration = Duration::from_secs(120);
/// The same if this node has not caught up. That may be its own fault, and then the ban only hurts itself.
const WITHHELD_IF_BEHIND: Duration = Duration::from_secs(30);
/// Time limit of one offer to a banned leader, and the first pause between two.
const OFFER: Duration = Duration::from_secs(1);
/// Offers in a row that find no leader before the ban is suspended. They leave time for an election.
const LEADERLESS_OFFERS_MAX: u32 = 3;
/// A beacon of the leader that overtakes this node's may have readings that are earlier by this much.
const BEACON_TOLERANCE_MS: u64 = 5_000;
/// Lag of log time at which followers move it. Releases end after 120 s without a beacon.
const BEACON_LATE: Duration = Duration::from_secs(70);
/// The same for actions whose timelock is over.
const ACTIVATION_LATE: Duration = Duration::from_secs(20);
/// Followers take turns by their seats: one of them is enough.
const TURN: Duration = Duration::from_secs(3);

/// A test of whether an entry has taken effect in a member's state.
trait IsDone<T: Transport>: Fn(&Member<T>) -> bool + Send + Sync + 'static {}
impl<T: Transport, F: Fn(&Member<T>) -> bool + Send + Sync + 'static> IsDone<T> for F {}

impl<T: Transport> Member<T> {
    /// Records an entry of the operators.
    ///
    /// # Errors
    /// The code with which `apply` rejects it, or the refusal of the proposal.
    pub async fn govern(self: &Arc<Self>, entry: Entry) -> Result<CommandAnswer, Refusal> {
        self.serving()?;
        if matches!(entry, Entry::Activate { .. }) {
            return Err(Refusal::new(RefusalCode::TimelockRunning, "an entry of operators", "activation: nodes do that by themselves"));
        }
        // Anybody may bring an entry, but what no operator signed costs no log entry.
        self.check_entry(&entry)?;
        let answer = self.insist(Command::Governance(entry.clone()), move |member| member.check_entry(&entry).is_err()).await?;
        if let Some(code) = answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
            return Err(Refusal::new(code, "an entry that the log accepts", "rejected; it is recorded"));
        }
        Ok(answer)
    }

    /// Proposes a valid entry and waits until `is_done` finds it in the applied state. The leader's acknowledgement is not trusted: a
    /// leader that omits the entry is ignored for a while.
    ///
    /// # Errors
    /// [`RefusalCode::DeadlineExceeded`] if the leader omitted it; else the refusal of the proposal.
    async fn insist(self: &Arc<Self>, command: Command, is_done: impl IsDone<T>) -> Result<CommandAnswer, Refusal> {
        let leader = self.raft.leader();
        let answer = self.log.propose(command.clone(), PATIENCE).await;
        self.ban_unless(leader, command, is_done).await?;
        answer
    }

    /// Bans `leader` unless `is_done` holds soon.
    async fn ban_unless(self: &Arc<Self>, leader: Option<Seat>, command: Command, is_done: impl IsDone<T>) -> Result<(), Refusal> {
        // Without a majority nobody can record anything, and from a leader that is banned already this node applies nothing.
        if let Some(leader) = leader.filter(|leader| *leader != self.seat && !self.raft.is_leader_banned(*leader))
            && !self.is_done_soon(&is_done).await
            && let Some(caught_up) = self.catch_up(leader).await
            && !is_done(self)
            && self.raft.leader() == Some(leader)
            && self.reachability.is_majority()
        {
            warn!(peer_id = leader.0, caught_up, "the leader keeps an entry that is due out of the log; this node asks for another leader");
            if !self.raft.is_leader_banned(leader) {
                let time = if caught_up { WITHHELD } else { WITHHELD_IF_BEHIND };
                self.raft.ban_leader(leader, time);
                self.runtime.spawn(Arc::clone(self).review_ban(leader, Instant::now() + time, command.encode(), is_done));
            }
            let got = format!("seat {leader} leads and does not record it; another leader is asked for");
            return Err(Refusal::new(RefusalCode::DeadlineExceeded, "an entry that the log accepts", got).retry_after(2000));
        }
        Ok(())
    }

    async fn is_done_soon(&self, is_done: &impl IsDone<T>) -> bool {
        let mut applied = self.log.applied();
        tokio::time::timeout(APPLIED_AFTER, async { while !is_done(self) && applied.changed().await.is_ok() {} }).await.is_ok()
    }

    /// Offers `command` to the banned `leader`. If it claims to have recorded it, the ban is suspended so that it can show the entry. Each
    /// false claim doubles the pause before the next offer, so that a censor cannot use them to prevent an election.
    /// The same holds if it has lost its quorum and gets no successor: with another node down, it may be the only one that can be elected.
    async fn review_ban(self: Arc<Self>, leader: Seat, until: Instant, command: Vec<u8>, is_done: impl IsDone<T>) {
        let (mut pause, mut leaderless) = (OFFER, 0);
        while Instant::now() < until {
            let is_applied = self.raft.offer(leader, &command, OFFER).await;
            let has_no_leader = is_applied == Some(false) && self.raft.leader().is_none_or(|known| known == leader);
            leaderless = if has_no_leader { leaderless + 1 } else { 0 };
            if is_applied == Some(true) || leaderless > LEADERLESS_OFFERS_MAX {
                self.raft.ban_leader(leader, Duration::ZERO);
                let proposal = OptionFuture::from(has_no_leader.then(|| self.raft.propose(command.clone(), APPLIED_AFTER)));
                if tokio::join!(proposal, self.is_done_soon(&is_done)).1 {
                    return info!(peer_id = leader.0, "the leader has recorded the entry; this node follows it again");
                }
                self.raft.ban_leader(leader, until.saturating_duration_since(Instant::now()));
                pause *= 2;
                tokio::time::sleep(pause).await;
            } else {
                tokio::time::sleep(OFFER).await;
            }
        }
    }

    /// Waits to apply what the other followers have in their logs, and returns whether it did. The median counts, since one of them may lag
    /// or lie. `None` if none answers, because then no other leader could be elected.
    async fn catch_up(&self, leader: Seat) -> Option<bool> {
        let mut indices = self.raft.last_indices(self.others.iter().copied().filter(|seat| *seat != leader)).await;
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
pub(crate) async fn run<T: Transport>(member: Arc<Member<T>>) {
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

async fn advance_log_time<T: Transport>(member: &Arc<Member<T>>) -> Result<(), Refusal> {
    let (leader, before) = (member.raft.leader(), read(&*member.log, |state| state.log_time)?);
    let has_reached =
        |time| move |member: &Member<T>| read(&*member.log, |state| state.log_time.plus_ms(BEACON_TOLERANCE_MS) >= time).unwrap_or(true);
    match member.beacons.make().await {
        Ok(beacon) => {
            let time = beacon.readings.iter().map(|reading| reading.unix_ms).min().unwrap_or(before);
            member.insist(Command::Beacon(beacon), has_reached(time)).await.map(drop)
        }
        // Nodes sign readings only over their own latest beacon, and a leader can keep them at different ones.
        Err(refusal) if refusal.code == RefusalCode::NotYet => {
            member.ban_unless(leader, Command::Checkpoint, has_reached(before.plus_ms(BEACON_EVERY_MS))).await.and(Err(refusal))
        }
        Err(refusal) => Err(refusal),
    }
}

async fn activate<T: Transport>(member: &Arc<Member<T>>, action_id: [u8; 16]) -> Result<(), Refusal> {
    let entry = member.timelocks.activation(action_id).await?;
    member.insist(Command::Governance(entry.clone()), move |member| member.check_entry(&entry).is_err()).await.map(drop)
}

fn log_outcome(what: &str, outcome: Result<(), Refusal>) {
    match outcome {
        Ok(()) => warn!(what, "the leader left out what was due, and took it from this node"),
        Err(refusal) => debug!(what, code = %refusal.code, got = refusal.got, "due, and not made here either"),
    }
}
