//! Custodians: the people who hold a backup of the roots.
//!
//! Owns: the layouts of their list and of their proofs, and their indices. Never: checks that a key is a group element (crate `policy`
//! does). Source: threshold.md §7; ADR 0043.

use std::collections::{BTreeMap, BTreeSet};

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending};
use crate::ids::{NodeIndex, UnixMillis};
use crate::limits::CUSTODIANS_MAX;
use crate::wire_layout;

/// The public keys of a custodian.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Custodian {
    /// Encryption key for sub-shares, ristretto255.
    pub ek: [u8; 32],
    /// Ed25519 key of its messages.
    pub sign_key: [u8; 32],
}

wire_layout! {
    Custodian, max 64;
    ek,
    sign_key,
}

/// Body of the action `SetCustodians`: `kc(1) ‖ count(1) ‖ { c(2) ‖ ek(32) ‖ sign_key(32) }* ascending`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Custodians {
    /// Number of custodians that can restore the roots (`kc`), at least 2.
    pub threshold: u8,
    /// The custodians by share index. No key occurs twice.
    pub members: BTreeMap<NodeIndex, Custodian>,
}

/// Indices that are reserved for each version of the list.
const INDICES_OF_VERSION: u16 = 8;
const _: () = assert!(CUSTODIANS_MAX <= INDICES_OF_VERSION as usize);

impl Custodians {
    /// Assigns the indices of the action that builds on `base_version`. Each version has its own, so none is ever reused. `None` if there
    /// are too many members or no indices are left.
    #[must_use]
    pub fn numbered(base_version: u64, threshold: u8, members: impl IntoIterator<Item = Custodian>) -> Option<Self> {
        let first = u16::try_from(base_version).ok()?.checked_mul(INDICES_OF_VERSION)?.checked_add(NodeIndex::FIRST_CUSTODIAN.0)?;
        let members: BTreeMap<_, _> = (first..=u16::MAX).map(NodeIndex).zip(members).collect();
        (members.len() <= CUSTODIANS_MAX).then_some(Self { threshold, members })
    }

    /// The index of the member with these keys.
    #[must_use]
    pub fn index_of(&self, custodian: &Custodian) -> Option<NodeIndex> {
        self.members.iter().find(|(_, member)| *member == custodian).map(|(index, _)| *index)
    }
}

impl Wire for Custodians {
    const BYTES_MAX: usize = 2 + 66 * CUSTODIANS_MAX;
    fn write(&self, w: &mut Writer) {
        w.u8(self.threshold).count1(self.members.len());
        for (index, member) in &self.members {
            w.u16(index.0).value(member);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (threshold, count) = (r.u8("threshold")?, r.count1("custodians", CUSTODIANS_MAX)?);
        let members = r.list("custodians", count, 66, |r| Ok((NodeIndex::read("c", r)?, Custodian::read(r)?)))?;
        ascending("custodians", members.iter().map(|(index, _)| index))?;
        if !(2..=count).contains(&usize::from(threshold)) {
            return Err(DecodeError::Field { field: "threshold", reason: "2 <= threshold <= custodians" });
        }
        if !members.iter().all(|(index, _)| index.is_custodian()) {
            return Err(DecodeError::Field { field: "c", reason: "the index of a node" });
        }
        if members.iter().flat_map(|(_, member)| [member.ek, member.sign_key]).collect::<BTreeSet<_>>().len() != 2 * count {
            return Err(DecodeError::Field { field: "custodians", reason: "a key occurs twice" });
        }
        Ok(Self { threshold, members: members.into_iter().collect() })
    }
}

/// Body of a Prove. The `inst` of the message is the hash of the package.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProveBody {
    /// Position of a beacon that the state still keeps.
    pub beacon_pos: u64,
    /// Value of that beacon, which nobody could know earlier.
    pub beacon: [u8; 32],
    /// Log time of that beacon.
    pub log_time: UnixMillis,
}

wire_layout! {
    ProveBody, max 48;
    beacon_pos,
    beacon,
    log_time,
}
