//! Validation of the LUKS2 header.
//!
//! The host can write the header, which determines the cipher, the key slot and the cost of unlocking. So only one layout is accepted: one
//! key slot, one digest, one segment from 16 MiB to the end of the disk, AES-XTS with 512 bits, and PBKDF2. The only token is
//! the one for epochs, because `cryptsetup` loads plugins by token type.
//!
//! Never: repairs a header; uses the header on the disk after validating its copy in memory, since the host could change it in between.
//! Source: LUKS2 On-Disk Format Specification 1.1.1, §2 (binary header), §3 (JSON area); dstack/util-and-deploy.md §5;
//! dstack/0.6.7.md §11.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use dstack_env::sealed::Epochs;
use dstack_protocol::codec::sha256;
use serde::Deserialize;

use super::raw::is_zero;

/// Everything before the data: both headers and the key slots.
pub const HEADER_BYTES: usize = 16 << 20;
/// One of the two headers: binary part and JSON.
const ONE_BYTES: usize = 16 << 10;
const BINARY_BYTES: usize = 4096;
/// Both headers; the key slots follow.
const BOTH_BYTES: usize = 2 * ONE_BYTES;
/// Offset of the label in the binary header.
const LABEL_AT: usize = 24;
/// Type of the token that records the epochs of the disk key.
pub const TOKEN_TYPE: &str = "dstack-kms";
const CHECKSUM_AT: usize = 448;
const CHECKSUM_BYTES: usize = 64;

/// Cipher of data and key slot.
pub const CIPHER: &str = "aes-xts-plain64";
/// Accepted PBKDF2 iterations. Few suffice for a 256-bit passphrase; too many would stall the boot.
const ITERATIONS: std::ops::RangeInclusive<u64> = 1000..=100_000_000;

/// A rejected header. The host is at fault, or the disk belongs to another system.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The bytes end within the header.
    #[error("cannot read the header: {kind}")]
    Unreadable { kind: std::io::ErrorKind },
    /// A field of the binary header has an unexpected value.
    #[error("LUKS2 header {which}: {field} is not {expected}")]
    Binary {
        /// `primary` or `secondary`.
        which: &'static str,
        field: &'static str,
        expected: &'static str,
    },
    /// The JSON area does not have the accepted structure.
    #[error("LUKS2 header: {reason}")]
    Json { reason: String },
    /// A member of the JSON area has an unexpected value.
    #[error("LUKS2 header: {member} is {got}, expected {expected}")]
    Member { member: &'static str, expected: String, got: String },
    /// The two headers differ.
    #[error("LUKS2 header: primary and secondary differ; `cryptsetup repair` on a machine you trust mends an interrupted write")]
    Differ,
    /// The in-memory copy cannot be created.
    #[error("cannot hold the header in memory: {kind}")]
    MemoryFile { kind: std::io::ErrorKind },
}

/// Whether either copy of the header starts as LUKS2 does.
#[must_use]
pub fn is_luks2(bytes: &[u8]) -> bool {
    let starts = |at: usize, magic| bytes.get(at..).and_then(|copy| copy.strip_prefix(magic)).is_some_and(|rest| rest.starts_with(&[0, 2]));
    starts(0, MAGIC_PRIMARY) || starts(ONE_BYTES, MAGIC_SECONDARY)
}

/// Whether the header has the label that dstack's own guests remove once the file system exists.
#[must_use]
pub fn is_initializing(bytes: &[u8]) -> bool {
    is_luks2(bytes) && bytes.get(LABEL_AT..).is_some_and(|label| label.starts_with(b"dstack-initializing\0"))
}

/// Whether the header area holds nothing except the random bytes with which `cryptsetup` fills the key slots before it writes a header.
#[must_use]
pub fn is_unused(bytes: &[u8]) -> bool {
    // A random sector has about 221 different byte values, and a superblock far fewer.
    let is_random = |sector: &[u8]| {
        let mut seen = [false; 256];
        sector.iter().filter(|byte| seen.get_mut(usize::from(**byte)).is_some_and(|seen| !std::mem::replace(seen, true))).nth(127).is_some()
    };
    let Some((headers, slots)) = bytes.split_at_checked(BOTH_BYTES) else { return false };
    is_zero(headers) && slots.chunks(512).all(|sector| is_zero(sector) || is_random(sector))
}

const MAGIC_PRIMARY: &[u8] = b"LUKS\xba\xbe";
const MAGIC_SECONDARY: &[u8] = b"SKUL\xba\xbe";

/// An in-memory file that child processes can open.
#[derive(Debug)]
pub struct MemoryFile(File);

impl MemoryFile {
    /// Creates a zeroed file of [`HEADER_BYTES`].
    pub fn new() -> io::Result<Self> {
        let file = File::from(rustix::fs::memfd_create("luks-header", rustix::fs::MemfdFlags::CLOEXEC)?);
        file.set_len(HEADER_BYTES as u64)?;
        Ok(Self(file))
    }

