//! PCR values of a Nitro attestation document.

use std::collections::BTreeMap;

use crate::AttestError;

/// Size in bytes of a PCR (SHA-384).
pub const PCR_BYTES: usize = 48;

/// PCR values by index, 0 to 31.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PcrMap(pub(super) BTreeMap<u8, [u8; PCR_BYTES]>);

impl PcrMap {
    /// The PCR of that index, if the document lists it.
    #[must_use]
    pub fn pcr(&self, index: u8) -> Option<&[u8; PCR_BYTES]> {
        self.0.get(&index)
    }

    /// All PCRs, by ascending index.
    pub fn iter(&self) -> impl Iterator<Item = (u8, &[u8; PCR_BYTES])> {
        self.0.iter().map(|(index, value)| (*index, value))
    }

    pub(super) fn required(&self, index: u8) -> Result<&[u8; PCR_BYTES], AttestError> {
        self.pcr(index).ok_or(AttestError::Field { field: "pcrs", why: "one that is needed is missing" })
    }
}
