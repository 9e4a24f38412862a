//! Formats of a sealed file's key.
//!
//! An owner encrypts the key of an age file under root `enc`, together with a [`Label`] that says who may have it. The result is a
//! [`WrappedKey`]. It travels in the file's header, and a guest presents it to the holders as the context of a key request. This module has
//! only the layouts; crate `threshold` has the arithmetic.
//!
//! Source: docs/spec/sealed-files.md.

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending, text};
use crate::ids::{AppId, ClusterId, Generation};
use crate::wire_layout;

/// Longest name of a file, bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// Most compose hashes in a label, and most OS images.
pub const LABEL_HASHES_MAX: usize = 16;

/// The conditions under which the holders open a file. It is public, and nobody can change it without knowing the file's key.
///
/// ```text
/// "DKMS-V1-FILELABEL" ‖ version(1)=1 ‖ cluster_id(32) ‖ generation(4) ‖ pk_enc(32) ‖ app_id(20) ‖ lp(name) ‖ signer(32)
///  ‖ file_version(8) ‖ not_after_s(8) ‖ count(1) ‖ { compose_hash(32) }* ‖ count(1) ‖ { os_image(32) }*
/// ```
/// Both lists ascend. A missing `signer` or `not_after_s` is written as zeros.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// The cluster that can open the file.
    pub cluster_id: ClusterId,
    /// The generation of its root `enc`.
    pub generation: Generation,
    /// The public key of that root, an encoded ristretto255 element.
    pub pk_enc: [u8; 32],
    /// The only app that gets the key.
    pub app_id: AppId,
    /// The name under which the app expects the file; see [`check_name`].
    pub name: String,
    /// The owner's Ed25519 key. A guest accepts the file from this signer only, so nobody else can present it as a file of their own.
    pub signer: Option<[u8; 32]>,
    /// The holders refuse a version below the minimum that the app's policy has for `name`.
    pub version: u64,
    /// The last second of log time, since 1970, in which the file opens.
    pub not_after_s: Option<u64>,
    /// The versions of the app that get the key. An empty list leaves that to the app's policy.
    pub compose_hashes: Vec<[u8; 32]>,
    /// The operating systems on which the app gets the key. An empty list leaves that to the app's policy.
    pub os_images: Vec<[u8; 32]>,
}

/// Checks the name of a file, which guests also use as a file name.
///
/// # Errors
/// [`DecodeError::Field`] unless it has 1 to 128 characters of `A-Z a-z 0-9 . _ -`, and does not begin with a dot.
pub fn check_name(name: &str) -> Result<(), DecodeError> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_plain && (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.starts_with('.') {
        return Ok(());
    }
    Err(DecodeError::Field { field: "name", reason: "1 to 128 characters of A-Z a-z 0-9 . _ -, not beginning with a dot" })
}

pub(crate) fn read_name(r: &mut Reader<'_>) -> Result<String, DecodeError> {
    let name = text("name", r.lp("name", NAME_BYTES_MAX)?)?;
    check_name(&name).map(|()| name)
}

fn read_hashes(field: &'static str, r: &mut Reader<'_>) -> Result<Vec<[u8; 32]>, DecodeError> {
    let count = r.count1(field, LABEL_HASHES_MAX)?;
    let hashes = r.list(field, count, 32, |r| r.array(field))?;
    ascending(field, hashes.iter())?;
    Ok(hashes)
}

impl Wire for Label {
    const BYTES_MAX: usize = 158 + NAME_BYTES_MAX + 2 * 32 * LABEL_HASHES_MAX;

    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-FILELABEL").raw(&self.cluster_id.0).u32(self.generation.0).raw(&self.pk_enc).raw(&self.app_id.0);
        w.lp(self.name.as_bytes()).raw(&self.signer.unwrap_or_default()).u64(self.version).u64(self.not_after_s.unwrap_or(0));
        for hashes in [&self.compose_hashes, &self.os_images] {
            w.count1(hashes.len()).raw(hashes.as_flattened());
        }
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-FILELABEL")?;
        Ok(Self {
            cluster_id: ClusterId::read("cluster_id", r)?,
            generation: Generation::read("generation", r)?,
            pk_enc: r.array("pk_enc")?,
            app_id: AppId::read("app_id", r)?,
            name: read_name(r)?,
            signer: Some(r.array("signer")?).filter(|signer| *signer != [0; 32]),
            version: r.u64("file_version")?,
            not_after_s: Some(r.u64("not_after_s")?).filter(|second| *second != 0),
            compose_hashes: read_hashes("compose_hashes", r)?,
            os_images: read_hashes("os_images", r)?,
        })
    }
}

/// A file key under labelled threshold encryption: `lp(Label) ‖ ct(32) ‖ U(32) ‖ U2(32) ‖ e(32) ‖ f(32)`.
///
/// Decoding checks neither the points nor the proof.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrappedKey {
    /// Who may have the key.
    pub label: Label,
    /// The 16 bytes of the file key under ChaCha20-Poly1305.
    pub ct: [u8; 32],
    /// `r·G`, which each holder multiplies by its share.
    pub u: [u8; 32],
    /// `r·G2`.
    pub u2: [u8; 32],
    /// The challenge of the proof that the author of `label` and `ct` knows `r`.
    pub e: [u8; 32],
    /// The response of that proof.
    pub f: [u8; 32],
}

wire_layout! {
    WrappedKey, max Label::BYTES_MAX + 162;
    label: lp(Label::BYTES_MAX),
    ct,
    u,
    u2,
    e,
    f,
}
