//! An operator's request that the leader transfers its leadership.
//!
//! The signature names the term, so it is void once another node leads.

use crate::codec::Writer;
use crate::ids::{ClusterId, Seat};
use crate::wire_layout;

/// `seat(2) ‖ term(8) ‖ successor(2) ‖ operator(32) ‖ sig(64)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepDown {
    /// Seat of the leader.
    pub seat: Seat,
    /// The Raft term in which it leads.
    pub term: u64,
    /// The seat that is to lead next.
    pub successor: Seat,
    /// Ed25519 public key of the operator.
    pub operator: [u8; 32],
    /// Ed25519 over [`StepDown::signed_bytes`].
    pub sig: [u8; 64],
}

impl StepDown {
    /// `"DKMS-V1-STEP-DOWN" ‖ cluster_id ‖ seat ‖ term ‖ successor`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-STEP-DOWN");
        w.raw(&cluster_id.0).u16(self.seat.0).u64(self.term).u16(self.successor.0);
        w.into_bytes()
    }
}

wire_layout! {
    StepDown, max 108;
    seat,
    term,
    successor,
    operator,
    sig,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Wire as _;

    #[test]
    fn the_layout_and_the_signed_bytes_are_as_documented() {
        let request = StepDown { seat: Seat(1), term: 7, successor: Seat(3), operator: [4; 32], sig: [5; 64] };
        let fields = [0, 1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 3];
        assert_eq!(request.encode(), [&fields[..], &[4; 32], &[5; 64]].concat());
        assert_eq!(StepDown::decode(&request.encode()), Ok(request));
        assert_eq!(request.signed_bytes(&ClusterId([9; 32])), [&b"DKMS-V1-STEP-DOWN"[..], &[9; 32], &fields].concat());
    }
}
