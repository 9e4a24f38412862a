//! Messages of node admission and key ceremonies.
//!
//! Owns: their layouts, and the hashes that identify a ceremony. Never: verifies a proof or a signature. Source: threshold.md §3.

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, sha256};
use crate::enums::enum_bytes;
use crate::genesis::AllowedNode;
use crate::ids::{ClusterId, Epoch, Generation, NodeIndex, Platform, RootTag, Seat};
use crate::limits::{CEREMONY_BODY_BYTES_MAX, EVIDENCE_BYTES_MAX, MEASUREMENT_BYTES_MAX, NODES_MAX};
use crate::wire_layout;

/// Kind of a ceremony message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum MessageKind {
    /// A node requests admission to its seat.
    Admit = 0x01,
    /// A future share holder publishes its encryption keys.
    Join = 0x02,
    /// A dealer commits to the hash of its Deal.
    Commit = 0x03,
    /// Commitments and encrypted sub-shares.
    Deal = 0x04,
    /// All sub-shares that the author received are valid.
    Ready = 0x05,
    /// The author proves that a dealer's sub-share is invalid.
    Complain = 0x06,
    /// The author has lost its share, or its secrets of the open attempt.
    Unready = 0x07,
    /// The author serves requests with its new share.
    Live = 0x08,
    /// The old share is erased.
    Erased = 0x09,
    /// A signer confirms that it verified the evidence of an Admit.
    Vouch = 0x0a,
    /// A custodian states that it can open its shares of a backup package.
    Prove = 0x0b,
    /// A dealer publishes 32 random bytes, which the evidence of every Join must cover.
    Challenge = 0x0c,
    /// Public key of an app's env key (threshold.md §2.5).
    EnvPub = 0x20,
}

enum_bytes! {
    MessageKind as "kind", else "unknown message kind";
    Admit, Join, Commit, Deal, Ready, Complain, Unready, Live, Erased, Vouch, Prove, Challenge, EnvPub,
}

/// `bd(b) = SHA-256("DKMS-V1-CBODY" ‖ b)`.
#[must_use]
pub fn body_digest(body: &[u8]) -> [u8; 32] {
    sha256(&[b"DKMS-V1-CBODY", body])
}

/// `key_hash = SHA-256("DKMS-V1-NODEKEY" ‖ node_key)`.
#[must_use]
pub fn key_hash(node_key: &[u8; 32]) -> [u8; 32] {
    sha256(&[b"DKMS-V1-NODEKEY", node_key])
}

/// A signed ceremony message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Determines the layout of `body`.
    pub kind: MessageKind,
    /// Author; 0 in an Admit.
    pub index: NodeIndex,
    /// Ceremony instance, `join_id` for a Challenge or a Join, zero for Admit and Vouch.
    pub inst: [u8; 32],
    /// Encoded body, such as an [`AdmitBody`] or a [`DealBody`].
    pub body: Vec<u8>,
    /// Ed25519 by the author's node key over [`Message::signed_bytes`].
    pub sig: [u8; 64],
}

impl Message {
    /// `"DKMS-V1-MSG" ‖ cluster_id ‖ kind ‖ i ‖ inst ‖ bd(body)`. For an Admit, [`AdmitBody::digest`] replaces `bd(body)`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let digest = if self.kind == MessageKind::Admit { AdmitBody::digest(&self.body) } else { body_digest(&self.body) };
        let mut w = Writer::labelled("DKMS-V1-MSG");
        w.raw(&cluster_id.0).u8(self.kind as u8).u16(self.index.0).raw(&self.inst).raw(&digest);
        w.into_bytes()
    }
}

wire_layout! {
    Message, label "DKMS-V1-CER", max CEREMONY_BODY_BYTES_MAX + 256;
    kind,
    index as "i",
    inst,
    body: lp4(CEREMONY_BODY_BYTES_MAX),
    sig,
}

