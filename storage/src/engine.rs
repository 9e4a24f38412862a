//! Key-value engine interface: separate trees, ordered reads, atomic durable batches.
//!
//! Owns: the trait [`Engine`], the write [`Batch`], opening an engine by its configured name, and the checks that all engines share (sizes,
//! free space, panics turned into errors).
//! Never: interprets, authenticates or encrypts a value ([`crate::sealed`] does).
//! Source: ADR 0001.

mod memory;
mod redb;
#[cfg(feature = "sled")]
mod sled;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::str::FromStr;

pub use self::memory::MemoryEngine;
pub use self::redb::RedbEngine;
#[cfg(feature = "sled")]
pub use self::sled::SledEngine;
use crate::error::EngineError;
use crate::tree::Tree;

/// A key-value engine with separate trees. Every call blocks; callers bring their own threads.
///
/// Reads may run beside one write and see a batch in whole or not at all.
pub trait Engine: Send + Sync + fmt::Debug {
    fn kind(&self) -> EngineKind;

    /// The value at `key`.
    ///
    /// # Errors
    /// [`EngineError`]; damage that the engine notices is [`EngineError::Corrupt`] or [`EngineError::Panicked`].
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

    /// Records with `start <= key`, and `key < end` if there is an `end`, in order of key, as many as `page` allows.
    ///
    /// # Errors
    /// As [`Engine::get`].
    fn range(&self, tree: Tree, start: &[u8], end: Option<&[u8]>, page: Page) -> Result<Vec<Record>, EngineError>;

    /// The record with the greatest key.
    ///
    /// # Errors
    /// As [`Engine::get`].
    fn last(&self, tree: Tree) -> Result<Option<Record>, EngineError>;

    /// Applies all of `batch` or nothing, and returns when it is on stable storage. Operations act in the order they were added.
    ///
    /// # Errors
    /// [`EngineError::Full`] and [`EngineError::TooLarge`]: nothing was written. Any other: unknown until [`Engine::reopen`].
    fn write(&self, batch: &Batch) -> Result<(), EngineError>;

    /// Closes the files and opens them again, as a restart would. After a success, what reads show is durable.
    ///
    /// # Errors
    /// The engine stays closed; call again when the cause is gone.
    fn reopen(&self) -> Result<(), EngineError>;
}

/// One key and its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// Size limit of one read: it stops at `entries_max` records, or after the record that reaches `bytes_max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Page {
    pub entries_max: usize,
    /// Sum of key and value sizes after which no further record is added.
    pub bytes_max: usize,
}

impl Page {
    /// Page size for scans of whole trees, which bounds their memory.
    pub const SCAN: Page = Page { entries_max: 1024, bytes_max: 4 << 20 };

    /// A page of `entries_max` records, with the byte limit of [`Page::SCAN`].
    pub fn entries(entries_max: usize) -> Self {
        Self { entries_max, ..Self::SCAN }
    }

    /// Whether a read ends after so many records, whose keys and values have `bytes` together.
    pub(crate) fn is_full(self, entries: usize, bytes: usize) -> bool {
        entries >= self.entries_max || (bytes >= self.bytes_max && entries > 0)
    }
}

/// Collects records until a [`Page`] is full.
struct PageBuilder {
    page: Page,
    bytes: usize,
    records: Vec<Record>,
}

impl PageBuilder {
    fn new(page: Page) -> Self {
        Self { page, bytes: 0, records: Vec::new() }
    }

    fn is_full(&self) -> bool {
        self.page.is_full(self.records.len(), self.bytes)
    }

    fn push(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.bytes = self.bytes.saturating_add(key.len()).saturating_add(value.len());
        self.records.push((key, value));
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    Put {
        tree: Tree,
        /// At most [`KEY_BYTES_MAX`] bytes.
        key: Vec<u8>,
        /// At most [`VALUE_BYTES_MAX`] bytes.
        value: Vec<u8>,
    },
    /// Removes `key` if it is there.
    Delete { tree: Tree, key: Vec<u8> },
    /// Removes every record with `start <= key`, and `key < end` if there is an `end`.
    DeleteRange {
        tree: Tree,
        start: Vec<u8>,
        /// First key kept; `None` removes to the end of the tree.
        end: Option<Vec<u8>>,
    },
}

/// Changes in any number of trees that become durable atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    ops: Vec<Op>,
}

impl Batch {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn put(&mut self, tree: Tree, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> &mut Self {
        self.ops.push(Op::Put { tree, key: key.into(), value: value.into() });
        self
    }

    pub fn delete(&mut self, tree: Tree, key: impl Into<Vec<u8>>) -> &mut Self {
        self.ops.push(Op::Delete { tree, key: key.into() });
        self
    }

    /// Adds a range delete, `start` inclusive, `end` exclusive.
    pub fn delete_range(&mut self, tree: Tree, start: impl Into<Vec<u8>>, end: Option<Vec<u8>>) -> &mut Self {
        self.ops.push(Op::DeleteRange { tree, start: start.into(), end });
        self
    }

    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Bytes of keys and values to be stored.
    pub fn size_bytes(&self) -> u64 {
        self.ops
            .iter()
            .map(|op| match op {
                Op::Put { key, value, .. } => key.len().saturating_add(value.len()),
                Op::Delete { key, .. } => key.len(),
                Op::DeleteRange { .. } => 0,
            })
            .fold(0, |sum: u64, bytes| sum.saturating_add(u64::try_from(bytes).unwrap_or(u64::MAX)))
    }

    /// Refuses keys and values that are larger than every engine accepts.
    fn check(&self) -> Result<(), EngineError> {
        let too_large = |what, bytes, max_bytes| Err(EngineError::TooLarge { what, bytes, max_bytes });
        for op in &self.ops {
            match op {
                Op::Put { key, value, .. } => {
                    if key.len() > KEY_BYTES_MAX {
                        return too_large("key", key.len(), KEY_BYTES_MAX);
                    }
                    if value.len() > VALUE_BYTES_MAX {
                        return too_large("value", value.len(), VALUE_BYTES_MAX);
                    }
                }
                Op::Delete { .. } | Op::DeleteRange { .. } => {}
            }
        }
        Ok(())
    }
}

/// Engine selected in the configuration. The default is redb; ADR 0001 documents the trial that sled fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum EngineKind {
    /// sled 0.34.7, hardened. Not for disks that an adversary can write to (ADR 0001).
    Sled,
    /// redb 4.
    #[default]
    Redb,
    /// Not durable; for tests.
    Memory,
}

