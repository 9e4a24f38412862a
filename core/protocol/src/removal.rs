//! The proof that a cluster can go on without the nodes that a revocation names.
//!
//! Source: ADR 0075.

use std::collections::BTreeMap;

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending};
use crate::ids::{ClusterId, NodeIndex};
use crate::limits::NODES_MAX;
use crate::wire_layout;

/// Request for a node's signature that it serves now: `action_id(16) ‖ beacon(32)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemovalRequest {
    /// The revocation.
    pub action_id: [u8; 16],
    /// The value of a recent beacon. Nobody can predict it, so a signature over it was made after that beacon.
    pub beacon: [u8; 32],
}

impl RemovalRequest {
    /// `"DKMS-V1-REMOVAL" ‖ cluster_id ‖ action_id ‖ beacon`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-REMOVAL");
        w.raw(&cluster_id.0).raw(&self.action_id).raw(&self.beacon);
        w.into_bytes()
    }
}

wire_layout! {
    RemovalRequest, max 48;
    action_id,
    beacon,
}

/// The signatures of the nodes that remain: `beacon_pos(8) ‖ count(1) ‖ { i(2) ‖ sig(64) }*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovalProof {
    /// Position of the beacon whose value was signed.
    pub beacon_pos: u64,
    /// Ed25519 over [`RemovalRequest::signed_bytes`], by signer.
    pub signatures: BTreeMap<NodeIndex, [u8; 64]>,
}

impl Wire for RemovalProof {
    const BYTES_MAX: usize = 9 + 66 * NODES_MAX;

    fn write(&self, w: &mut Writer) {
        w.u64(self.beacon_pos).count1(self.signatures.len());
        for (index, sig) in &self.signatures {
            w.u16(index.0).raw(sig);
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let beacon_pos = r.u64("beacon_pos")?;
        let count = r.count1("signatures", NODES_MAX)?;
        let signatures = r.list("signatures", count, 66, |r| Ok((NodeIndex::read("i", r)?, r.array("sig")?)))?;
        ascending("signatures", signatures.iter().map(|(index, _)| index))?;
        Ok(Self { beacon_pos, signatures: signatures.into_iter().collect() })
    }
}