/// Body of an Admit: `seat(2) ‖ node_key(32) ‖ incarnation(8) ‖ platform(1) ‖ lp(measurement) ‖ host(32) ‖ beacon_pos(8) ‖ beacon(32) ‖
/// SHA-256(evidence)(32) ‖ lp4(evidence)`. The state keeps the bodies of admitted nodes permanently, without the evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmitBody {
    /// The requested seat.
    pub seat: Seat,
    /// Ed25519 public key of the node.
    pub node_key: [u8; 32],
    /// Must exceed every earlier incarnation of the seat.
    pub incarnation: u64,
    /// Platform and measurement, which revocations are matched against. Each vouching node compares them with the evidence.
    pub node: AllowedNode,
    /// Host identity, which fills at most one seat. Each vouching node compares it with the device id of the evidence.
    pub host: [u8; 32],
    /// Position of a recent beacon; 0 at genesis.
    pub beacon_pos: u64,
    /// Value of that beacon; `cluster_id` at genesis.
    pub beacon: [u8; 32],
    /// Evidence with report data [`crate::binding::admit`].
    pub evidence: Vec<u8>,
}

impl Wire for AdmitBody {
    const BYTES_MAX: usize = CEREMONY_BODY_BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        w.u16(self.seat.0).raw(&self.node_key).u64(self.incarnation).u8(self.node.platform.byte()).lp(&self.node.measurement);
        w.raw(&self.host).u64(self.beacon_pos).raw(&self.beacon).raw(&sha256(&[&self.evidence])).lp4(&self.evidence);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let Admitted { seat, node_key, incarnation, node, host } = Admitted::read(r)?;
        let (beacon_pos, beacon, hash) = (r.u64("beacon_pos")?, r.array("beacon")?, r.array::<32>("evidence_hash")?);
        let evidence = r.lp4("evidence", EVIDENCE_BYTES_MAX)?.to_vec();
        if sha256(&[&evidence]) != hash {
            return Err(DecodeError::Field { field: "evidence", reason: "not that of its hash" });
        }
        Ok(Self { seat, node_key, incarnation, node, host, beacon_pos, beacon, evidence })
    }
}

fn read_node(r: &mut Reader<'_>) -> Result<AllowedNode, DecodeError> {
    Ok(AllowedNode { platform: Platform::read(r)?, measurement: r.lp("measurement", MEASUREMENT_BYTES_MAX)?.to_vec() })
}

/// The leading fields of an [`AdmitBody`], which describe the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admitted {
    /// The requested seat.
    pub seat: Seat,
    /// Ed25519 public key of the node.
    pub node_key: [u8; 32],
    /// Orders the successive nodes of the seat.
    pub incarnation: u64,
    /// Platform and measurement, which revocations are matched against.
    pub node: AllowedNode,
    /// Host identity, which fills at most one seat.
    pub host: [u8; 32],
}

impl Admitted {
    /// Decodes the fields from the body of an Admit, with or without its evidence.
    ///
    /// # Errors
    /// [`DecodeError`] names the field.
    pub fn of(body: &[u8]) -> Result<Self, DecodeError> {
        Self::read(&mut Reader::new(body))
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (seat, node_key, incarnation) = (Seat::read("seat", r)?, r.array("node_key")?, r.u64("incarnation")?);
        Ok(Self { seat, node_key, incarnation, node: read_node(r)?, host: r.array("host")? })
    }
}

impl AdmitBody {
    /// [`body_digest`] of the fields up to and including the evidence hash. Signatures and vouches cover this digest, so they stay valid
    /// when the evidence is removed.
    #[must_use]
    pub fn digest(body: &[u8]) -> [u8; 32] {
        body_digest(Self::before_evidence(body).unwrap_or(body))
    }

    /// Returns the body with empty evidence; the evidence hash remains. Bytes that are not an Admit body are returned unchanged.
    #[must_use]
    pub fn without_evidence(body: &[u8]) -> Vec<u8> {
        Self::before_evidence(body).map_or_else(|| body.to_vec(), |head| [head, &[0; 4]].concat())
    }

