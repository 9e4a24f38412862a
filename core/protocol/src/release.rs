//! Messages of a key release.
//!
//! A client sends a [`ReleaseRequest`]. The coordinator forwards it to the share holders in an [`Ask`], and has its [`Intent`] committed.
//! After [`Go`], each holder returns a [`PartialPlain`] sealed as an [`Out`]. Source: threshold.md §1.1, §2.2, §2.3.

use zeroize::Zeroizing;

use crate::authorization::{LaunchTicket, TICKET_BYTES_MAX};
use crate::codec::{DecodeError, Reader, Wire, Writer, sha256};
use crate::enum_names;
use crate::enums::enum_bytes;
use crate::file::WrappedKey;
use crate::generation::{read_tag, write_tag};
use crate::ids::{AppId, ClusterId, Epoch, Generation, NodeIndex};
use crate::limits::{EVIDENCE_BYTES_MAX, KEY_REQUESTS_MAX, PATH_BYTES_MAX, RELEASE_REQUEST_BYTES_MAX, SPKI_BYTES_MAX};
use crate::possession::{POSSESSION_BYTES_MAX, Possession};
use crate::wire_layout;

/// Kind of key (threshold.md §1.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum KeyClass {
    /// Disk key of an instance.
    Disk = 1,
    /// X25519 key of the encrypted environment.
    Env = 2,
    /// secp256k1 app key.
    K256 = 3,
    /// Application-defined secret, selected by a path.
    Custom = 4,
    /// P-256 key of the app CA.
    P256 = 5,
    /// The key that opens one sealed file. It comes from root `enc`, and all others from root `prf`.
    File = 6,
}

enum_names! {
    KeyClass:
    Disk => "disk",
    Env => "env",
    K256 => "k256",
    Custom => "custom",
    P256 => "p256",
    File => "file",
}
enum_bytes!(KeyClass as "class", else "reserved key class");

impl KeyClass {
    /// The classes of derived keys, which policies list and app epochs rotate.
    pub const DERIVED: [Self; 5] = [Self::Disk, Self::Env, Self::K256, Self::Custom, Self::P256];
}

/// One requested key of the app that the [`ReleaseRequest`] names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRequest {
    /// Kind of key.
    pub class: KeyClass,
    /// Instance id (disk), path (custom), [`WrappedKey`] (file), else empty.
    pub ctx: Vec<u8>,
    /// The number of rotations of the app's keys. All keys of one request have the same.
    pub app_epoch: u32,
}

impl KeyRequest {
    /// Creates a key request of app epoch 0.
    ///
    /// # Errors
    /// [`DecodeError::Field`] unless `ctx` fits the class: 0 or 20 bytes for disk, 1 to 1024 bytes of UTF-8 for custom, a
    /// [`WrappedKey`] for file, else empty.
    pub fn new(class: KeyClass, ctx: Vec<u8>) -> Result<Self, DecodeError> {
        let right = match class {
            KeyClass::Disk => ctx.is_empty() || ctx.len() == 20,
            KeyClass::Custom => !ctx.is_empty() && ctx.len() <= PATH_BYTES_MAX && std::str::from_utf8(&ctx).is_ok(),
            KeyClass::Env | KeyClass::K256 | KeyClass::P256 => ctx.is_empty(),
            KeyClass::File => WrappedKey::decode(&ctx).map(|_| true)?,
        };
        if right {
            Ok(Self { class, ctx, app_epoch: 0 })
        } else {
            Err(DecodeError::Field { field: "ctx", reason: "does not fit the key class" })
        }
    }

    /// The request for the key of a sealed file.
    pub fn for_file(wrapped: &WrappedKey) -> Self {
        Self { class: KeyClass::File, ctx: wrapped.encode(), app_epoch: 0 }
    }

    /// The wrapped key in a request of class file; `None` for a derived key.
    pub fn wrapped_key(&self) -> Option<WrappedKey> {
        (self.class == KeyClass::File).then(|| WrappedKey::decode(&self.ctx).ok())?
    }

    /// `lp(ctx)`, and `app_epoch(4)` unless that is 0.
    fn write_context(&self, w: &mut Writer) {
        w.lp(&self.ctx);
        if self.app_epoch > 0 {
            w.u32(self.app_epoch);
        }
    }

    /// `ctx_hash = SHA-256("DKMS-V1-CTX" ‖ lp(ctx))`. An app epoch above 0 is appended in four bytes.
    #[must_use]
    pub fn ctx_hash(&self) -> [u8; 32] {
        let mut w = Writer::labelled("DKMS-V1-CTX");
        self.write_context(&mut w);
        sha256(&[&w.into_bytes()])
    }

