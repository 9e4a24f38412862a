//! Rejoin request after a fork.
//!
//! An operator instructs a node that stopped on a fork to set its log aside and join again. The node keeps its shares. Source:
//! architecture.md §2 "Leaders and forks".

use crate::codec::{Writer, sha256};
use crate::ids::{ClusterId, Seat};
use crate::wire_layout;

/// `seat(2) ‖ fork_hash(32) ‖ operator(32) ‖ sig(64)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rejoin {
    /// Seat of the node.
    pub seat: Seat,
    /// [`fork_hash`] of the fork that the node reports, so that the request cannot be replayed after another one.
    pub fork_hash: [u8; 32],
    /// Ed25519 public key of the operator.
    pub operator: [u8; 32],
    /// Ed25519 over [`Rejoin::signed_bytes`].
    pub sig: [u8; 64],
}

/// `SHA-256("DKMS-V1-FORK" ‖ text)`.
#[must_use]
pub fn fork_hash(text: &str) -> [u8; 32] {
    sha256(&[b"DKMS-V1-FORK", text.as_bytes()])
}

impl Rejoin {
    /// `"DKMS-V1-REJOIN" ‖ cluster_id ‖ seat ‖ fork_hash`.
    #[must_use]
    pub fn signed_bytes(cluster_id: &ClusterId, seat: Seat, fork_hash: &[u8; 32]) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-REJOIN");
        w.raw(&cluster_id.0).u16(seat.0).raw(fork_hash);
        w.into_bytes()
    }
}

wire_layout! {
    Rejoin, max 130;
    seat,
    fork_hash,
    operator,
    sig,
}