    fn before_evidence(body: &[u8]) -> Option<&[u8]> {
        let mut r = Reader::new(body);
        Admitted::read(&mut r).ok()?;
        r.take("beacon and evidence_hash", 8 + 32 + 32).ok()?;
        body.get(..body.len().checked_sub(r.remaining())?)
    }
}

/// Body of a Join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinBody {
    /// Position of a beacon at most 120 s old.
    pub beacon_pos: u64,
    /// Value of that beacon.
    pub beacon: [u8; 32],
    /// Encryption key (ristretto255) for each root, ascending.
    pub keys: Vec<(RootTag, [u8; 32])>,
    /// Evidence with report data [`crate::binding::join`].
    pub evidence: Vec<u8>,
}

impl Wire for JoinBody {
    const BYTES_MAX: usize = CEREMONY_BODY_BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        w.u64(self.beacon_pos).raw(&self.beacon).count1(self.keys.len());
        for (root, key) in &self.keys {
            w.u8(root.byte()).raw(key);
        }
        w.lp4(&self.evidence);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let beacon_pos = r.u64("beacon_pos")?;
        let beacon = r.array("beacon")?;
        let count = usize::from(r.u8("keys")?);
        let keys = r.list("keys", count, 33, |r| Ok((RootTag::read(r)?, r.array("ek")?)))?;
        ascending("keys", keys.iter().map(|(root, _)| *root))?;
        Ok(Self { beacon_pos, beacon, keys, evidence: r.lp4("evidence", EVIDENCE_BYTES_MAX)?.to_vec() })
    }
}

/// One encrypted sub-share of a Deal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DealtShare {
    /// Recipient.
    pub to: NodeIndex,
    /// `E_ij`, ristretto255.
    pub ephemeral: [u8; 32],
    /// ChaCha20-Poly1305 of the sub-share.
    pub ct: [u8; 48],
}

/// Body of a Deal. Points have the length of the root's group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DealBody {
    /// The `t` commitments `C_ik` to the dealer's polynomial.
    pub commitments: Vec<Vec<u8>>,
    /// Proof of possession `c ‖ z`: of the constant term in a key generation, else of the ephemeral keys.
    pub possession: ([u8; 32], [u8; 32]),
    /// Proof of authorship `c ‖ z` over all other fields: of the ephemeral keys in a key generation, else of the constant term. The Deals
    /// in a backup of release 0.2.0 have none.
    pub authorship: Option<([u8; 32], [u8; 32])>,
    /// Sub-shares, ascending by recipient.
    pub shares: Vec<DealtShare>,
}

impl DealBody {
    /// Encodes the body. The type is not [`Wire`] because decoding needs the size of a point.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.count2(self.commitments.len());
        for point in &self.commitments {
            w.raw(point);
        }
        for (c, z) in std::iter::once(&self.possession).chain(&self.authorship) {
            w.raw(c).raw(z);
        }
        w.count2(self.shares.len());
        for share in &self.shares {
            w.u16(share.to.0).raw(&share.ephemeral).raw(&share.ct);
        }
        w.into_bytes()
    }

    /// Decodes a Deal of a group whose points have `point_bytes` bytes.
    ///
    /// # Errors
    /// [`DecodeError`] names the field. Trailing bytes are refused.
    pub fn decode(bytes: &[u8], point_bytes: usize) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let count = usize::from(r.u16("commitments")?);
        if count == 0 || count > NODES_MAX {
            return Err(DecodeError::Field { field: "commitments", reason: "1 to 64 commitments" });
        }
        let commitments = r.list("commitments", count, point_bytes, |r| r.take("commitment", point_bytes).map(<[u8]>::to_vec))?;
        let possession = (r.array("c")?, r.array("z")?);
        // Only the length tells whether the second proof is there, because a sub-share has 82 bytes and a proof 64.
        let rest = bytes.len().saturating_sub(2 + count * point_bytes + 64);
        let authorship = if rest % 82 == 64 + 2 { Some((r.array("c")?, r.array("z")?)) } else { None };
        let count = usize::from(r.u16("shares")?);
        let shares = r.list("shares", count, 82, |r| {
            Ok(DealtShare { to: NodeIndex::read("j", r)?, ephemeral: r.array("ephemeral")?, ct: r.array("ct")? })
        })?;
        ascending("shares", shares.iter().map(|s| s.to))?;
        r.finish()?;
        Ok(Self { commitments, possession, authorship, shares })
    }
}

