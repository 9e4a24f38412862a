//! An operator's consent that a restarted node goes on although too few nodes confirmed its disk.
//!
//! The log stands still then, so the consent goes to the node itself. Source: ADR 0056.

use crate::codec::Writer;
use crate::ids::{ClusterId, Seat};
use crate::wire_layout;

/// `seat(2) ‖ start_id(32) ‖ operator(32) ‖ sig(64)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resume {
    /// Seat of the node.
    pub seat: Seat,
    /// The random value that the node drew at this start, so that the consent cannot be replayed to an older disk.
    pub start_id: [u8; 32],
    /// Ed25519 public key of the operator.
    pub operator: [u8; 32],
    /// Ed25519 over [`Resume::signed_bytes`].
    pub sig: [u8; 64],
}

impl Resume {
    /// `"DKMS-V1-RESUME" ‖ cluster_id ‖ seat ‖ start_id`.
    #[must_use]
    pub fn signed_bytes(cluster_id: &ClusterId, seat: Seat, start_id: &[u8; 32]) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-RESUME");
        w.raw(&cluster_id.0).u16(seat.0).raw(start_id);
        w.into_bytes()
    }
}

wire_layout! {
    Resume, max 130;
    seat,
    start_id,
    operator,
    sig,
}
