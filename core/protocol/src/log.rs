//! Records, tree heads and beacons of the audit log.
//!
//! Never: computes the Merkle tree or verifies a signature (crate `audit` does). Source: threshold.md §2.6.

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, sha256};
use crate::enum_names;
use crate::enums::enum_bytes;
use crate::ids::{ClusterId, Epoch, NodeIndex, UnixMillis};
use crate::layout::impl_field;
use crate::limits::NODES_MAX;
use crate::wire_layout;

/// Kind of a log record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum RecordKind {
    /// The genesis document.
    Genesis = 1,
    /// A beacon.
    Beacon = 2,
    /// A release intent.
    Intent = 3,
    /// Admit or Vouch.
    Admission = 4,
    /// A ceremony message or step.
    Ceremony = 5,
    /// A governance entry.
    Governance = 6,
    /// Pinned collateral.
    Collateral = 7,
    /// Env attempt or key.
    Env = 8,
    /// A stored signature.
    Signature = 9,
    /// A chain view.
    ChainView = 10,
    /// A checkpoint.
    Checkpoint = 11,
    /// An app adopted under the delegation.
    Adoption = 12,
    /// A coordinator's signature over the intents that follow.
    Coordinator = 13,
    /// The document that begins a new lineage.
    Recover = 14,
    /// The removal of a seat from the signers.
    Retirement = 15,
    /// A node's statement of its build's format, or the switch to a format.
    Upgrade = 16,
    /// The word of two nodes that an app has reached an epoch.
    AppEpoch = 17,
    /// New signing keys of the nodes.
    Renewal = 18,
}

enum_names! {
    RecordKind:
    Genesis => "genesis",
    Beacon => "beacon",
    Intent => "intent",
    Admission => "admission",
    Ceremony => "ceremony",
    Governance => "governance",
    Collateral => "collateral",
    Env => "env",
    Signature => "signature",
    ChainView => "chain-view",
    Checkpoint => "checkpoint",
    Adoption => "adoption",
    Coordinator => "coordinator",
    Recover => "recover",
    Retirement => "retirement",
    Upgrade => "upgrade",
    AppEpoch => "app-epoch",
    Renewal => "renewal",
}
enum_bytes!(RecordKind as "kind", else "reserved record kind");

/// One leaf's record, 71 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record {
    /// Leaf number, from 0.
    pub pos: u64,
    /// Log time after applying.
    pub log_time: UnixMillis,
    /// Epoch of the newest generation after applying.
    pub epoch: Epoch,
    /// Determines the layout of the body.
    pub kind: RecordKind,
    /// 0 if the command was applied, else the refusal code.
    pub outcome: u16,
    /// Hash of the body.
    pub body_hash: [u8; 32],
}

/// Encoded length of a [`Record`].
pub const RECORD_BYTES: usize = 71;

/// `body_hash = SHA-256("DKMS-V1-BODY" ‖ kind(1) ‖ body)`.
#[must_use]
pub fn body_hash(kind: RecordKind, body: &[u8]) -> [u8; 32] {
    sha256(&[b"DKMS-V1-BODY", &[kind as u8], body])
}

impl Record {
    /// `leaf = SHA-256(0x00 ‖ record)`.
    #[must_use]
    pub fn leaf(&self) -> [u8; 32] {
        sha256(&[&[0], &self.encode()])
    }
}

wire_layout! {
    Record, label "DKMS-V1-REC", max RECORD_BYTES;
    pos,
    log_time,
    epoch,
    kind,
    outcome,
    body_hash,
}

/// Tree head: size and root hash of the log. A node signs it after it has applied that many leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Head {
    /// Version of the signer list.
    pub members_version: u64,
    /// Number of leaves.
    pub size: u64,
    /// Merkle root.
    pub log_root: [u8; 32],
    /// State root at checkpoint positions, zero elsewhere.
    pub state_root: [u8; 32],
}

impl Head {
    /// The bytes that a node key signs.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-HEAD");
        w.raw(&cluster_id.0);
        self.write(&mut w);
        w.into_bytes()
    }
}

impl_field!(Head);

wire_layout! {
    Head, max 80;
    members_version,
    size,
    log_root,
    state_root,
}

/// Tree head with the signature of one node, which sends it to all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignedTreeHead {
    /// The signed content.
    pub head: Head,
    /// The signing node.
    pub index: NodeIndex,
    /// Ed25519 by its node key over [`Head::signed_bytes`].
    pub sig: [u8; 64],
}

