//! Watchdog against a leader that censors beacons or governance entries.
//!
//! A follower proposes an overdue entry itself. If the leader still omits it, the follower ignores that leader for a while, which leads to
//! an election. Never: blames a leader for an entry that this node cannot produce either.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dstack_actors::ports::read;
use dstack_ledger::view;
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::{Refusal, RefusalCode, Seat};
use dstack_raft::Transport;
use tracing::{debug, warn};

use crate::member::Member;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(8);
/// How long an answered proposal may take until this node has applied it.
const APPLIED_AFTER: Duration = Duration::from_secs(3);
/// Time to catch up with the peers. A node that merely lags must not accuse the leader.
const CATCH_UP: Duration = Duration::from_secs(3);
/// How long a leader that leaves something out is not followed.
const WITHHELD: Duration = Duration::from_secs(120);
/// Log time stands still for so long before followers move it. Releases end after 120 s without a beacon.
const BEACON_LATE: Duration = Duration::from_secs(70);
/// The same for actions whose timelock is over.
const ACTIVATION_LATE: Duration = Duration::from_secs(20);
/// Followers take turns by their seats: one of them is enough.
const TURN: Duration = Duration::from_secs(3);

impl<T: Transport> Member<T> {
    /// Proposes a valid entry and waits until `is_done` finds it in the applied state. The leader's acknowledgement is not trusted: a
    /// leader that omits the entry is ignored for a while.
    ///
    /// # Errors
    /// [`RefusalCode::DeadlineExceeded`] if the leader omitted it; else the refusal of the proposal.
    pub async fn insist(&self, command: Command, is_done: impl Fn() -> bool + Send + Sync) -> Result<CommandAnswer, Refusal> {
        let leader = self.raft.leader().filter(|leader| *leader != self.seat);
        let answer = self.log.propose(command, PATIENCE).await;
        let mut applied = self.log.applied();
        let taken = async { while !is_done() && applied.changed().await.is_ok() {} };
        // Without a majority nobody can record anything, and from a leader that is cut off already this node applies nothing.
        if let Some(leader) = leader.filter(|leader| !self.raft.is_leader_banned(*leader))
            && tokio::time::timeout(APPLIED_AFTER, taken).await.is_err()
            && self.is_where_others_are(leader).await
            && !is_done()
            && self.raft.leader() == Some(leader)
            && self.reachability.is_majority()
        {
            warn!(peer_id = leader.0, "the leader keeps an entry that is due out of the log; this node asks for another leader");
            self.raft.ban_leader(leader, WITHHELD);
            let got = format!("seat {leader} leads and does not record it; another leader is asked for");
            return Err(Refusal::new(RefusalCode::DeadlineExceeded, "an entry that the log accepts", got).retry_after(2000));
        }
        answer
    }

    /// Whether this node has applied what the other followers have in their logs. The median counts, since one of them may lag or lie.
    /// False if none answers, because then no other leader could be elected.
    async fn is_where_others_are(&self, leader: Seat) -> bool {
        let mut indices = self.raft.last_indices(self.others.iter().copied().filter(|seat| *seat != leader)).await;
        indices.sort_unstable();
        let Some(index) = indices.get(indices.len() / 2) else { return false };
        matches!(self.raft.wait_applied(*index, CATCH_UP).await, Ok(true))
    }
}

/// The entries that a follower expects from its leader.
struct Duties {
    leader: Option<Seat>,
    /// Position of the latest beacon, and since when it is.
    beacon: (Option<u64>, Instant),
    /// Actions that are due, and since when.
    actions: BTreeMap<[u8; 16], Instant>,
}

impl Duties {
    fn of(leader: Option<Seat>) -> Self {
        Self { leader, beacon: (None, Instant::now()), actions: BTreeMap::new() }
    }
}

/// Does what the leader leaves undone, for the life of the node: without beacons no holder releases anything, and without activations no action
/// of the operators that waits for its timelock takes effect.
pub(crate) async fn run<T: Transport>(member: Arc<Member<T>>) {
    let turn = TURN * u32::from(member.seat.0);
    let mut duties = Duties::of(None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let leader = member.raft.leader().filter(|leader| *leader != member.seat);
        if leader != duties.leader {
            duties = Duties::of(leader);
        }
        let latest = || read(&*member.log, |state| view::latest_beacon(state).map(|(pos, _)| pos)).ok().flatten();
        let seen = latest();
        if duties.beacon.0 != seen {
            duties.beacon = (seen, Instant::now());
        }
        let due = member.timelocks.due();
        duties.actions.retain(|action_id, _| due.contains(action_id));
        for action_id in due {
            duties.actions.entry(action_id).or_insert_with(Instant::now);
        }
        if leader.is_none() {
            continue;
        }

        if seen.is_some() && duties.beacon.1.elapsed() > BEACON_LATE + turn {
            duties.beacon.1 = Instant::now();
            let moved = match member.beacons.make().await {
                Ok(command) => member.insist(command, || latest() != seen).await.map(drop),
                Err(refusal) => Err(refusal),
            };
            log_changes("beacon", moved);
        }
        let late = duties.actions.iter_mut().find(|(_, since)| since.elapsed() > ACTIVATION_LATE + turn);
        if let Some((action_id, since)) = late {
            *since = Instant::now();
            log_changes("activation", activate(&member, *action_id).await);
        }
    }
}

async fn activate<T: Transport>(member: &Member<T>, action_id: [u8; 16]) -> Result<(), Refusal> {
    let entry = member.timelocks.activation(action_id).await?;
    member.insist(Command::Governance(entry.clone()), || member.check_entry(&entry).is_err()).await.map(drop)
}

fn log_changes(what: &str, outcome: Result<(), Refusal>) {
    match outcome {
        Ok(()) => warn!(what, "the leader left out what was due, and took it from this node"),
        Err(refusal) => debug!(what, code = %refusal.code, got = refusal.got, "due, and not made here either"),
    }
}
