//! Collateral pinning.
//!
//! Owns: the command that replaces the bundle in force, and an operator's request for it. Never: parses or verifies a bundle; `apply` does
//! so at log time. Source: threshold.md §2.6; ADR 0010.

mod missing;

pub use missing::{MissingCollateral, MissingItem, WANT_URL_BYTES_MAX, WANTS_MAX};

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, sha256};
use crate::genesis::collateral_id;
use crate::ids::ClusterId;
use crate::layout::impl_field;
use crate::limits::{COLLATERAL_BYTES_MAX, COLLATERAL_PLATFORMS_MAX};
use crate::wire_layout;

/// Replaces the bundle in force: `"DKMS-V1-PIN" ‖ version(1)=1 ‖ count(2) ‖ { fmspc(6) }* ascending ‖ lp4(bundle)`.
///
/// The version also fixes the rules by which `apply` verifies the bundle. A build with other rules needs a new version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pin {
    /// Every FMSPC that the bundle in force has and the new one omits, ascending.
    pub dropped: Vec<[u8; 6]>,
    /// The new bundle.
    pub bundle: Vec<u8>,
}

impl Pin {
    /// Identifier of the new bundle, which is also the body of the log record.
    #[must_use]
    pub fn collateral_id(&self) -> [u8; 32] {
        collateral_id(&self.bundle)
    }
}

impl_field!(Pin);

impl Wire for Pin {
    const BYTES_MAX: usize = 64 + 6 * COLLATERAL_PLATFORMS_MAX + COLLATERAL_BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-PIN").count2(self.dropped.len());
        for fmspc in &self.dropped {
            w.raw(fmspc);
        }
        w.lp4(&self.bundle);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-PIN")?;
        let count = r.count2("dropped", COLLATERAL_PLATFORMS_MAX)?;
        let dropped: Vec<[u8; 6]> = r.list("dropped", count, 6, |r| r.array("fmspc"))?;
        ascending("dropped", dropped.iter())?;
        Ok(Self { dropped, bundle: r.lp4("bundle", COLLATERAL_BYTES_MAX)?.to_vec() })
    }
}

/// An operator's request to pin collateral: `"DKMS-V1-PINREQ" ‖ version(1)=1 ‖ operator(32) ‖ sig(64) ‖ pin`.
///
/// The vendors' signatures authenticate the bundle. The operator's signature only authorizes the cost of verifying and recording it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinRequest {
    /// Key of an operator in force.
    pub operator: [u8; 32],
    /// Ed25519 over [`Self::signed_bytes`].
    pub sig: [u8; 64],
    /// The command to propose.
    pub pin: Pin,
}

impl PinRequest {
    /// `"DKMS-V1-PINSIG" ‖ cluster_id(32) ‖ SHA-256(pin)`.
    #[must_use]
    pub fn signed_bytes(cluster_id: &ClusterId, pin: &Pin) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-PINSIG");
        w.raw(&cluster_id.0).raw(&sha256(&[&pin.encode()]));
        w.into_bytes()
    }
}

wire_layout! {
    PinRequest, label "DKMS-V1-PINREQ", max 128 + Pin::BYTES_MAX;
    operator,
    sig,
    pin,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platforms_are_ascending_and_few_and_the_bundle_is_capped() {
        let pin = Pin { dropped: vec![[1; 6], [2; 6]], bundle: vec![7; 30] };
        assert_eq!(Pin::decode(&pin.encode()), Ok(pin.clone()));
        for dropped in [vec![[2; 6], [1; 6]], vec![[1; 6], [1; 6]]] {
            assert!(Pin::decode(&Pin { dropped, ..pin.clone() }.encode()).is_err());
        }
        let many = Pin { dropped: vec![[0; 6]; COLLATERAL_PLATFORMS_MAX + 1], ..pin.clone() };
        let too_long = DecodeError::TooLong { field: "dropped", max: COLLATERAL_PLATFORMS_MAX, got: COLLATERAL_PLATFORMS_MAX + 1 };
        assert_eq!(Pin::decode(&many.encode()), Err(too_long));
        let large = Pin { dropped: Vec::new(), bundle: vec![0; COLLATERAL_BYTES_MAX + 1] };
        assert!(Pin::decode(&large.encode()).is_err());
        let largest = Pin { dropped: Vec::new(), bundle: vec![0; COLLATERAL_BYTES_MAX] };
        assert!(Pin::decode(&largest.encode()).is_ok());
    }

    #[test]
    fn an_operator_signs_for_one_cluster_and_one_pin() {
        let pin = Pin { dropped: Vec::new(), bundle: b"{}".to_vec() };
        let signed = PinRequest::signed_bytes(&ClusterId([1; 32]), &pin);
        assert_ne!(signed, PinRequest::signed_bytes(&ClusterId([2; 32]), &pin));
        assert_ne!(signed, PinRequest::signed_bytes(&ClusterId([1; 32]), &Pin { dropped: vec![[0; 6]], ..pin.clone() }));
        let request = PinRequest { operator: [3; 32], sig: [4; 64], pin };
        assert_eq!(PinRequest::decode(&request.encode()), Ok(request));
    }
}