    /// PRF input `x` (threshold.md §1.1).
    #[must_use]
    pub fn prf_input(&self, cluster_id: &ClusterId, app_id: &AppId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-TPRF");
        w.raw(&cluster_id.0).u8(self.class.byte()).lp(&app_id.0);
        self.write_context(&mut w);
        w.into_bytes()
    }
}

/// Release mode, which determines the party that combines the partials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Mode {
    /// Client mode: the client combines them.
    Client = 0x43,
    /// Legacy mode: the node that terminates the guest's TLS connection combines them.
    Legacy = 0x4c,
    /// Env-key mode: the node that an env attempt selects combines them.
    Env = 0x45,
}

enum_names! {
    Mode:
    Client => "client",
    Legacy => "legacy",
    Env => "env",
}
enum_bytes!(Mode as "mode", else "unknown mode");

/// Whether an X25519 key has low order (RFC 7748 §6.1). Every shared secret with such a key is zero, so anybody could decrypt.
pub(crate) fn is_low_order(mut u: [u8; 32]) -> bool {
    // Orders 1, 2, 4, and both of order 8; then p − 1 (order 4 of the twist), p and p + 1: not canonical forms of 0 and 1.
    const LOW: [[u8; 32]; 7] = [
        [0; 32],
        [1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        [
            0xe0, 0xeb, 0x7a, 0x7c, 0x3b, 0x41, 0xb8, 0xae, 0x16, 0x56, 0xe3, 0xfa, 0xf1, 0x9f, 0xc4, 0x6a, 0xda, 0x09, 0x8d, 0xeb, 0x9c,
            0x32, 0xb1, 0xfd, 0x86, 0x62, 0x05, 0x16, 0x5f, 0x49, 0xb8, 0x00,
        ],
        [
            0x5f, 0x9c, 0x95, 0xbc, 0xa3, 0x50, 0x8c, 0x24, 0xb1, 0xd0, 0xb1, 0x55, 0x9c, 0x83, 0xef, 0x5b, 0x04, 0x44, 0x5c, 0xc4, 0x58,
            0x1c, 0x8e, 0x86, 0xd8, 0x22, 0x4e, 0xdd, 0xd0, 0x9f, 0x11, 0x57,
        ],
        near_p(0xec),
        near_p(0xed),
        near_p(0xee),
    ];
    // X25519 ignores the top bit.
    u[31] &= 0x7f;
    LOW.contains(&u)
}

/// `2^255 − 256 + first`, little-endian: `p` is `near_p(0xed)`.
const fn near_p(first: u8) -> [u8; 32] {
    let mut bytes = [0xff; 32];
    bytes[0] = first;
    bytes[31] = 0x7f;
    bytes
}

/// Request for keys of one app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseRequest {
    /// The cluster that the request is for.
    pub cluster_id: ClusterId,
    /// Generation of the root.
    pub generation: Generation,
    /// Position of a beacon at most 120 s old.
    pub beacon_pos: u64,
    /// Value of that beacon.
    pub beacon: [u8; 32],
    /// Determines the party that combines the partials.
    pub mode: Mode,
    /// Identifies the evidence ([`crate::binding::evidence_hash`]).
    pub evidence_hash: [u8; 32],
    /// One-time X25519 key that partials are sealed to.
    pub epk: [u8; 32],
    /// Random value that makes each request unique.
    pub nonce: [u8; 32],
    /// The app that all requested keys belong to.
    pub app_id: AppId,
    /// 1 to 16 key requests, without duplicates. One of class file stands alone, because a partial is made with one share.
    pub key_requests: Vec<KeyRequest>,
}

/// The first bytes of the nonce of a guest that wants its app's current generation and no older one. As with the downgrade protection of
/// TLS 1.3, older nodes ignore them, and nobody can strip them.
pub const WANTS_CURRENT: [u8; 8] = *b"CURRENT\x01";

impl ReleaseRequest {
    /// `req_hash = SHA-256(ReleaseRequest)`.
    #[must_use]
    pub fn req_hash(&self) -> [u8; 32] {
        sha256(&[&self.encode()])
    }

    /// The wrapped key, if this request opens a sealed file.
    pub fn wrapped_key(&self) -> Option<WrappedKey> {
        self.key_requests.iter().find_map(KeyRequest::wrapped_key)
    }