    /// The path by which a child process opens it.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()))
    }

    pub fn bytes(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; HEADER_BYTES];
        self.0.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }
}

/// In-memory copy of a validated header.
#[derive(Debug)]
pub struct Header {
    memory: MemoryFile,
    /// Epochs of the disk key; zero without a token. They are not authenticated, and only say which key to try.
    pub epochs: Epochs,
    /// The key slot in use, 0 or 1.
    pub slot: u8,
}

impl Header {
    /// Validates and copies the first [`HEADER_BYTES`] of a disk.
    pub fn validate(bytes: &[u8]) -> Result<Self, HeaderError> {
        let primary = binary(bytes, 0, "primary", MAGIC_PRIMARY)?;
        let secondary = binary(bytes, ONE_BYTES, "secondary", MAGIC_SECONDARY)?;
        if primary != secondary {
            return Err(HeaderError::Differ);
        }
        let metadata: Metadata = serde_json::from_slice(primary).map_err(|error| HeaderError::Json { reason: error.to_string() })?;
        metadata.validate()?;
        let held = MemoryFile::new().and_then(|memory| memory.0.write_all_at(bytes, 0).map(|()| memory));
        let slot = u8::from(metadata.keyslots.one.is_some());
        let (root, app) = metadata.tokens.zero.map_or((0, 0), |token| (token.root_epoch, token.app_epoch));
        Ok(Self { epochs: Epochs { root, app }, slot, memory: held.map_err(|error| HeaderError::MemoryFile { kind: error.kind() })? })
    }

    /// The path by which a child process opens it.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.memory.path()
    }

    /// Its bytes, with the changes that child processes have made.
    pub fn bytes(&self) -> Result<Vec<u8>, HeaderError> {
        self.memory.bytes().map_err(|error| HeaderError::MemoryFile { kind: error.kind() })
    }
}

/// Validates the binary header at `at`, and returns its JSON text up to the first zero byte.
fn binary<'a>(bytes: &'a [u8], at: usize, which: &'static str, magic: &[u8]) -> Result<&'a [u8], HeaderError> {
    let wrong = |field, expected| HeaderError::Binary { which, field, expected };
    let whole = bytes
        .get(at..)
        .and_then(|rest| rest.get(..ONE_BYTES))
        .ok_or(HeaderError::Unreadable { kind: std::io::ErrorKind::UnexpectedEof })?;
    let field = |from: usize, length: usize| whole.get(from..).and_then(|rest| rest.get(..length)).unwrap_or_default();
    let number = |from: usize| <[u8; 8]>::try_from(field(from, 8)).map_or(u64::MAX, u64::from_be_bytes);
    if field(0, 6) != magic {
        return Err(wrong("magic", "LUKS's"));
    }
    if field(6, 2) != [0, 2] {
        return Err(wrong("version", "2"));
    }
    if number(8) != ONE_BYTES as u64 {
        return Err(wrong("size", "16384"));
    }
    if field(72, 32).split(|byte| *byte == 0).next() != Some(b"sha256") {
        return Err(wrong("checksum algorithm", "sha256"));
    }
    if number(256) != at as u64 {
        return Err(wrong("offset", "where it stands"));
    }
    let (before, rest) = whole.split_at_checked(CHECKSUM_AT).unwrap_or_default();
    let (checksum, after) = rest.split_at_checked(CHECKSUM_BYTES).unwrap_or_default();
    let digest = sha256(&[before, &[0; CHECKSUM_BYTES], after]);
    let (value, filler) = checksum.split_at_checked(digest.len()).unwrap_or_default();
    if value != digest || filler.iter().any(|byte| *byte != 0) {
        return Err(wrong("checksum", "that of its bytes"));
    }
    let json = whole.get(BINARY_BYTES..).unwrap_or_default();
    let end = json.iter().position(|byte| *byte == 0).ok_or_else(|| wrong("JSON area", "ended by a zero byte"))?;
    let (text, filler) = json.split_at_checked(end).unwrap_or_default();
    if filler.iter().any(|byte| *byte != 0) {
        return Err(wrong("JSON area", "zero after its end"));
    }
    Ok(text)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Metadata {
    keyslots: Keyslots,
    tokens: Only<Option<Token>>,
    segments: Only<Segment>,
    digests: Only<DigestOf>,
    config: Config,
}

/// An object with the one member `"0"`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Only<T> {
    #[serde(rename = "0")]
    zero: T,
}

