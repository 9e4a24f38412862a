//! Validation and crash-safe writing of the LUKS2 header.
//!
//! The host can write the header, which determines the cipher, the key slot and the cost of unlocking. So only one layout is accepted: one
//! key slot, one digest, one segment from 16 MiB to the end of the disk, AES-XTS with 512 bits, and PBKDF2.
//!
//! Never: repairs a header; uses the header on the disk after validating its copy in memory, since the host could change it in between.
//! Source: LUKS2 On-Disk Format Specification 1.1.1, §2 (binary header), §3 (JSON area); dstack/util-and-deploy.md §5.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use dstack_protocol::codec::sha256;
use serde::Deserialize;

/// Everything before the data: both headers and the key slots.
pub const HEADER_BYTES: usize = 16 << 20;
/// One of the two headers: binary part and JSON.
const ONE_BYTES: usize = 16 << 10;
const BINARY_BYTES: usize = 4096;
/// Both headers; the key slots follow.
const BOTH_BYTES: usize = 2 * ONE_BYTES;
/// Marks an unfinished disk, from the first write until it has a file system. It is at the unused end of the key slot area.
const MARK: &[u8; 32] = b"dstack: no file system here yet\n";
const MARK_AT: usize = HEADER_BYTES - MARK.len();
/// Precedes [`MARK`] if the key lasts for one boot only (key provider `none`). No later boot can open such a disk.
const EPHEMERAL_MARK: &[u8; 32] = b"dstack: the key of one boot only";
const PASSING_AT: usize = MARK_AT - EPHEMERAL_MARK.len();
/// Bytes that must be zero after an unfinished header, and at the end of the disk. File systems that skip the start of a disk have data
/// there.
const BEHIND_BYTES: usize = 65 << 20;
const END_BYTES: usize = 1 << 20;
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
    /// The disk is too small for a header, or cannot be read.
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

/// Contents of a disk's header area.
#[derive(Debug, PartialEq, Eq)]
pub enum Beginning {
    /// Unused: all zeros, or the key slots of an interrupted format with no data after them.
    Blank,
    /// A LUKS header of any version.
    Luks(Vec<u8>),
    Foreign,
}

/// Reads and classifies the header area.
pub fn read(disk: &Path) -> Result<Beginning, HeaderError> {
    let unreadable = |error: std::io::Error| HeaderError::Unreadable { kind: error.kind() };
    let mut bytes = vec![0; HEADER_BYTES];
    File::open(disk).and_then(|mut disk| disk.read_exact(&mut bytes)).map_err(unreadable)?;
    if bytes.starts_with(MAGIC_PRIMARY) || bytes.get(ONE_BYTES..).is_some_and(|rest| rest.starts_with(MAGIC_SECONDARY)) {
        return Ok(Beginning::Luks(bytes));
    }
    let is_blank = match bytes.split_at_checked(BOTH_BYTES) {
        Some((headers, slots)) if is_zero(headers) => is_zero(slots) || is_untouched_behind(disk).map_err(unreadable)?,
        _ => false,
    };
    Ok(if is_blank { Beginning::Blank } else { Beginning::Foreign })
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

fn is_untouched_behind(disk: &Path) -> io::Result<bool> {
    let mut disk = File::open(disk)?;
    let end = disk.seek(SeekFrom::End(0))?;
    let first = (HEADER_BYTES as u64, BEHIND_BYTES as u64);
    let last = (end.saturating_sub(END_BYTES as u64).max(HEADER_BYTES as u64), END_BYTES as u64);
    for (at, length) in [first, last] {
        disk.seek(SeekFrom::Start(at))?;
        let mut bytes = Vec::new();
        (&mut disk).take(length).read_to_end(&mut bytes)?;
        if !is_zero(&bytes) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Writes the key slots first and the headers last, so that a power cut leaves a disk that counts as blank. The disk stays marked as
/// unfinished until [`unmark`].
pub fn write(disk: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(disk)?;
    let (headers, slots) = bytes.split_at_checked(BOTH_BYTES).ok_or(io::ErrorKind::UnexpectedEof)?;
    file.write_all_at(slots, BOTH_BYTES as u64)?;
    file.write_all_at(MARK, MARK_AT as u64)?;
    file.sync_all()?;
    file.write_all_at(headers, 0)?;
    file.sync_all()
}

/// Marks a header, before it is written, as having a key for this boot only.
pub fn mark_ephemeral(bytes: &mut [u8]) {
    if let Some(place) = bytes.get_mut(PASSING_AT..MARK_AT) {
        place.copy_from_slice(EPHEMERAL_MARK);
    }
}

/// Whether the header's key lasted for one boot only.
#[must_use]
pub fn is_ephemeral(bytes: &[u8]) -> bool {
    bytes.get(PASSING_AT..MARK_AT) == Some(EPHEMERAL_MARK)
}

/// Whether the header marks the disk as unfinished.
#[must_use]
pub fn is_marked(bytes: &[u8]) -> bool {
    bytes.get(MARK_AT..) == Some(MARK)
}

/// Records that the disk has its file system.
pub fn unmark(disk: &Path) -> io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(disk)?;
    let mut mark = [0; MARK.len()];
    file.read_exact_at(&mut mark, MARK_AT as u64)?;
    if mark == *MARK {
        file.write_all_at(&[0; MARK.len()], MARK_AT as u64)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Length of the inspected part of the data area, where file systems have their signatures.
const DATA_BYTES: usize = 64 << 10;

/// Whether the data area was never written to. Ciphertext is never all zeros.
pub fn has_no_data(disk: &Path) -> Result<bool, HeaderError> {
    let unreadable = |error: std::io::Error| HeaderError::Unreadable { kind: error.kind() };
    let mut bytes = vec![0; DATA_BYTES];
    let mut disk = File::open(disk).map_err(unreadable)?;
    disk.seek(SeekFrom::Start(HEADER_BYTES as u64)).and_then(|_| disk.read_exact(&mut bytes)).map_err(unreadable)?;
    Ok(is_zero(&bytes))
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
        Ok(Self { memory: held.map_err(|error| HeaderError::MemoryFile { kind: error.kind() })? })
    }

    /// The path by which a child process opens it.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.memory.path()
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
    keyslots: Only<Keyslot>,
    #[serde(rename = "tokens")]
    _tokens: Empty,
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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Empty {}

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
        let Only { zero: slot } = &self.keyslots;
        same("keyslots.0.type", "luks2", &slot.r#type)?;
        same_number("keyslots.0.key_size", 64, slot.key_size)?;
        same("keyslots.0.af.type", "luks1", &slot.af.r#type)?;
        same_number("keyslots.0.af.stripes", 4000, slot.af.stripes)?;
        same("keyslots.0.af.hash", "sha256", &slot.af.hash)?;
        same("keyslots.0.area.type", "raw", &slot.area.r#type)?;
        same("keyslots.0.area.offset", "32768", &slot.area.offset)?;
        same("keyslots.0.area.size", "258048", &slot.area.size)?;
        same("keyslots.0.area.encryption", CIPHER, &slot.area.encryption)?;
        same_number("keyslots.0.area.key_size", 64, slot.area.key_size)?;
        same("keyslots.0.kdf.type", "pbkdf2", &slot.kdf.r#type)?;
        same("keyslots.0.kdf.hash", "sha256", &slot.kdf.hash)?;
        iterations("keyslots.0.kdf.iterations", slot.kdf.iterations)?;
        base64("keyslots.0.kdf.salt", &slot.kdf.salt)?;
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
        same("digests.0.keyslots", "0", &digest.keyslots.join(","))?;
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
