//! Retransmission of messages between two participants of a setup or a run.
//!
//! Never: relays through a third node, because a message may hold pairwise secrets. RA-TLS authenticates both ends.

use std::sync::Arc;
use std::time::Duration;

use dstack_protocol::{RefusalCode, Seat};
use dstack_secret::SecretBytes;
use tracing::debug;

use crate::ports::Peers;

const TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) struct PeerMessage {
    pub(super) seat: Seat,
    pub(super) path: &'static str,
    pub(super) body: SecretBytes,
}

/// Sends a message until it arrives, is finally refused, or `timeout` expires. Without the message, the run ends by its own timeout.
pub(super) async fn deliver(peers: Arc<dyn Peers>, peer_message: PeerMessage, timeout: Duration) {
    let trying = async {
        let mut pause = PAUSE_MIN;
        loop {
            match peers.post(peer_message.seat, peer_message.path, peer_message.body.expose(<[u8]>::to_vec), TIMEOUT).await {
                Ok(_) => return,
                // The recipient has it from an earlier try.
                Err(refusal) if refusal.code == RefusalCode::Duplicate => return,
                Err(refusal) if !refusal.code.retryable() => {
                    debug!(seat = peer_message.seat.0, path = peer_message.path, code = %refusal.code, got = refusal.got, "message refused");
                    return;
                }
                Err(_) => tokio::time::sleep(pause).await,
            }
            pause = (pause * 2).min(PAUSE_MAX);
        }
    };
    if tokio::time::timeout(timeout, trying).await.is_err() {
        debug!(seat = peer_message.seat.0, path = peer_message.path, "message not delivered");
    }
}
