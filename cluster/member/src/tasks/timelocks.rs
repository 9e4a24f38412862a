//! Timelocks of approved actions, measured by each node's monotonic clock.
//!
//! The leader collects the signed durations and proposes the activation; `apply` decides whether they suffice. A restart resets a node's
//! count. Source: architecture.md §7, §9.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dstack_actors::ports::{Log, Peers, read};
use dstack_ledger::view;
use dstack_policy::governance as quorum;
use dstack_protocol::codec::Reader;
use dstack_protocol::command::Command;
use dstack_protocol::governance::{Entry, Mono};
use dstack_protocol::rpc::PATH_PEER_MONO;
use dstack_protocol::{ClusterId, NodeIndex, Refusal, RefusalCode, Seat};
use dstack_threshold::node_key::{NodeKey, verify};
use tokio::time::Instant;
use tracing::{debug, info};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(5);

pub(crate) struct Timelocks {
    pub(crate) cluster_id: ClusterId,
    pub(crate) seat: Seat,
    pub(crate) node_key: Arc<NodeKey>,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) peers: Arc<dyn Peers>,
    /// When this node applied the entry that began each timelock.
    pub(crate) began: Mutex<BTreeMap<[u8; 16], Instant>>,
}

/// Encoding of a [`Mono`] on the wire between nodes: `i(2) ‖ elapsed_ms(8) ‖ sig(64)`.
pub(crate) fn encode_mono(mono: &Mono) -> Vec<u8> {
    let mut bytes = mono.index.0.to_be_bytes().to_vec();
    bytes.extend_from_slice(&mono.elapsed_ms.to_be_bytes());
    bytes.extend_from_slice(&mono.sig);
    bytes
}

fn decode_mono(bytes: &[u8]) -> Option<Mono> {
    let mut reader = Reader::new(bytes);
    let mono = Mono { index: NodeIndex(reader.u16("i").ok()?), elapsed_ms: reader.u64("elapsed_ms").ok()?, sig: reader.array("sig").ok()? };
    reader.finish().ok().map(|()| mono)
}

impl Timelocks {
    /// The entry that began a timelock was applied.
    pub(crate) fn started(&self, action_id: [u8; 16]) {
        self.began.lock().unwrap_or_else(PoisonError::into_inner).entry(action_id).or_insert_with(Instant::now);
    }

    /// Signs the time since this node applied the entry that began the timelock.
    ///
    /// # Errors
    /// [`RefusalCode::UnknownAction`].
    pub(crate) fn mono(&self, action_id: &[u8; 16]) -> Result<Mono, Refusal> {
        let began = self.began.lock().unwrap_or_else(PoisonError::into_inner).get(action_id).copied();
        let began =
            began.ok_or_else(|| Refusal::new(RefusalCode::UnknownAction, "an action whose timelock runs here", hex::encode(action_id)))?;
        let (key, seat) = (self.node_key.public(), self.seat);
        let index = read(&*self.log, |state| state.seats.get(&seat).filter(|row| row.node_key == key).map(|row| row.index))?;
        let index = index.ok_or_else(|| Refusal::new(RefusalCode::NotAdmitted, "an admitted key", "this node is not admitted"))?;
        let elapsed_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut mono = Mono { index, elapsed_ms, sig: [0; 64] };
        mono.sig = self.node_key.sign(&mono.signed_bytes(&self.cluster_id, action_id));
        Ok(mono)
    }

    /// Actions whose timelock runs, and whether it is over by log time.
    fn running(&self) -> Vec<([u8; 16], bool)> {
        let rows = read(&*self.log, |state| {
            let timelock_ms = state.governance.timelock_s.saturating_mul(1000);
            let rows = state.governance.pending.iter();
            let rows = rows.filter_map(|(id, row)| Some((*id, state.log_time.since(row.ready_since?) >= timelock_ms)));
            rows.collect()
        });
        rows.unwrap_or_default()
    }

    /// Actions whose timelock is over by log time.
    pub(crate) fn due(&self) -> Vec<[u8; 16]> {
        self.running().into_iter().filter(|(_, due)| *due).map(|(id, _)| id).collect()
    }

    /// Activates what is due while this node leads.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let rows = self.running();
            // A state that came from a snapshot brings timelocks whose beginning this node did not see: it counts from here.
            rows.iter().for_each(|(action_id, _)| self.started(*action_id));
            self.began.lock().unwrap_or_else(PoisonError::into_inner).retain(|id, _| rows.iter().any(|(pending, _)| pending == id));
            let due: Vec<[u8; 16]> = rows.into_iter().filter(|(_, due)| *due).map(|(id, _)| id).collect();
            if !self.log.leads() {
                continue;
            }
            for action_id in due {
                match self.activate(action_id).await {
                    Ok(()) => info!(action_id = hex::encode(action_id), "action activated"),
                    Err(refusal) => debug!(code = %refusal.code, got = refusal.got, "action not activated yet"),
                }
            }
        }
    }

    /// Builds the entry that activates an action from the signed durations.
    ///
    /// # Errors
    /// [`RefusalCode::UnknownAction`], or the code with which `apply` would reject the entry. It is checked here because nodes may have
    /// restarted and approvers may have left, and each rejected entry stays in every node's log.
    pub(crate) async fn activation(&self, action_id: [u8; 16]) -> Result<Entry, Refusal> {
        let own = self.mono(&action_id)?;
        let clocks = read(&*self.log, view::timekeepers)?;
        // One invalid duration would make `apply` reject the whole activation.
        let counts = |mono: &Mono| {
            let bytes = mono.signed_bytes(&self.cluster_id, &action_id);
            clocks.get(&mono.index).is_some_and(|key| verify(key, &bytes, &mono.sig))
        };
        let others = read(&*self.log, |state| view::other_voters(state, self.seat)).unwrap_or_default();
        let asked = others.iter().map(|seat| self.peers.post(*seat, PATH_PEER_MONO, action_id.to_vec(), READ_TIMEOUT));
        let others = futures::future::join_all(asked).await.into_iter().flatten().filter_map(|bytes| decode_mono(&bytes));
        let monos = std::iter::once(own).chain(others).filter(counts).collect();
        let entry = Entry::Activate { action_id, monos };
        let verdict =
            read(&*self.log, |state| quorum::check(&state.governance, &entry, view::governance(state, &self.cluster_id, &clocks, &entry)))?;
        verdict.map_err(|code| Refusal::new(code, "an activation that the log accepts", "not yet"))?;
        Ok(entry)
    }

    async fn activate(&self, action_id: [u8; 16]) -> Result<(), Refusal> {
        let answer = self.log.propose(Command::Governance(self.activation(action_id).await?), PATIENCE).await?;
        match answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
            None => Ok(()),
            Some(code) => Err(Refusal::new(code, "an activation that the log accepts", "rejected")),
        }
    }
}

#[cfg(test)]
mod tests;