    /// The app epoch of all requested keys.
    #[must_use]
    pub fn app_epoch(&self) -> u32 {
        self.key_requests.first().map_or(0, |key_request| key_request.app_epoch)
    }

    /// The intent that this request leads to. `coordinator` is 0 in client mode.
    #[must_use]
    pub fn intent(&self, coordinator: NodeIndex) -> Intent {
        Intent {
            req_hash: self.req_hash(),
            evidence_hash: self.evidence_hash,
            generation: self.generation,
            mode: self.mode,
            coordinator,
            beacon_pos: self.beacon_pos,
            app_id: self.app_id,
            key_requests: self.key_requests.iter().map(|key_request| (key_request.class, key_request.ctx_hash())).collect(),
        }
    }
}

impl Wire for ReleaseRequest {
    const BYTES_MAX: usize = RELEASE_REQUEST_BYTES_MAX;

    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-RELREQ")
            .raw(&self.cluster_id.0)
            .u32(self.generation.0)
            .u64(self.beacon_pos)
            .raw(&self.beacon)
            .u8(self.mode as u8)
            .raw(&self.evidence_hash)
            .raw(&self.epk)
            .raw(&self.nonce)
            .count1(self.key_requests.len());
        for key_request in &self.key_requests {
            write_tag(w, key_request.class.byte(), key_request.app_epoch).lp(&self.app_id.0).lp(&key_request.ctx);
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-RELREQ")?;
        let cluster_id = ClusterId::read("cluster_id", r)?;
        let generation = Generation::read("generation", r)?;
        let beacon_pos = r.u64("beacon_pos")?;
        let beacon = r.array("beacon")?;
        let mode = Mode::read(r)?;
        let evidence_hash = r.array("evidence_hash")?;
        let epk: [u8; 32] = r.array("epk")?;
        if is_low_order(epk) {
            return Err(DecodeError::Field { field: "epk", reason: "zero or low order" });
        }
        let nonce = r.array("nonce")?;
        let count = usize::from(r.u8("key requests")?);
        if count == 0 || count > KEY_REQUESTS_MAX {
            return Err(DecodeError::Field { field: "key requests", reason: "1 to 16 key requests" });
        }
        let rows = r.list("key requests", count, 25, |r| {
            let (class, app_epoch) = read_tag("class", r, &KeyClass::DERIVED.map(KeyClass::byte))?;
            let class = KeyClass::read(&mut Reader::new(&[class]))?;
            let app: [u8; 20] = r.lp("app_id", 20)?.try_into().map_err(|_| DecodeError::Field { field: "app_id", reason: "20 bytes" })?;
            let ctx = r.lp("ctx", if class == KeyClass::File { WrappedKey::BYTES_MAX } else { PATH_BYTES_MAX })?.to_vec();
            Ok((AppId(app), KeyRequest { app_epoch, ..KeyRequest::new(class, ctx)? }))
        })?;
        let Some((app_id, first)) = rows.first() else {
            return Err(DecodeError::Field { field: "key requests", reason: "1 to 16 key requests" });
        };
        if rows.iter().any(|(_, key_request)| key_request.app_epoch != first.app_epoch) {
            return Err(DecodeError::Field { field: "app_epoch", reason: "one app epoch for all key requests" });
        }
        if rows.len() > 1 && rows.iter().any(|(_, key_request)| key_request.class == KeyClass::File) {
            return Err(DecodeError::Field { field: "key requests", reason: "the key of a file is requested alone" });
        }
        let app_id = *app_id;
        if rows.iter().any(|(app, _)| *app != app_id) {
            return Err(DecodeError::Field { field: "app_id", reason: "one app for all key requests" });
        }
        let key_requests: Vec<KeyRequest> = rows.into_iter().map(|(_, key_request)| key_request).collect();
        let mut sorted: Vec<&KeyRequest> = key_requests.iter().collect();
        sorted.sort_unstable();
        if sorted.windows(2).any(|pair| pair.first() == pair.last()) {
            return Err(DecodeError::Field { field: "key requests", reason: "duplicate key request" });
        }
        Ok(Self { cluster_id, generation, beacon_pos, beacon, mode, evidence_hash, epk, nonce, app_id, key_requests })
    }
}

