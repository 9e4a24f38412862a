//! Commands that request and store a signature of a root.
//!
//! Never: validates them (`apply` does).

use crate::codec::{DecodeError, Reader, Writer};
use crate::ids::{ClusterId, NodeIndex};
use crate::layout::impl_field;
use crate::limits::SIGNED_BYTES_MAX;
use crate::wire_layout;

use super::object::{SignKey, SignObject};

/// Justification of a signing request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Basis {
    /// 0x00: none is needed, because the object follows from the state or contains its own evidence.
    State,
    /// 0x01: a legacy-mode release of the app's key to the author (threshold.md §2.4).
    Release {
        /// Id of the release's intent.
        intent_id: [u8; 32],
    },
    /// 0x02: the app's own claim in client mode; each signer verifies claim and evidence (threshold.md §5.1).
    Claim {
        /// [`super::AppPkClaim::hash`].
        claim_hash: [u8; 32],
    },
}

impl Basis {
    /// Appends the tag and, if there is one, the hash.
    pub fn write(&self, w: &mut Writer) {
        match self {
            Self::State => w.u8(0),
            Self::Release { intent_id } => w.u8(1).raw(intent_id),
            Self::Claim { claim_hash } => w.u8(2).raw(claim_hash),
        };
    }

    /// Reads the output of [`Basis::write`].
    ///
    /// # Errors
    /// [`DecodeError`] names the field.
    pub fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match r.u8("basis")? {
            0 => Ok(Self::State),
            1 => Ok(Self::Release { intent_id: r.array("intent_id")? }),
            2 => Ok(Self::Claim { claim_hash: r.array("claim_hash")? }),
            _ => Err(DecodeError::Field { field: "basis", reason: "unknown basis" }),
        }
    }
}

impl_field!(Basis);

/// Signing request: `"DKMS-V1-SIGNASK" ‖ version(1)=1 ‖ i(2) ‖ beacon_pos(8) ‖ lp(object) ‖ basis ‖ sig(64)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignAsk {
    /// The requesting node.
    pub author: NodeIndex,
    /// Position of a beacon at most 120 s old, which prevents a later replay.
    pub beacon_pos: u64,
    /// The object to sign.
    pub object: SignObject,
    /// Justification of the request.
    pub basis: Basis,
    /// Ed25519 by the author's node key over [`SignAsk::signed_bytes`].
    pub sig: [u8; 64],
}

impl SignAsk {
    /// `"DKMS-V1-SIGNMSG" ‖ cluster_id(32) ‖ i(2) ‖ beacon_pos(8) ‖ SHA-256(object)(32) ‖ basis`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-SIGNMSG");
        w.raw(&cluster_id.0).u16(self.author.0).u64(self.beacon_pos).raw(&self.object.hash());
        self.basis.write(&mut w);
        w.into_bytes()
    }
}

wire_layout! {
    SignAsk, label "DKMS-V1-SIGNASK", max SignObject::BYTES_MAX + 160;
    author as "i",
    beacon_pos,
    object: lp(SignObject::BYTES_MAX),
    basis,
    sig,
}

/// Result of a signing request: `"DKMS-V1-SIGNED" ‖ version(1)=1 ‖ ask_pos(8) ‖ key ‖ lp(bytes)`.
///
/// Any node may propose it, because it is verified under the root's public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signed {
    /// Leaf number of the request.
    pub ask_pos: u64,
    /// [`SignObject::key`] of the signed object.
    pub key: SignKey,
    /// Root `ca`: the certificate's DER. Root `id`: `r(32) ‖ s(32) ‖ recid(1)`, low-s.
    pub bytes: Vec<u8>,
}

wire_layout! {
    Signed, label "DKMS-V1-SIGNED", max SIGNED_BYTES_MAX + 64;
    ask_pos,
    key,
    bytes: lp(SIGNED_BYTES_MAX),
}
