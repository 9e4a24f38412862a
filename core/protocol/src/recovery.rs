//! State exports, and the document with which operators continue a cluster from one.
//!
//! A *lineage* is the life of a cluster from its genesis, or from a recovery, to the next recovery. Never: verifies a signature (crate
//! `ledger` does). Source: threshold.md §7; ADR 0044.

use std::collections::BTreeMap;

use crate::codec::{DecodeError, Reader, Wire, Writer, sha256};
use crate::genesis::SeatGrant;
use crate::governance::Action;
use crate::ids::{ClusterId, UnixMillis};
use crate::layout::Field;
use crate::limits::{COLLATERAL_BYTES_MAX, GENESIS_BYTES_MAX};
use crate::log::{CosignedTreeHead, Head};
use crate::state::{Canonical, STATE_BYTES_MAX};
use crate::wire_layout;

/// Name of the [`Export`] in a node's data folder and in a pulled copy.
pub const EXPORT_FILE: &str = "export.bin";
/// Size of the parts in which a node serves its exported state. A shorter part is the last.
pub const EXPORT_PART_BYTES: usize = 1024 * 1024;

/// The state at a checkpoint, with the signatures that cover it. It contains no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Export {
    /// Its `state_root` is the hash of `state`.
    pub cosigned: CosignedTreeHead,
    /// The canonical bytes of the state.
    pub state: Vec<u8>,
}

wire_layout! {
    Export, label "DKMS-V1-EXPORT", max STATE_BYTES_MAX + CosignedTreeHead::BYTES_MAX + 64;
    cosigned: lp(CosignedTreeHead::BYTES_MAX),
    state: lp4(STATE_BYTES_MAX),
}

/// The operators' decision to begin a new lineage. It is the body of that lineage's first record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recover {
    /// Binds the document to one cluster.
    pub cluster_id: ClusterId,
    /// Number of the new lineage; that of the genesis is 0.
    pub lineage: u32,
    /// Head of the export, from which the log continues.
    pub head: Head,
    /// The newest cosigned head that survived. It authenticates the old records after `head`, which the new log does not contain.
    pub last_head: Head,
    /// The backup package in the export whose custodians deal.
    pub package: u32,
    /// Machines and addresses of the new nodes.
    pub seats: Vec<SeatGrant>,
    /// Revocations that apply before any node is admitted.
    pub revocations: Vec<Action>,
    /// The collateral in force at the start.
    pub collateral_id: [u8; 32],
    /// When the document was made. New collateral is verified at this time.
    pub made: UnixMillis,
    /// Latest time of the first beacon and of the custodians' deals.
    pub not_after: UnixMillis,
}

wire_layout! {
    Recover, label "DKMS-V1-RECOVER", max GENESIS_BYTES_MAX;
    cluster_id,
    lineage,
    head,
    last_head,
    package,
    seats,
    revocations,
    collateral_id,
    made,
    not_after,
}

impl Recover {
    /// SHA-256 of the encoding, by which operators and custodians name the document to each other.
    #[must_use]
    pub fn id(&self) -> [u8; 32] {
        sha256(&[&self.encode()])
    }

    /// The messages that each operator signs: the document, then each revocation, so that the state can keep it like any other.
    pub fn signed_messages(&self) -> impl Iterator<Item = Vec<u8>> {
        std::iter::once(self.encode()).chain(self.revocations.iter().map(Wire::encode))
    }
}

/// Everything that a new lineage starts from, beside the genesis document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryFile {
    /// The document.
    pub recover: Recover,
    /// Each operator's signatures over [`Recover::signed_messages`].
    pub signatures: BTreeMap<[u8; 32], Vec<[u8; 64]>>,
    /// The export that the document names.
    pub export: Export,
    /// [`Recover::last_head`] with its signatures.
    pub last_cosigned: CosignedTreeHead,
    /// The bundle that the document names; empty if it is the one in force in the export.
    pub collateral: Vec<u8>,
}

wire_layout! {
    RecoveryFile, label "DKMS-V1-RECFILE", max Export::BYTES_MAX + 4 * COLLATERAL_BYTES_MAX;
    recover: lp4(Recover::BYTES_MAX),
    signatures,
    export: lp4(Export::BYTES_MAX),
    last_cosigned: lp(CosignedTreeHead::BYTES_MAX),
    collateral: lp4(COLLATERAL_BYTES_MAX),
}

impl RecoveryFile {
    /// Adds the signatures of `operator`, which `sign` makes.
    pub fn sign(&mut self, operator: [u8; 32], sign: impl Fn(&[u8]) -> [u8; 64]) {
        self.signatures.insert(operator, self.recover.signed_messages().map(|message| sign(&message)).collect());
    }

    /// `SHA-256("DKMS-V1-LINEAGE" ‖ Recover ‖ signatures)`. It covers the signatures because those of revocations become part of the state.
    #[must_use]
    pub fn lineage_id(&self) -> ClusterId {
        let mut w = Writer::labelled("DKMS-V1-LINEAGE");
        self.recover.write(&mut w);
        self.signatures.put(&mut w);
        ClusterId(sha256(&[&w.into_bytes()]))
    }
}

/// Summary of a state, which an operator remembers in order to recognize a forged or an older export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Landmark {
    /// Number of the lineage.
    pub lineage: u32,
    /// Hash of the lineage's first node keys, from which all later signers follow.
    pub founders: [u8; 32],
    /// Number of applied governance actions.
    pub actions: u64,
    /// Number of leaves.
    pub size: u64,
    /// Log root at that size.
    pub log_root: [u8; 32],
    /// Log time at that size.
    pub log_time: UnixMillis,
}

wire_layout! {
    Landmark, label "DKMS-V1-LANDMARK", max 128;
    lineage,
    founders,
    actions,
    size,
    log_root,
    log_time,
}

macro_rules! canonical_fields {
    ($($type:ty),+) => {$(
        impl Field for $type {
            fn write_field(&self, w: &mut Writer) { self.put(w); }
            fn read_field(_: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> { Canonical::take(r) }
        }
    )+};
}
canonical_fields!(Vec<SeatGrant>, Vec<Action>, BTreeMap<[u8; 32], Vec<[u8; 64]>>);