/// Log entry that announces a release. It contains hashes of the contexts, never the contexts themselves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Intent {
    /// [`ReleaseRequest::req_hash`] of the request.
    pub req_hash: [u8; 32],
    /// Identifies the evidence ([`crate::binding::evidence_hash`]).
    pub evidence_hash: [u8; 32],
    /// Generation of the root.
    pub generation: Generation,
    /// Determines the party that combines the partials.
    pub mode: Mode,
    /// 0 in client mode, else the combining node.
    pub coordinator: NodeIndex,
    /// Position of the request's beacon.
    pub beacon_pos: u64,
    /// The app that all requested keys belong to.
    pub app_id: AppId,
    /// Class and context hash of each key request, in the request's order.
    pub key_requests: Vec<(KeyClass, [u8; 32])>,
}

impl Intent {
    /// `intent_id = SHA-256(Intent)`.
    #[must_use]
    pub fn id(&self) -> [u8; 32] {
        sha256(&[&self.encode()])
    }
}

impl Wire for Intent {
    const BYTES_MAX: usize = 1024;

    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-INTENT")
            .raw(&self.req_hash)
            .raw(&self.evidence_hash)
            .u32(self.generation.0)
            .u8(self.mode as u8)
            .u16(self.coordinator.0)
            .u64(self.beacon_pos)
            .raw(&self.app_id.0)
            .count1(self.key_requests.len());
        for (class, ctx_hash) in &self.key_requests {
            w.u8(class.byte()).raw(ctx_hash);
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-INTENT")?;
        let intent = Self {
            req_hash: r.array("req_hash")?,
            evidence_hash: r.array("evidence_hash")?,
            generation: Generation::read("generation", r)?,
            mode: Mode::read(r)?,
            coordinator: NodeIndex::read("coordinator", r)?,
            beacon_pos: r.u64("beacon_pos")?,
            app_id: AppId::read("app_id", r)?,
            key_requests: {
                let count = usize::from(r.u8("key requests")?);
                if count == 0 || count > KEY_REQUESTS_MAX {
                    return Err(DecodeError::Field { field: "key requests", reason: "1 to 16 key requests" });
                }
                r.list("key requests", count, 33, |r| Ok((KeyClass::read(r)?, r.array("ctx_hash")?)))?
            },
        };
        if (intent.mode == Mode::Client) != (intent.coordinator.0 == 0) {
            return Err(DecodeError::Field { field: "coordinator", reason: "0 in client mode, a node otherwise" });
        }
        Ok(intent)
    }
}

/// A request as the coordinator forwards it to a share holder, before the intent is committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ask {
    /// The request that `sig` covers.
    pub request: ReleaseRequest,
    /// `r ‖ s` by the session key over `req_hash`.
    pub sig: [u8; 64],
    /// Beacon position of the session.
    pub session_pos: u64,
    /// DER of the session key's SPKI.
    pub spki: Vec<u8>,
    /// Evidence; empty if the holder has already verified evidence with this hash.
    pub evidence: Vec<u8>,
    /// In legacy mode, proof that the sender knows the guest's signature under `spki`; omitted together with the evidence. Otherwise
    /// `None`.
    pub possession: Option<Possession>,
    /// The guest's launch ticket. It is a bearer secret, so `sig` need not cover it.
    pub ticket: Option<LaunchTicket>,
}

wire_layout! {
    Ask, label "DKMS-V1-ASK", max EVIDENCE_BYTES_MAX + POSSESSION_BYTES_MAX + RELEASE_REQUEST_BYTES_MAX + SPKI_BYTES_MAX + TICKET_BYTES_MAX + 2048;
    request: lp(RELEASE_REQUEST_BYTES_MAX),
    sig,
    session_pos,
    spki: lp(SPKI_BYTES_MAX),
    evidence: lp4(EVIDENCE_BYTES_MAX),
    possession,
    ticket,
}

/// Notice to a share holder that the intent is committed, which requests its partial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Go {
    /// [`Intent::id`] of the committed intent.
    pub intent_id: [u8; 32],
    /// Its leaf number.
    pub pos: u64,
}

wire_layout! {
    Go, label "DKMS-V1-GO", max 64;
    intent_id,
    pos,
}