/// Body of a Ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadyBody {
    /// Transcript of the instance.
    pub transcript: [u8; 32],
    /// The holder's verification key.
    pub vk: Vec<u8>,
    /// Digest of the pairwise setup, zero where there is none.
    pub setup: [u8; 32],
}

wire_layout! {
    ReadyBody, max 160;
    transcript,
    vk: lp(64),
    setup,
}

/// Body of a Complain. It reveals the key shared with one dealer, with a proof, so that every node can check the sub-share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComplainBody {
    /// The accused dealer.
    pub dealer: NodeIndex,
    /// `K = dk_j·E_ij`.
    pub shared: [u8; 32],
    /// Challenge of the proof.
    pub c: [u8; 32],
    /// Response of the proof.
    pub s: [u8; 32],
}

wire_layout! {
    ComplainBody, max 98;
    dealer,
    shared as "K",
    c,
    s,
}

/// Kind of ceremony.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum CeremonyKind {
    /// Distributed key generation.
    Dkg = b'D',
    /// Resharing.
    Reshare = b'R',
    /// Backup to the custodians.
    Backup = b'B',
    /// Recovery from the custodians.
    Recovery = b'V',
}

enum_bytes!(CeremonyKind as "what", else "unknown ceremony"; Dkg, Reshare, Backup, Recovery);

impl CeremonyKind {
    /// The name in logs and in the status document.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Dkg => "key generation",
            Self::Reshare => "resharing",
            Self::Backup => "backup",
            Self::Recovery => "recovery",
        }
    }
}

/// Command that opens an attempt of a ceremony.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Open {
    /// Generation of the roots.
    pub generation: Generation,
    /// Kind of ceremony.
    pub what: CeremonyKind,
    /// Epoch it starts from; 0 in a DKG.
    pub old_epoch: Epoch,
    /// Epoch it leads to.
    pub new_epoch: Epoch,
    /// Attempt number, from 1.
    pub attempt: u32,
    /// Threshold of the new sharing.
    pub t: u16,
    /// Roots, ascending.
    pub roots: Vec<RootTag>,
    /// Dealers, ascending.
    pub dealers: Vec<NodeIndex>,
    /// Holders, ascending.
    pub holders: Vec<NodeIndex>,
}

impl Open {
    /// `join_id = SHA-256("DKMS-V1-JOINID" ‖ cluster_id ‖ Open)`.
    #[must_use]
    pub fn join_id(&self, cluster_id: &ClusterId) -> [u8; 32] {
        sha256(&[b"DKMS-V1-JOINID", &cluster_id.0, &self.encode()])
    }
}

fn indices(field: &'static str, r: &mut Reader<'_>) -> Result<Vec<NodeIndex>, DecodeError> {
    let count = usize::from(r.u16(field)?);
    if count == 0 || count > NODES_MAX {
        return Err(DecodeError::Field { field, reason: "1 to 64 nodes" });
    }
    let list = r.list(field, count, 2, |r| NodeIndex::read("i", r))?;
    if list.iter().any(|i| i.0 == 0) {
        return Err(DecodeError::Field { field, reason: "index 0 is the place of the secret" });
    }
    ascending(field, list.iter())?;
    Ok(list)
}

