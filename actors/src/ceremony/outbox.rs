//! The proposals of the ceremony task that are under way.
//!
//! The task posts whatever the state lacks, at every look. The outbox keeps that from filling the log with copies, and keeps a slow proposal
//! from delaying the installation of a share.

use std::collections::BTreeSet;
use std::time::Duration;

use dstack_protocol::ceremony::MessageKind;
use dstack_protocol::command::Command;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, Wire as _};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use super::parts::Parts;
use crate::ports::Later;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before a command that the log has answered is proposed again. This node's state may lag behind the answer.
const REPEAT_ANSWERED: Duration = Duration::from_secs(3);
/// Pause after a proposal that got no answer.
const REPEAT_LOST: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Outbox {
    /// The encoded commands that are under way or in their pause.
    held: BTreeSet<Vec<u8>>,
    running: FuturesUnordered<Later<(Vec<u8>, Option<Refusal>)>>,
}

impl Outbox {
    /// Proposes `command` unless that was just done, and returns whether it did.
    pub(super) fn propose(&mut self, parts: &Parts, command: Command) -> bool {
        let encoded = command.encode();
        if !self.held.insert(encoded.clone()) {
            return false;
        }
        let proposal = parts.log.propose(command, PROPOSAL_TIMEOUT);
        self.running.push(Box::pin(async move {
            let answer = proposal.await;
            tokio::time::sleep(if answer.is_ok() { REPEAT_ANSWERED } else { REPEAT_LOST }).await;
            let rejected = |code| Refusal::new(code, "a step that the log accepts", "rejected");
            (encoded, answer.map_or_else(Some, |answer| RefusalCode::from_number(answer.outcomes.first()?.code).map(rejected)))
        }));
        true
    }

    /// As [`Self::propose`], for a message of this node.
    pub(super) fn post(&mut self, parts: &Parts, kind: MessageKind, index: NodeIndex, inst: [u8; 32], body: Vec<u8>) -> bool {
        self.propose(parts, Command::Ceremony(parts.node_key.sign_message(&parts.cluster_id, kind, index, inst, body)))
    }

    /// Drives the proposals until one is refused. It is safe to cancel.
    pub(super) async fn next_refusal(&mut self) -> Refusal {
        while let Some((encoded, refusal)) = self.running.next().await {
            self.held.remove(&encoded);
            if let Some(refusal) = refusal {
                return refusal;
            }
        }
        std::future::pending().await
    }
}