wire_layout! {
    SignedTreeHead, label "DKMS-V1-SHEAD", max 160;
    head,
    index as "i",
    sig,
}

/// Tree head with the signatures of several nodes. Decoding checks neither the signatures nor the quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CosignedTreeHead {
    /// The signed content.
    pub head: Head,
    /// Ed25519 signatures over [`Head::signed_bytes`], ascending by signer.
    pub signatures: Vec<(NodeIndex, [u8; 64])>,
}

impl Wire for CosignedTreeHead {
    const BYTES_MAX: usize = 128 + 66 * NODES_MAX * 2;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-CERT").value(&self.head).count2(self.signatures.len());
        for (index, sig) in &self.signatures {
            w.u16(index.0).raw(sig);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-CERT")?;
        let head = Head::read(r)?;
        let count = usize::from(r.u16("signatures")?);
        let signatures = r.list("signatures", count, 66, |r| Ok((NodeIndex::read("i", r)?, r.array("sig")?)))?;
        ascending("signatures", signatures.iter().map(|(i, _)| *i))?;
        Ok(Self { head, signatures })
    }
}

/// Signed clock reading of one voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reading {
    /// Position of the latest beacon, 0 before the first.
    pub prev_beacon_pos: u64,
    /// Value of that beacon; the cluster id before the first.
    pub prev_beacon: [u8; 32],
    /// The signing node.
    pub index: NodeIndex,
    /// Its wall clock.
    pub unix_ms: UnixMillis,
    /// Makes the next beacon unpredictable.
    pub rand: [u8; 32],
    /// Ed25519 by the node key over [`Reading::signed_bytes`].
    pub sig: [u8; 64],
}

/// Encoded length of a [`Reading`] inside a [`BeaconBody`]. The cluster id is part of the encoding.
pub const READING_BYTES: usize = 13 + 32 + 8 + 32 + 2 + 8 + 32 + 64;

impl Reading {
    /// The bytes that the node key signs: the encoding without `sig`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-CLOCK");
        w.raw(&cluster_id.0).u64(self.prev_beacon_pos).raw(&self.prev_beacon).u16(self.index.0).u64(self.unix_ms.0).raw(&self.rand);
        w.into_bytes()
    }

    /// The whole encoding.
    #[must_use]
    pub fn encode(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut bytes = self.signed_bytes(cluster_id);
        bytes.extend_from_slice(&self.sig);
        bytes
    }

    /// Decodes one reading; the cluster id is returned beside it, for the caller to compare.
    ///
    /// # Errors
    /// [`DecodeError`] names the field.
    pub fn read(r: &mut Reader<'_>) -> Result<(ClusterId, Self), DecodeError> {
        r.label("DKMS-V1-CLOCK")?;
        let cluster_id = ClusterId::read("cluster_id", r)?;
        Ok((
            cluster_id,
            Self {
                prev_beacon_pos: r.u64("prev_beacon_pos")?,
                prev_beacon: r.array("prev_beacon")?,
                index: NodeIndex::read("i", r)?,
                unix_ms: UnixMillis::read("unix_ms", r)?,
                rand: r.array("rand")?,
                sig: r.array("sig")?,
            },
        ))
    }
}

/// Body of a beacon: readings by ascending index, all of one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeaconBody {
    /// Cluster of every reading.
    pub cluster_id: ClusterId,
    /// At least one reading.
    pub readings: Vec<Reading>,
}

impl Wire for BeaconBody {
    const BYTES_MAX: usize = 2 + READING_BYTES * NODES_MAX;
    fn write(&self, w: &mut Writer) {
        w.count2(self.readings.len());
        for reading in &self.readings {
            w.raw(&reading.encode(&self.cluster_id));
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = usize::from(r.u16("readings")?);
        let rows = r.list("readings", count, READING_BYTES, Reading::read)?;
        let Some((cluster_id, _)) = rows.first() else {
            return Err(DecodeError::Field { field: "readings", reason: "at least one reading" });
        };
        let cluster_id = *cluster_id;
        if rows.iter().any(|(id, _)| *id != cluster_id) {
            return Err(DecodeError::Field { field: "cluster_id", reason: "one cluster for all readings" });
        }
        let readings: Vec<Reading> = rows.into_iter().map(|(_, reading)| reading).collect();
        ascending("readings", readings.iter().map(|x| x.index))?;
        Ok(Self { cluster_id, readings })
    }
}
