//! Computation of an app's env public key by the node that an attempt names.
//!
//! The node combines the key once in env-key mode, proposes the public keys of both file formats and wipes the private ones.
//! Source: threshold.md §2.5.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dstack_actors::combine::{Combine, ServedKey, Wanted};
use dstack_actors::ports::{Log, read};
use dstack_ledger::commands::env_key;
use dstack_protocol::ceremony::MessageKind;
use dstack_protocol::command::Command;
use dstack_protocol::env::{EnvKeyId, EnvPubBody};
use dstack_protocol::release::{KeyClass, KeyRequest};
use dstack_protocol::state::EnvRow;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, Seat, Wire};
use dstack_threshold::node_key::NodeKey;
use tracing::{info, warn};

use crate::member::Member;

/// Least time between two searches, each of which reads the rows of all apps.
const SCAN_PAUSE: Duration = Duration::from_millis(50);
/// Retry delay after a failure. An attempt stays open for a minute.
const RETRY_AFTER: Duration = Duration::from_secs(3);
const PATIENCE: Duration = Duration::from_secs(8);

/// This node's index, and the open attempts that name it.
type Waiting = (NodeIndex, Vec<(EnvKeyId, EnvRow)>);

struct EnvCombiner {
    seat: Seat,
    node_key: Arc<NodeKey>,
    log: Arc<dyn Log>,
    combine: Combine,
}

/// Runs for the life of the node.
pub(crate) async fn run(member: Arc<Member>, combine: Combine) {
    let combiner = EnvCombiner { seat: member.seat, node_key: Arc::clone(&member.node_key), log: Arc::clone(&member.log), combine };
    combiner.run().await;
}

impl EnvCombiner {
    async fn run(self) {
        let mut changes = self.log.changes();
        // Attempts that this node has answered, by position.
        let mut answered = BTreeSet::new();
        loop {
            let (index, named) = self.waiting().unwrap_or_default();
            answered.retain(|pos| named.iter().any(|(_, row)| row.attempt_pos == *pos));
            let mut failed = false;
            for (id @ EnvKeyId { app_id, .. }, row) in named {
                if answered.contains(&row.attempt_pos) {
                    continue;
                }
                match self.publish(index, id, &row).await {
                    Ok(()) => {
                        answered.insert(row.attempt_pos);
                        info!(%app_id, attempt = row.attempt, "env public key published");
                    }
                    Err(refusal) => {
                        failed = true;
                        warn!(%app_id, attempt = row.attempt, code = %refusal.code, got = refusal.got, "env public key not computed, will retry");
                    }
                }
            }
            tokio::time::sleep(if failed { RETRY_AFTER } else { SCAN_PAUSE }).await;
            // Ends by itself only when the log is gone.
            if !failed && changes.changed().await.is_err() {
                return;
            }
        }
    }

    fn waiting(&self) -> Result<Waiting, Refusal> {
        read(&*self.log, |state| {
            let own = state.seats.get(&self.seat).filter(|row| row.node_key == self.node_key.public());
            own.map(|row| (row.index, env_key::named(state, row.index))).unwrap_or_default()
        })
    }

    async fn publish(&self, index: NodeIndex, EnvKeyId { generation, app_id, app_epoch }: EnvKeyId, row: &EnvRow) -> Result<(), Refusal> {
        let wanted = Wanted::Env { attempt_pos: row.attempt_pos };
        let served = self
            .combine
            .keys(wanted, generation, app_id, vec![KeyRequest { app_epoch, ..KeyRequest::new(KeyClass::Env, Vec::new())? }])
            .await?;
        let public = |key: &ServedKey| <[u8; 32]>::try_from(key.public.as_deref()?).ok();
        let both = served.keys.first().and_then(|key| Some((public(key)?, public(&key.sealed_env_key(&app_id)?)?)));
        // The private key is wiped here, before anything else is done with the public ones.
        drop(served);
        let (envpub, sealed_envpub) = both.ok_or_else(|| Refusal::new(RefusalCode::Internal, "an X25519 public key", "none"))?;
        let body = EnvPubBody { app_id, generation, app_epoch, attempt: row.attempt, envpub, sealed_envpub }.encode();
        let message = self.node_key.sign_message(&self.combine.cluster_id, MessageKind::EnvPub, index, [0; 32], body);
        let answer = self.log.propose(Command::Ceremony(message), PATIENCE).await?;
        match answer.outcomes.first().and_then(|outcome| RefusalCode::from_number(outcome.code)) {
            None | Some(RefusalCode::EnvKeyPinned) => Ok(()),
            Some(code) => Err(Refusal::new(code, "a key that the log accepts", "rejected")),
        }
    }
}

#[cfg(test)]
mod tests;
