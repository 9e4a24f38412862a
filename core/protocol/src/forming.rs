//! The two calls by which a machine that has booted the node image joins a cluster.
//!
//! They are plain HTTP on the node's own port, and carry no secret. The machine proves itself by evidence, and the operator by a signature.
//! Source: ADR 0068.

use crate::codec::{DecodeError, Reader, Wire, Writer, sha256, sha512};
use crate::ids::Seat;
use crate::limits::{COLLATERAL_BYTES_MAX, GENESIS_BYTES_MAX};
use crate::recovery::RecoveryFile;
use crate::roster::RosterProof;

/// `GET PATH_SELF/NONCE`, with 32 bytes in hex, answers `challenge(32) ‖ evidence`. The evidence is bound to [`report_data`].
pub const PATH_SELF: &str = "/v1/self";
/// `POST` of a [`Handover`]. A machine takes one, and then starts its node.
pub const PATH_GENESIS: &str = "/v1/genesis";

/// Binds the caller's `nonce`, and the `challenge` that the machine has drawn for this wait.
#[must_use]
pub fn report_data(nonce: &[u8; 32], challenge: &[u8; 32]) -> [u8; 64] {
    sha512(&[Writer::labelled("DKMS-V1-SELF").raw(nonce).raw(challenge).as_bytes()])
}

/// A seat and the files of a genesis folder, signed by an operator whom the image names. A file that the folder lacks is empty.
///
/// `challenge(32) ‖ seat(2) ‖ lp4(genesis) ‖ lp4(collateral) ‖ lp4(current_collateral) ‖ lp4(roster) ‖ lp4(recovery) ‖ operator(32) ‖ sig(64)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handover {
    /// The challenge of [`PATH_SELF`], so that no other machine takes this handover.
    pub challenge: [u8; 32],
    /// The machine's seat.
    pub seat: Seat,
    /// The genesis document.
    pub genesis: Vec<u8>,
    /// The bundle that the document names.
    pub collateral: Vec<u8>,
    /// A bundle that is valid now.
    pub current_collateral: Vec<u8>,
    /// An encoded [`RosterProof`].
    pub roster: Vec<u8>,
    /// An encoded [`RecoveryFile`].
    pub recovery: Vec<u8>,
    /// Ed25519 public key of the operator.
    pub operator: [u8; 32],
    /// Ed25519 over [`Handover::signed_bytes`].
    pub sig: [u8; 64],
}

impl Handover {
    /// `"DKMS-V1-HANDOVER" ‖ SHA-256(the encoding up to the operator)`.
    #[must_use]
    pub fn signed_bytes(&self) -> Vec<u8> {
        let (mut content, mut w) = (Writer::default(), Writer::labelled("DKMS-V1-HANDOVER"));
        self.write_content(&mut content);
        w.raw(&sha256(&[content.as_bytes()]));
        w.into_bytes()
    }

    fn write_content(&self, w: &mut Writer) {
        w.raw(&self.challenge).u16(self.seat.0);
        w.lp4(&self.genesis).lp4(&self.collateral).lp4(&self.current_collateral).lp4(&self.roster).lp4(&self.recovery);
    }
}

impl Wire for Handover {
    const BYTES_MAX: usize = 150 + GENESIS_BYTES_MAX + 2 * COLLATERAL_BYTES_MAX + RosterProof::BYTES_MAX + RecoveryFile::BYTES_MAX;

    fn write(&self, w: &mut Writer) {
        self.write_content(w);
        w.raw(&self.operator).raw(&self.sig);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            challenge: r.array("challenge")?,
            seat: Seat(r.u16("seat")?),
            genesis: r.lp4("genesis", GENESIS_BYTES_MAX)?.to_vec(),
            collateral: r.lp4("collateral", COLLATERAL_BYTES_MAX)?.to_vec(),
            current_collateral: r.lp4("current_collateral", COLLATERAL_BYTES_MAX)?.to_vec(),
            roster: r.lp4("roster", RosterProof::BYTES_MAX)?.to_vec(),
            recovery: r.lp4("recovery", RecoveryFile::BYTES_MAX)?.to_vec(),
            operator: r.array("operator")?,
            sig: r.array("sig")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node reads this from its disk after an upgrade, so the layout must not change.
    #[test]
    fn the_layout_is_as_documented_and_every_byte_before_the_operator_is_signed() {
        let files = (1..=5).flat_map(|byte| [0, 0, 0, 1, byte]);
        let content: Vec<u8> = [9; 32].into_iter().chain([0, 7]).chain(files).collect();
        let bytes = [&content[..], &[4; 32], &[5; 64]].concat();
        let handover = Handover::decode(&bytes).unwrap();
        assert_eq!((handover.seat, &handover.genesis[..], &handover.recovery[..]), (Seat(7), &[1][..], &[5][..]));
        assert_eq!(handover.encode(), bytes);
        assert_eq!(handover.signed_bytes(), [&b"DKMS-V1-HANDOVER"[..], &sha256(&[&content])].concat());
        assert!((0..bytes.len()).all(|length| Handover::decode(&bytes[..length]).is_err()));
    }
}
