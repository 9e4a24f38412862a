//! Replication to the processes that do not count.
//!
//! A new process needs the log to ask for its seat and to be confirmed, but nobody may count its acknowledgements before that. openraft
//! moves on only after an acknowledgement, so it would send the same entries for ever. The leader therefore sends the committed entries
//! from here, and openraft takes over once the process counts.
//!
//! Source: ADR 0074.

use std::{collections::BTreeSet, sync::Weak, time::Duration};

use dstack_protocol::Seat;
use futures::{StreamExt as _, stream::FuturesUnordered};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::mpsc;

use super::{RaftHandle, Shared};
use crate::{
    format,
    network::{Network, Peer},
    rpc::{APPEND_ENTRIES_MAX, AppendRequest},
    transport::APPEND_BYTES_TARGET,
    types::{Vote, node_id},
};

/// Time limit for one append or one chunk of a snapshot.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Feeding ends after this time without a new entry. The next heartbeat that does not count begins it again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

impl RaftHandle {
    /// Feeds each seat that `uncounted` names, all at the same time.
    pub(super) async fn feed_uncounted(shared: Weak<Shared>, network: Network, mut uncounted: mpsc::Receiver<Seat>) {
        let (mut seats, mut running) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            tokio::select! {
                biased;
                Some(seat) = running.next() => drop(seats.remove(&seat)),
                seat = uncounted.recv() => {
                    let (Some(seat), Some(shared)) = (seat, shared.upgrade()) else { return };
                    if seats.insert(seat) {
                        let peer = network.peer(node_id(seat));
                        running.push(async move {
                            Self { shared }.feed(seat, &peer).await;
                            seat
                        });
                    }
                }
            }
        }
    }

    /// Sends committed entries until the process counts, makes no progress or lacks nothing, or until this node no longer leads.
    async fn feed(&self, seat: Seat, peer: &Peer) -> Option<()> {
        let mut before = None;
        loop {
            // What a node has committed is a prefix of the leader's log, so no search for a common entry is needed.
            let theirs = self.position(seat).await?.1.committed_index;
            if before.replace(theirs) == Some(theirs) {
                return None;
            }
            let next = theirs.map_or(0, |index| index.saturating_add(1));
            self.wait_applied(next, IDLE_TIMEOUT).await.ok().filter(|has_more| *has_more)?;

            // The vote is read before and after the entries, so that they are sent in the name of a leader that had them.
            let vote = self.leading_vote()?;
            let Some(request) = self.committed_from(next, vote).await else {
                let snapshot = self.raft().get_snapshot().await.ok()??;
                let meta = format::encode_snapshot_meta(&snapshot.meta).ok()?;
                self.leading_vote().filter(|still| *still == vote)?;
                let _position_will_show = peer.send_snapshot(&vote, &meta, &snapshot.snapshot, SEND_TIMEOUT).await;
                continue;
            };
            self.leading_vote().filter(|still| *still == vote)?;
            if peer.append(request, SEND_TIMEOUT).1.await.is_ok() {
                return Some(());
            }
        }
    }

    fn leading_vote(&self) -> Option<Vote> {
        let vote = self.raft().metrics().borrow_watched().vote;
        (vote.committed && vote.leader_id.node_id == node_id(self.seat())).then_some(vote)
    }

    /// An append of the applied entries from `next` on. `None` if the log no longer has them.
    async fn committed_from(&self, next: u64, vote: Vote) -> Option<AppendRequest> {
        let server = &self.shared.server;
        let prev_log_id = match next.checked_sub(1) {
            Some(index) => Some(self.raft().with_raft_state(move |state| state.log_ids.get(index)).await.ok()??),
            None => None,
        };
        let end = server.state.applied()?.index.saturating_add(1).min(next.saturating_add(APPEND_ENTRIES_MAX as u64));
        let entries = server.disk.read(next, end, APPEND_BYTES_TARGET).await.ok()?;
        entries.first().filter(|first| first.log_id.index == next)?;
        let leader_commit = entries.last().map(|last| last.log_id);
        Some(AppendRequest { vote, prev_log_id, entries, leader_commit })
    }
}