/// dstack's guests alternate between two key slots when they change the key.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keyslots {
    #[serde(rename = "0")]
    zero: Option<Keyslot>,
    #[serde(rename = "1")]
    one: Option<Keyslot>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Token {
    r#type: String,
    keyslots: Vec<String>,
    root_epoch: u32,
    #[serde(default)]
    app_epoch: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keyslot {
    r#type: String,
    key_size: u64,
    af: AntiForensic,
    area: Area,
    kdf: Kdf,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AntiForensic {
    r#type: String,
    stripes: u64,
    hash: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Area {
    r#type: String,
    offset: String,
    size: String,
    encryption: String,
    key_size: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Kdf {
    r#type: String,
    hash: String,
    iterations: u64,
    salt: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Segment {
    r#type: String,
    offset: String,
    size: String,
    iv_tweak: String,
    encryption: String,
    sector_size: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DigestOf {
    r#type: String,
    keyslots: Vec<String>,
    segments: Vec<String>,
    hash: String,
    iterations: u64,
    salt: String,
    digest: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    json_size: String,
    keyslots_size: String,
}

impl Metadata {
    fn validate(&self) -> Result<(), HeaderError> {
        let (number, offset, slot) = match (&self.keyslots.zero, &self.keyslots.one) {
            (Some(slot), None) => ("0", "32768", slot),
            (None, Some(slot)) => ("1", "290816", slot),
            (None, None) => return Err(member("keyslots", "one slot", "empty")),
            (Some(_), Some(_)) => return Err(member("keyslots", "one slot: let the image that began the change of keys finish it", "0,1")),
        };
        if let Some(token) = &self.tokens.zero {
            same("tokens.0.type", TOKEN_TYPE, &token.r#type)?;
            same("tokens.0.keyslots", number, &token.keyslots.join(","))?;
        }
        same("keyslot.type", "luks2", &slot.r#type)?;
        same_number("keyslot.key_size", 64, slot.key_size)?;
        same("keyslot.af.type", "luks1", &slot.af.r#type)?;
        same_number("keyslot.af.stripes", 4000, slot.af.stripes)?;
        same("keyslot.af.hash", "sha256", &slot.af.hash)?;
        same("keyslot.area.type", "raw", &slot.area.r#type)?;
        same("keyslot.area.offset", offset, &slot.area.offset)?;
        same("keyslot.area.size", "258048", &slot.area.size)?;
        same("keyslot.area.encryption", CIPHER, &slot.area.encryption)?;
        same_number("keyslot.area.key_size", 64, slot.area.key_size)?;
        same("keyslot.kdf.type", "pbkdf2", &slot.kdf.r#type)?;
        same("keyslot.kdf.hash", "sha256", &slot.kdf.hash)?;
        iterations("keyslot.kdf.iterations", slot.kdf.iterations)?;
        base64("keyslot.kdf.salt", &slot.kdf.salt)?;
        let Only { zero: segment } = &self.segments;
        same("segments.0.type", "crypt", &segment.r#type)?;
        same("segments.0.offset", "16777216", &segment.offset)?;
        same("segments.0.size", "dynamic", &segment.size)?;
        same("segments.0.iv_tweak", "0", &segment.iv_tweak)?;
        same("segments.0.encryption", CIPHER, &segment.encryption)?;
        if ![512, 4096].contains(&segment.sector_size) {
            return Err(member("segments.0.sector_size", "512 or 4096", segment.sector_size));
        }
        let Only { zero: digest } = &self.digests;
        same("digests.0.type", "pbkdf2", &digest.r#type)?;
        same("digests.0.keyslots", number, &digest.keyslots.join(","))?;
        same("digests.0.segments", "0", &digest.segments.join(","))?;
        same("digests.0.hash", "sha256", &digest.hash)?;
        iterations("digests.0.iterations", digest.iterations)?;
        base64("digests.0.salt", &digest.salt)?;
        base64("digests.0.digest", &digest.digest)?;
        same("config.json_size", "12288", &self.config.json_size)?;
        same("config.keyslots_size", "16744448", &self.config.keyslots_size)
    }
}

fn same(name: &'static str, expected: &str, got: &str) -> Result<(), HeaderError> {
    if expected == got { Ok(()) } else { Err(member(name, expected, format!("{:?}", got.chars().take(80).collect::<String>()))) }
}

fn same_number(name: &'static str, expected: u64, got: u64) -> Result<(), HeaderError> {
    if expected == got { Ok(()) } else { Err(member(name, expected, got)) }
}

fn iterations(name: &'static str, got: u64) -> Result<(), HeaderError> {
    if ITERATIONS.contains(&got) { Ok(()) } else { Err(member(name, format!("{} to {}", ITERATIONS.start(), ITERATIONS.end()), got)) }
}

/// Requires the base64 encoding of 32 bytes.
fn base64(name: &'static str, got: &str) -> Result<(), HeaderError> {
    use base64::Engine as _;
    let bytes = base64::engine::general_purpose::STANDARD.decode(got).unwrap_or_default();
    if bytes.len() == 32 { Ok(()) } else { Err(member(name, "32 bytes of base64", format!("{} characters", got.len()))) }
}

fn member(member: &'static str, expected: impl ToString, got: impl ToString) -> HeaderError {
    HeaderError::Member { member, expected: expected.to_string(), got: got.to_string() }
}