impl EngineKind {
    /// Name in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            EngineKind::Sled => "sled",
            EngineKind::Redb => "redb",
            EngineKind::Memory => "memory",
        }
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for EngineKind {
    type Err = EngineError;

    fn from_str(name: &str) -> Result<Self, EngineError> {
        match name {
            "sled" => Ok(EngineKind::Sled),
            "redb" => Ok(EngineKind::Redb),
            "memory" => Ok(EngineKind::Memory),
            _ => Err(EngineError::UnknownEngine { name: name.to_owned() }),
        }
    }
}

/// Location and limits of an engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineConfig {
    pub kind: EngineKind,
    /// Created if absent.
    pub dir: PathBuf,
    /// Free space to keep on the file system: a write that could go below it is refused before it touches a file.
    pub reserve_bytes: u64,
    /// Memory for the engine's page cache.
    pub cache_bytes: u64,
}

impl EngineConfig {
    /// `kind` in `dir` with the usual reserve (32 MiB) and cache (8 MiB). The log is read near its end, and the state lives in memory.
    pub fn new(kind: EngineKind, dir: impl Into<PathBuf>) -> Self {
        Self { kind, dir: dir.into(), reserve_bytes: 32 << 20, cache_bytes: 8 << 20 }
    }
}

/// Opens the engine that `config` names.
///
/// # Errors
/// [`EngineError`], all of which mean: do not start.
pub fn open_engine(config: &EngineConfig) -> Result<Box<dyn Engine>, EngineError> {
    Ok(match config.kind {
        #[cfg(feature = "sled")]
        EngineKind::Sled => Box::new(SledEngine::open(config)?),
        #[cfg(not(feature = "sled"))]
        EngineKind::Sled => return Err(EngineError::NotBuilt { name: "sled" }),
        EngineKind::Redb => Box::new(RedbEngine::open(config)?),
        EngineKind::Memory => Box::new(MemoryEngine::new()),
    })
}

/// Calls `visit` for every record of `start..end` in order, a page at a time.
///
/// # Errors
/// The engine's error, or the error of `visit`, which ends the scan.
pub fn scan<E: From<EngineError>>(
    engine: &dyn Engine,
    tree: Tree,
    start: &[u8],
    end: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut from = start.to_vec();
    loop {
        let records = engine.range(tree, &from, end, Page::SCAN)?;
        let Some((last, _)) = records.last() else { return Ok(()) };
        // Keys that go backwards mean a damaged file. Without this check a scan could loop for ever.
        if last < &from {
            return Err(EngineError::Corrupt { detail: format!("keys of tree {tree} are out of order") }.into());
        }
        let mut next = last.clone();
        next.push(0);
        let mut before: Option<&[u8]> = None;
        for (key, value) in &records {
            if before.is_some_and(|before| before >= key.as_slice()) {
                return Err(EngineError::Corrupt { detail: format!("keys of tree {tree} are out of order") }.into());
            }
            before = Some(key);
            visit(key, value)?;
        }
        from = next;
    }
}

/// Runs engine code and turns a panic into an error, because both engines panic on some damaged files.
fn guarded<T>(run: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let detail = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_else(|| "panic without a message".to_owned());
        Err(EngineError::Panicked { detail })
    })
}

/// Refuses a write of `bytes` when it could leave less than `reserve_bytes` free.
///
/// An engine writes more than its payload (copied pages, log segments): up to 34 MB for 18 MB were measured. Four times the payload plus
/// the reserve covers that.
pub(crate) fn check_space(dir: &Path, bytes: u64, reserve_bytes: u64) -> Result<(), EngineError> {
    if reserve_bytes == 0 {
        return Ok(());
    }
    let stat = rustix::fs::statvfs(dir).map_err(|error| EngineError::from_io("statvfs", &error.into()))?;
    let free_bytes = stat.f_bavail.saturating_mul(stat.f_frsize);
    let need_bytes = bytes.saturating_mul(4).saturating_add(reserve_bytes);
    if free_bytes < need_bytes {
        return Err(EngineError::Full { need_bytes, free_bytes });
    }
    Ok(())
}

/// Syncs the directory `dir`, so that files created or renamed in it are durable.
pub(crate) fn sync_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

/// Longest key of a record, in bytes.
pub const KEY_BYTES_MAX: usize = 256;
/// Largest value of a record, in bytes.
pub const VALUE_BYTES_MAX: usize = 16 << 20;
