//! A sharing in encoded form, with the same type for every group.

use dstack_protocol::NodeIndex;
use dstack_protocol::state::RootRow;

/// The public part of a sharing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicSharing {
    pub threshold: u16,
    /// Digest over all deals.
    pub transcript: [u8; 32],
    pub public_key: Vec<u8>,
    /// Verification key of every holder, ascending.
    pub verification_keys: Vec<(NodeIndex, Vec<u8>)>,
}

impl From<&RootRow> for PublicSharing {
    fn from(row: &RootRow) -> Self {
        let verification_keys = row.vks.iter().map(|(index, key)| (*index, key.0.clone())).collect();
        Self { threshold: row.t, transcript: row.transcript, public_key: row.public_key.0.clone(), verification_keys }
    }
}