impl Wire for Open {
    const BYTES_MAX: usize = 64 + 4 * NODES_MAX + 8;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-STEP")
            .u8(0x01)
            .u32(self.generation.0)
            .u8(self.what as u8)
            .u64(self.old_epoch.0)
            .u64(self.new_epoch.0)
            .u32(self.attempt)
            .u16(self.t)
            .count1(self.roots.len());
        for root in &self.roots {
            w.u8(root.byte());
        }
        w.count2(self.dealers.len());
        for i in &self.dealers {
            w.u16(i.0);
        }
        w.count2(self.holders.len());
        for i in &self.holders {
            w.u16(i.0);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-STEP")?;
        if r.u8("step")? != 0x01 {
            return Err(DecodeError::Field { field: "step", reason: "not an Open" });
        }
        let generation = Generation::read("generation", r)?;
        let what = CeremonyKind::read(r)?;
        let (old_epoch, new_epoch) = (Epoch::read("old_epoch", r)?, Epoch::read("new_epoch", r)?);
        let (attempt, t) = (r.u32("attempt")?, r.u16("t")?);
        let count = usize::from(r.u8("roots")?);
        let roots = r.list("roots", count, 1, RootTag::read)?;
        ascending("roots", roots.iter())?;
        if roots.is_empty() {
            return Err(DecodeError::Field { field: "roots", reason: "at least one root" });
        }
        Ok(Self {
            generation,
            what,
            old_epoch,
            new_epoch,
            attempt,
            t,
            roots,
            dealers: indices("dealers", r)?,
            holders: indices("holders", r)?,
        })
    }
}

/// A step after `Open`. The byte 0x05 is reserved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum StepKind {
    /// The new sharing is in force, or the backup package is complete.
    Switched = 0x02,
    /// The shares of all earlier epochs are to be erased.
    Finalized = 0x03,
    /// The attempt ended without effect.
    Aborted = 0x04,
}

enum_bytes!(StepKind as "step", else "unknown step"; Switched, Finalized, Aborted);

/// Command that advances or ends an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The transition to make.
    pub kind: StepKind,
    /// [`Open::join_id`] of the attempt.
    pub join_id: [u8; 32],
    /// In an abort, the participants that were silent or whose evidence the leader rejects, ascending. This proves nothing; it only delays
    /// their next attempt.
    pub blamed: Vec<NodeIndex>,
}

impl Wire for Step {
    const BYTES_MAX: usize = 64 + 2 * NODES_MAX;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-STEP").u8(self.kind as u8).raw(&self.join_id).count2(self.blamed.len());
        for i in &self.blamed {
            w.u16(i.0);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-STEP")?;
        let (kind, join_id, count) = (StepKind::read(r)?, r.array("join_id")?, r.count2("blamed", NODES_MAX)?);
        let blamed = r.list("blamed", count, 2, |r| NodeIndex::read("i", r))?;
        ascending("blamed", blamed.iter())?;
        Ok(Self { kind, join_id, blamed })
    }
}

/// Body of a Live. One message covers all roots; its `inst` is that of root `prf`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveBody {
    /// The epoch whose shares the author uses.
    pub epoch: Epoch,
    /// SHA-256 over the transcripts of its roots, in their order.
    pub transcripts: [u8; 32],
}

wire_layout! {
    LiveBody, max 40;
    epoch,
    transcripts,
}

/// A holder in [`inst`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InstHolder {
    /// Share index of the holder.
    pub index: NodeIndex,
    /// [`key_hash`] of its node key.
    pub key_hash: [u8; 32],
    /// Its encryption key for this root.
    pub ek: [u8; 32],
}

/// Identifier of a ceremony instance: the part of an attempt that concerns one root. `holders` must ascend by index.
#[must_use]
pub fn inst(cluster_id: &ClusterId, open: &Open, root: RootTag, holders: &[InstHolder]) -> [u8; 32] {
    let mut w = Writer::labelled("DKMS-V1-INST");
    w.raw(&cluster_id.0)
        .u32(open.generation.0)
        .u8(open.what as u8)
        .u8(root.byte())
        .u64(open.old_epoch.0)
        .u64(open.new_epoch.0)
        .u32(open.attempt)
        .u16(open.t)
        .count2(open.dealers.len());
    for i in &open.dealers {
        w.u16(i.0);
    }
    w.count2(holders.len());
    for holder in holders {
        w.u16(holder.index.0).raw(&holder.key_hash).raw(&holder.ek);
    }
    sha256(&[&w.into_bytes()])
}
