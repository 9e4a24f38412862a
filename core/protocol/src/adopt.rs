//! App adoption command.
//!
//! A node adds an app to the replicated state that operators did not register and that only the webhook authority knows. `apply` validates
//! the command. Source: ADR 0024.

use crate::codec::Writer;
use crate::enums::enum_bytes;
use crate::ids::{AppId, ClusterId, NodeIndex};
use crate::wire_layout;

/// Reason for an adoption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum AdoptBasis {
    /// 0x01: the author verified the evidence of a guest of the app, and its authority allowed the guest.
    Booted = 1,
    /// 0x02: a caller requested the app's env public key, as deploy tools do before the first boot. This allows no key release.
    Asked = 2,
}

enum_bytes!(AdoptBasis as "adopt_basis", else "1 booted, 2 asked"; Booted, Asked);

/// Signed adoption: `"DKMS-V1-ADOPT" ‖ version(1)=1 ‖ app_id(20) ‖ basis(1) ‖ i(2) ‖ beacon_pos(8) ‖ sig(64)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Adopt {
    /// The adopted app.
    pub app_id: AppId,
    /// Reason for the adoption.
    pub basis: AdoptBasis,
    /// The adopting node.
    pub author: NodeIndex,
    /// Position of a beacon at most 120 s old, which prevents a later replay.
    pub beacon_pos: u64,
    /// Ed25519 by the author's node key over [`Adopt::signed_bytes`].
    pub sig: [u8; 64],
}

impl Adopt {
    /// `"DKMS-V1-ADOPTMSG" ‖ cluster_id(32) ‖ app_id(20) ‖ basis(1) ‖ i(2) ‖ beacon_pos(8)`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-ADOPTMSG");
        w.raw(&cluster_id.0).raw(&self.app_id.0).u8(self.basis as u8).u16(self.author.0).u64(self.beacon_pos);
        w.into_bytes()
    }
}

wire_layout! {
    Adopt, label "DKMS-V1-ADOPT", max 160;
    app_id,
    basis,
    author as "i",
    beacon_pos,
    sig,
}