/// A share holder's partial evaluations before sealing (`pt`). Crate `threshold` checks that the elements are canonical.
///
/// The elements are secret and wiped on drop; the type has neither `Clone` nor `Debug`. The caller must wipe the encoding, which is written
/// into one allocation and leaves no copies.
#[derive(PartialEq, Eq)]
pub struct PartialPlain {
    /// Index of the share holder.
    pub index: NodeIndex,
    /// Generation of the root.
    pub generation: Generation,
    /// Epoch of the share.
    pub epoch: Epoch,
    /// Leaf number of the intent.
    pub pos: u64,
    /// Log size at the end of the intent's entry.
    pub size: u64,
    /// Log root at that size.
    pub log_root: [u8; 32],
    /// Verification key of the share.
    pub vk: [u8; 32],
    /// `Y_ij` in the order of the request.
    pub elements: Zeroizing<Vec<[u8; 32]>>,
    /// Challenge of the batch proof.
    pub c: [u8; 32],
    /// Response of the batch proof.
    pub s: [u8; 32],
}

impl Wire for PartialPlain {
    const BYTES_MAX: usize = 1024;
    fn write(&self, w: &mut Writer) {
        // Growing the buffer later would leave copies of the elements in freed memory.
        w.reserve(Self::BYTES_MAX);
        w.raw(b"DKMS-V1-PARTIAL")
            .u16(self.index.0)
            .u32(self.generation.0)
            .u64(self.epoch.0)
            .u64(self.pos)
            .u64(self.size)
            .raw(&self.log_root)
            .raw(&self.vk)
            .count1(self.elements.len());
        for element in self.elements.iter() {
            w.raw(element);
        }
        w.raw(&self.c).raw(&self.s);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label("DKMS-V1-PARTIAL")?;
        Ok(Self {
            index: NodeIndex::read("i", r)?,
            generation: Generation::read("generation", r)?,
            epoch: Epoch::read("epoch", r)?,
            pos: r.u64("pos")?,
            size: r.u64("size")?,
            log_root: r.array("log_root")?,
            vk: r.array("vk")?,
            elements: {
                let count = usize::from(r.u8("elements")?);
                if count == 0 || count > KEY_REQUESTS_MAX {
                    return Err(DecodeError::Field { field: "elements", reason: "1 to 16 elements" });
                }
                let mut elements = Zeroizing::new(Vec::with_capacity(count));
                for _ in 0..count {
                    elements.push(r.array("element")?);
                }
                elements
            },
            c: r.array("c")?,
            s: r.array("s")?,
        })
    }
}

/// A partial sealed to the request's one-time key, so that any node may relay it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Out {
    /// Index of the share holder.
    pub index: NodeIndex,
    /// Epoch of the share.
    pub epoch: Epoch,
    /// HPKE's encapsulated key.
    pub kem: [u8; 32],
    /// Ciphertext of a [`PartialPlain`].
    pub ct: Vec<u8>,
}

/// Largest ciphertext of an [`Out`]: a partial and the AEAD tag.
pub const OUT_CT_BYTES_MAX: usize = PartialPlain::BYTES_MAX + 16;

wire_layout! {
    Out, label "DKMS-V1-OUT", max OUT_CT_BYTES_MAX + 128;
    index as "i",
    epoch,
    kem,
    ct: lp(OUT_CT_BYTES_MAX),
}

/// HPKE `info` of a sealed partial (threshold.md §2.3).
#[must_use]
pub fn hpke_info(cluster_id: &ClusterId, generation: Generation, req_hash: &[u8; 32]) -> Vec<u8> {
    let mut w = Writer::labelled("DKMS-V1-HPKE");
    w.raw(&cluster_id.0).u32(generation.0).raw(req_hash);
    w.into_bytes()
}

/// HPKE `aad` of a sealed partial: `i(2) ‖ epoch(8)`.
#[must_use]
pub fn hpke_aad(index: NodeIndex, epoch: Epoch) -> [u8; 10] {
    let mut out = [0u8; 10];
    let (a, b) = out.split_at_mut(2);
    a.copy_from_slice(&index.0.to_be_bytes());
    b.copy_from_slice(&epoch.0.to_be_bytes());
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_low_order_are_known_in_every_form() {
        // 2^255 − 19 + k for k = −1, 0, 1, and small ones, with and without the bit that X25519 ignores.
        for (first, fill, last) in [(0, 0, 0), (1, 0, 0), (0xec, 0xff, 0x7f), (0xed, 0xff, 0x7f), (0xee, 0xff, 0x7f)] {
            let mut u = [fill; 32];
            (u[0], u[31]) = (first, last);
            assert!(is_low_order(u), "{u:?}");
            u[31] |= 0x80;
            assert!(is_low_order(u), "{u:?}");
        }
        let mut base = [0; 32];
        base[0] = 9;
        assert!(!is_low_order(base));
        assert!(!is_low_order([0xff; 32]));
    }
}
