//! Generations of the roots: the move of apps to a new one, and the statements by which a guest follows from its pin.
//!
//! Source: ADR 0059.

use std::collections::BTreeSet;

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, sha256};
use crate::enums::enum_bytes;
use crate::ids::{AppId, ClusterId, Generation, NodeIndex};
use crate::limits::POLICY_BYTES_MAX;
use crate::{enum_names, wire_layout};

/// Most apps that one move may leave behind.
pub const PINNED_MAX: usize = (POLICY_BYTES_MAX - 39) / 20;
/// The bit beside a move's pace which says that a public key follows.
const HAS_KEY: u8 = 0x80;
/// Most successors in one answer.
pub const SUCCESSORS_MAX: usize = 255;

/// The treatment of guests that are running when their apps move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Pace {
    /// They keep getting the keys and certificates of the old generation.
    NextBoot = 1,
    /// The old generation serves only guests that boot, which need it to open their data.
    AtOnce = 2,
}

enum_names!(Pace: NextBoot => "next-boot", AtOnce => "at-once",);
enum_bytes!(Pace as "pace", else "unknown pace");

/// Body of [`crate::governance::ActionKind::MoveApps`]: `generation(4) ‖ 0x80 + pace(1) ‖ pk_prf(32) ‖ count(2) ‖ { app_id(20) }* ascending`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The generation whose keys apps get from now on.
    pub generation: Generation,
    /// The public key of that generation's root `prf`. Nodes that a host keeps in a past state can replay the operators' actions, and
    /// generate roots of their own under the same number, but not under this key.
    ///
    /// `None` only in a backup of 0.2.0, whose moves lack the key and the bit `0x80`.
    pub pk_prf: Option<[u8; 32]>,
    /// What running guests still get.
    pub pace: Pace,
    /// The apps that stay with the generation before.
    pub pinned: BTreeSet<AppId>,
}

impl Wire for Move {
    const BYTES_MAX: usize = POLICY_BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        w.u32(self.generation.0);
        match &self.pk_prf {
            Some(pk_prf) => w.u8(HAS_KEY | self.pace.byte()).raw(pk_prf),
            None => w.u8(self.pace.byte()),
        };
        w.count2(self.pinned.len());
        self.pinned.iter().for_each(|app_id| _ = w.raw(&app_id.0));
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (generation, flags) = (Generation::read("generation", r)?, r.u8("pace")?);
        let pace = Pace::from_byte(flags & !HAS_KEY).ok_or(DecodeError::Field { field: "pace", reason: "unknown pace" })?;
        let pk_prf = (flags & HAS_KEY != 0).then(|| r.array("pk_prf")).transpose()?;
        // A move of 0.2.0 has room for two more apps.
        let count = r.count2("pinned", if pk_prf.is_some() { PINNED_MAX } else { PINNED_MAX + 2 })?;
        let pinned = r.list("pinned", count, 20, |r| AppId::read("app_id", r))?;
        ascending("pinned", pinned.iter())?;
        Ok(Self { generation, pk_prf, pace, pinned: pinned.into_iter().collect() })
    }
}

/// The public keys of one generation: `prf(32) ‖ lp(ca) ‖ id(33)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicRoots {
    /// A ristretto255 element.
    pub prf: [u8; 32],
    /// Ed25519 (32 bytes), or P-256 in SEC1 compressed form (33 bytes).
    pub ca: Vec<u8>,
    /// secp256k1, SEC1 compressed.
    pub id: [u8; 33],
}

wire_layout! {
    PublicRoots, max 100;
    prf,
    ca: lp(33),
    id,
}

impl PublicRoots {
    /// `SHA-256("DKMS-V1-ROOTS" ‖ PublicRoots)`, by which the generation before names these keys.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        sha256(&[b"DKMS-V1-ROOTS", &self.encode()])
    }
}

