//! Renewal of the keys with which nodes sign.
//!
//! A process is named for life by its *node key*, the public key of its Admit. That is also its first *signing key*. After each resharing
//! the nodes replace their signing keys and erase the old ones, so that keys stolen in different epochs never add up to a quorum.
//!
//! Source: threshold.md §12; ADR 0076.

use std::collections::BTreeMap;

use crate::binding::ReportData;
use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, sha512};
use crate::ids::{ClusterId, Epoch, NodeIndex, UnixMillis};
use crate::layout::Field;
use crate::limits::{EVIDENCE_BYTES_MAX, NODES_MAX};
use crate::wire_layout;

/// Log time for which the log still accepts what a node signed with a replaced key, ms. A command may be under way during a renewal.
pub const GRACE_MS: u64 = 60_000;

/// The state for which a key is drawn: `members_version(8) ‖ epoch(8)`. Both only grow, and the key can come into force in no other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Occasion {
    /// The members version that the renewal ends.
    pub members_version: u64,
    /// The active epoch.
    pub epoch: Epoch,
}

wire_layout! {
    Occasion, max 16;
    members_version,
    epoch,
}

impl Occasion {
    /// Precedes every renewal. It stands for the node key.
    pub const ADMISSION: Self = Self { members_version: 0, epoch: Epoch(0) };

    /// Report data of an [`Offer`]: `SHA-512("DKMS-V1-OFFER" ‖ cluster_id ‖ occasion ‖ transcript ‖ i ‖ key)`.
    ///
    /// `transcript` is that of the active epoch. Nobody knew it before the resharing, so a thief who had left by then has no such evidence.
    #[must_use]
    pub fn report_data(&self, cluster_id: &ClusterId, transcript: &[u8; 32], index: NodeIndex, key: &[u8; 32]) -> ReportData {
        let mut w = Writer::labelled("DKMS-V1-OFFER");
        w.raw(&cluster_id.0).value(self).raw(transcript).u16(index.0).raw(key);
        sha512(&[&w.into_bytes()])
    }
}

/// A node's next signing key: `key(32) ‖ sig(64) ‖ lp4(evidence)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    /// Ed25519 public key.
    pub key: [u8; 32],
    /// By `key` over [`Offer::signed_bytes`], so that no node can offer the key of another.
    pub sig: [u8; 64],
    /// Evidence over [`Occasion::report_data`].
    pub evidence: Vec<u8>,
}

impl Offer {
    /// `"DKMS-V1-OFFERED" ‖ report_data`.
    #[must_use]
    pub fn signed_bytes(report_data: &ReportData) -> Vec<u8> {
        [b"DKMS-V1-OFFERED".as_slice(), report_data].concat()
    }
}

wire_layout! {
    Offer, max 100 + EVIDENCE_BYTES_MAX;
    key,
    sig,
    evidence: lp4(EVIDENCE_BYTES_MAX),
}

/// Request for a signature of a [`Renewal`]: `occasion ‖ count(1) ‖ { i(2) ‖ offer }*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenewalRequest {
    /// The signer's state must be at it.
    pub occasion: Occasion,
    /// The signer verifies each.
    pub offers: BTreeMap<NodeIndex, Offer>,
}

impl RenewalRequest {
    /// The renewal to sign, without signatures.
    #[must_use]
    pub fn renewal(&self) -> Renewal {
        let keys = self.offers.iter().map(|(index, offer)| (*index, offer.key)).collect();
        Renewal { occasion: self.occasion, keys, signatures: BTreeMap::new() }
    }
}

impl Wire for RenewalRequest {
    const BYTES_MAX: usize = 17 + (2 + Offer::BYTES_MAX) * NODES_MAX;

    fn write(&self, w: &mut Writer) {
        w.value(&self.occasion);
        write_by_index(w, &self.offers, Offer::write);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { occasion: Occasion::read(r)?, offers: read_by_index("offers", r, Offer::read)? })
    }
}

/// The replacement of signing keys: `occasion ‖ count(1) ‖ { i(2) ‖ key(32) }* ‖ count(1) ‖ { i(2) ‖ sig(64) }*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// The state in which it applies.
    pub occasion: Occasion,
    /// The new keys. A signer that is not listed keeps its key.
    pub keys: BTreeMap<NodeIndex, [u8; 32]>,
    /// Ed25519 over [`Renewal::signed_bytes`], by a quorum of the members version that ends.
    pub signatures: BTreeMap<NodeIndex, [u8; 64]>,
}

impl Renewal {
    /// `"DKMS-V1-RENEW" ‖ cluster_id ‖ occasion ‖ count(1) ‖ { i ‖ key }*`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-RENEW");
        w.raw(&cluster_id.0).value(&self.occasion);
        write_by_index(&mut w, &self.keys, Field::write_field);
        w.into_bytes()
    }
}

impl Wire for Renewal {
    const BYTES_MAX: usize = 18 + 100 * NODES_MAX;

    fn write(&self, w: &mut Writer) {
        w.value(&self.occasion);
        write_by_index(w, &self.keys, Field::write_field);
        write_by_index(w, &self.signatures, Field::write_field);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            occasion: Occasion::read(r)?,
            keys: read_by_index("keys", r, |r| r.array("key"))?,
            signatures: read_by_index("signatures", r, |r| r.array("sig"))?,
        })
    }
}

fn write_by_index<T>(w: &mut Writer, values: &BTreeMap<NodeIndex, T>, write: impl Fn(&T, &mut Writer)) {
    w.count1(values.len());
    for (index, value) in values {
        write(value, w.u16(index.0));
    }
}

fn read_by_index<T>(
    field: &'static str,
    r: &mut Reader<'_>,
    read: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<BTreeMap<NodeIndex, T>, DecodeError> {
    let count = r.count1(field, NODES_MAX)?;
    let values = r.list(field, count, 34, |r| Ok((NodeIndex::read("i", r)?, read(r)?)))?;
    ascending(field, values.iter().map(|(index, _)| index))?;
    Ok(values.into_iter().collect())
}

/// Every signing key that each index has had, oldest first, with the log time from which it was in force.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyHistory(pub BTreeMap<NodeIndex, Vec<(UnixMillis, [u8; 32])>>);

impl KeyHistory {
    /// All keys of `index`, beginning with those around the time `near`.
    ///
    /// A stored signature does not name its key, and a node gets a new one every day. In any other order, the check of a snapshot would try
    /// hundreds of keys for each app.
    pub fn candidates(&self, index: NodeIndex, near: UnixMillis) -> impl Iterator<Item = &[u8; 32]> {
        let keys = self.0.get(&index).map_or(&[][..], Vec::as_slice);
        let (earlier, later) = keys.split_at(keys.partition_point(|(since, _)| *since <= near));
        let (mut earlier, mut later) = (earlier.iter().rev(), later.iter());
        (0..keys.len()).flat_map(move |_| earlier.next().into_iter().chain(later.next())).map(|(_, key)| key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_are_all_keys_from_the_given_time_outwards() {
        let history = KeyHistory([(NodeIndex(1), (0..5).map(|day| (UnixMillis(10 * u64::from(day)), [day; 32])).collect())].into());
        let order = |index, near| history.candidates(NodeIndex(index), UnixMillis(near)).map(|key| key[0]).collect::<Vec<_>>();
        assert_eq!(order(1, 15), [1, 2, 0, 3, 4]);
        assert_eq!(order(1, 99), [4, 3, 2, 1, 0]);
        assert!(order(2, 15).is_empty());
    }
}