/// A node's answer about generations: `of_app(4) ‖ of_ca(4) ‖ count(1) ‖ { PublicRoots ‖ sig(64) }*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Succession {
    /// The generation of the app that was asked about. Only the answering node vouches for it.
    pub of_app: Generation,
    /// The generation whose root CA the nodes present. Only the answering node vouches for it.
    pub of_ca: Generation,
    /// The generations after the one that was asked about, each with the signature of the root CA before it.
    pub successors: Vec<(PublicRoots, [u8; 64])>,
}

impl Wire for Succession {
    const BYTES_MAX: usize = 9 + (PublicRoots::BYTES_MAX + 64) * SUCCESSORS_MAX;
    fn write(&self, w: &mut Writer) {
        w.u32(self.of_app.0).u32(self.of_ca.0).count1(self.successors.len());
        self.successors.iter().for_each(|(roots, sig)| _ = w.value(roots).raw(sig));
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (of_app, of_ca) = (Generation::read("of_app", r)?, Generation::read("of_ca", r)?);
        let count = r.count1("successors", SUCCESSORS_MAX)?;
        Ok(Self { of_app, of_ca, successors: r.list("successors", count, 131, |r| Ok((PublicRoots::read(r)?, r.array("sig")?)))? })
    }
}

/// The word of two nodes that their authorities have advanced an app to an epoch: `app_id(20) ‖ app_epoch(4) ‖ { i(2) ‖ sig(64) }{2}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppEpochProof {
    /// The app.
    pub app_id: AppId,
    /// An epoch that the app has reached.
    pub app_epoch: u32,
    /// Ed25519 signatures by node keys over [`AppEpochProof::signed_bytes`].
    pub signatures: [(NodeIndex, [u8; 64]); 2],
}

impl AppEpochProof {
    /// `"DKMS-V1-APPEPOCH" ‖ cluster_id(32) ‖ app_id(20) ‖ app_epoch(4)`.
    #[must_use]
    pub fn signed_bytes(cluster_id: &ClusterId, app_id: &AppId, app_epoch: u32) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-APPEPOCH");
        w.raw(&cluster_id.0).raw(&app_id.0).u32(app_epoch);
        w.into_bytes()
    }
}

impl Wire for AppEpochProof {
    const BYTES_MAX: usize = 156;
    fn write(&self, w: &mut Writer) {
        w.raw(&self.app_id.0).u32(self.app_epoch);
        self.signatures.iter().for_each(|(index, sig)| _ = w.u16(index.0).raw(sig));
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (app_id, app_epoch) = (AppId::read("app_id", r)?, r.u32("app_epoch")?);
        let mut signature = || Ok::<_, DecodeError>((NodeIndex(r.u16("i")?), r.array("sig")?));
        Ok(Self { app_id, app_epoch, signatures: [signature()?, signature()?] })
    }
}

/// Writes a tag below 0x80 and, unless it is 0, an app epoch: `tag(1)`, or `(0x80 + tag)(1) ‖ app_epoch(4)`. Values of app epoch 0 thus keep
/// the bytes that they had in format 1.
pub(crate) fn write_tag(w: &mut Writer, tag: u8, app_epoch: u32) -> &mut Writer {
    if app_epoch == 0 { w.u8(tag) } else { w.u8(0x80 | tag).u32(app_epoch) }
}

/// Reads the output of [`write_tag`]. Only the tags in `extensible` may have an app epoch.
pub(crate) fn read_tag(field: &'static str, r: &mut Reader<'_>, extensible: &[u8]) -> Result<(u8, u32), DecodeError> {
    let tag = r.u8(field)?;
    if tag < 0x80 || !extensible.contains(&(tag & 0x7f)) {
        return Ok((tag, 0));
    }
    Ok((tag & 0x7f, read_app_epoch(r)?))
}

/// Reads an app epoch that is written only if it is not 0.
pub(crate) fn read_app_epoch(r: &mut Reader<'_>) -> Result<u32, DecodeError> {
    Some(r.u32("app_epoch")?).filter(|epoch| *epoch > 0).ok_or(DecodeError::Field { field: "app_epoch", reason: "0 is left out" })
}
