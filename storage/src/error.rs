//! Storage errors.
//!
//! There is one type per layer: [`EngineError`] (key-value engine), [`StoreError`] (authenticated records and log) and [`SegmentError`]
//! (audit files). Each variant states whose fault it is and what to do.

use std::io;

use crate::log_entry::LogPosition;
use crate::tree::Tree;

/// Errors of a key-value engine.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum EngineError {
    /// The disk is (nearly) full. Nothing was written. Operator's to fix: free space; the same write then succeeds.
    #[error("disk full: {need_bytes} bytes needed including the reserve, {free_bytes} free; free space and retry")]
    Full {
        /// Largest expected size of the write, plus the reserve that is kept free.
        need_bytes: u64,
        free_bytes: u64,
    },
    /// The file system ran out of space during a write. Whether the batch was stored is known after [`crate::Engine::reopen`].
    /// Operator's to fix: free space.
    #[error("disk full while writing: {detail}; free space, reopen and read before a retry")]
    OutOfSpace { detail: String },
    /// The file system returned an error, and the outcome of the write is unknown. After a failed sync the page cache cannot be
    /// trusted, so restart the process.
    #[error("input/output error during {during}: {detail}")]
    Io { during: &'static str, kind: io::ErrorKind, detail: String },
    /// The engine's files are damaged. The disk's fault or an attacker's: do not repair them, rejoin with an empty directory.
    #[error("engine files are damaged: {detail}; move the directory away and rejoin the cluster as a new member")]
    Corrupt { detail: String },
    /// The engine panicked, which only damaged files cause. Proceed as for [`EngineError::Corrupt`].
    #[error("engine panicked on its files: {detail}; move the directory away and rejoin the cluster as a new member")]
    Panicked { detail: String },
    /// An earlier error closed the engine. Call [`crate::Engine::reopen`], or restart.
    #[error("engine is closed after an earlier error; reopen it")]
    Closed,
    /// Another process has the files open. Operator's fault: stop it.
    #[error("engine files are in use by another process: {detail}")]
    InUse { detail: String },
    /// A key or value is larger than the limit of all engines. Caller's fault.
    #[error("{what} of {bytes} bytes is over the limit of {max_bytes} bytes")]
    TooLarge {
        /// `key` or `value`.
        what: &'static str,
        bytes: usize,
        max_bytes: usize,
    },
    /// The configuration names an engine that does not exist. Operator's fault.
    #[error("unknown storage engine {name:?}; use sled, redb or memory")]
    UnknownEngine { name: String },
    /// The configured engine is not compiled in. The operator must choose another build or engine.
    #[error("storage engine {name:?} needs a build with feature `{name}`; use such a build, or redb")]
    NotBuilt { name: &'static str },
    /// Opening did not finish in time, because the store is large or because damaged files make the engine loop. Restart with a longer
    /// limit, or rejoin.
    #[error(
        "opening the store took longer than {limit_seconds} s; raise the limit if the store is large, else move the directory away and rejoin"
    )]
    OpenTimedOut { limit_seconds: u64 },
}

impl EngineError {
    /// Whether the disk is full, so that the caller may retry when space is free.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Full { .. } | Self::OutOfSpace { .. })
    }

    /// Converts an error of the operating system. `during` names the failed operation.
    pub fn from_io(during: &'static str, error: &io::Error) -> Self {
        let detail = error.to_string();
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::OutOfSpace { detail },
            kind => Self::Io { during, kind, detail },
        }
    }
}

/// Errors of the authenticated store and the log store.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum StoreError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A record does not authenticate at its key: it was altered, moved, or written by another store or under another record key. The
    /// disk's fault or an attacker's: rejoin.
    #[error("record {key} in tree {tree} is not the one written there ({detail}); {REJOIN}")]
    Tampered {
        tree: Tree,
        /// Key of the record, in hex.
        key: String,
        detail: &'static str,
    },
    /// The set of records in a tree is not that of the last commit: a record is missing, is older, or was deleted and is there again.
    #[error("tree {tree} holds another set of records than after commit {sequence}: one is missing, older or came back; {REJOIN}")]
    TreeChanged {
        tree: Tree,
        /// Sequence number of the last commit.
        sequence: u64,
    },
    /// The engine's newest commit is older than one that was acknowledged.
    #[error(
        "the engine's files end at commit {found} (log {found_last:?}), but commit {anchored} (log {anchored_last:?}) was acknowledged; {REJOIN}"
    )]
    SteppedBack {
        /// Newest commit in the engine.
        found: u64,
        /// Last log position of that commit.
        found_last: Option<LogPosition>,
        /// Newest commit in the anchor file.
        anchored: u64,
        /// Last log position recorded in the anchor file.
        anchored_last: Option<LogPosition>,
    },
    /// Engine and anchor are at the same commit but differ in its content: the files come from different histories of the store.
    #[error("commit {sequence} in the engine is not the one that was acknowledged; {REJOIN}")]
    Forked { sequence: u64 },
    /// The anchor file is missing, damaged in both slots, or belongs to another store.
    #[error("anchor file {path}: {detail}; {REJOIN}")]
    Anchor { path: String, detail: &'static str },
    /// The store was written by a newer or unknown version. Operator's fault: use the matching binary.
    #[error("store format version {found} is unknown; this binary reads version {supported}")]
    Version { found: u8, supported: u8 },
    /// An entry of the log is missing between two others. See [`StoreError::Tampered`].
    #[error("log entry {expected} is missing, found {found:?}; {REJOIN}")]
    Gap {
        expected: u64,
        /// `None` at the end of the log.
        found: Option<u64>,
    },
    /// The index of an appended entry does not follow the last one. Caller's fault.
    #[error("log entry {got} does not follow: {expected} is next")]
    NotContiguous { expected: u64, got: u64 },
    /// The term of an entry is lower than that of the entry before it. Caller's fault.
    #[error("log entry {index} has term {term}, but the entry before has term {before}")]
    TermFalls { index: u64, term: u64, before: u64 },
    /// A position outside the log was given. Caller's fault.
    #[error("position {index} is outside the log ({first}..={last})")]
    OutsideLog { index: u64, first: u64, last: u64 },
    /// A name or value is too large. Caller's fault.
    #[error("{what} of {bytes} bytes is over the limit of {max_bytes} bytes")]
    TooLarge { what: &'static str, bytes: u64, max_bytes: u64 },
    /// A snapshot was superseded while it was written or read, or its data is inconsistent; `detail` says which.
    #[error("snapshot: {detail}")]
    Snapshot { detail: &'static str },
    /// An earlier error left the outcome of a write unknown, and the store has not recovered yet. Retry when the cause (a full disk) is
    /// gone, else restart.
    #[error("store is down after an earlier error: {cause}")]
    Down { cause: Box<StoreError> },
    /// The writer's queue is full. Retry later.
    #[error("writer queue is full ({capacity} requests waiting)")]
    QueueFull { capacity: usize },
    #[error("writer thread has ended")]
    WriterGone,
    /// The system's random number generator failed. Restart the machine.
    #[error("no random bytes from the system")]
    NoRandomness,
}

impl StoreError {
    /// Whether the disk is full, so that the caller may retry when space is free.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Engine(error) => error.is_full(),
            Self::Down { cause } => cause.is_full(),
            _ => false,
        }
    }
}

/// Errors of the audit segment files.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum SegmentError {
    /// The disk is (nearly) full. Nothing was written. Operator's to fix: free space; the same append then succeeds.
    #[error("disk full: {need_bytes} bytes needed including the reserve, {free_bytes} free; free space and retry")]
    Full {
        /// Largest expected size of the write, plus the reserve that is kept free. Both numbers are 0 if the file system itself refused.
        need_bytes: u64,
        free_bytes: u64,
    },
    /// The file system returned an error. After a failed sync the page cache cannot be trusted: restart the process.
    #[error("input/output error during {during} of {path}: {detail}")]
    Io { during: &'static str, path: String, kind: io::ErrorKind, detail: String },
    /// A batch other than a torn last one is damaged. The disk's fault or an attacker's. The file was not changed.
    #[error("segment {path} is damaged at byte {offset} ({detail}); positions from {position} are lost: {REJOIN}")]
    Damaged {
        path: String,
        offset: u64,
        /// First position that cannot be read.
        position: u64,
        detail: &'static str,
    },
    /// The first segment file, or one between two others, is missing.
    #[error("audit segment starting at position {position} is missing; {REJOIN}")]
    MissingSegment {
        /// First missing position.
        position: u64,
    },
    /// Acknowledged batches are missing at the end. The disk's fault or an attacker's.
    #[error("audit segments end before position {found_next}, but everything before {acknowledged_next} was acknowledged; {REJOIN}")]
    TailLost {
        /// First missing position.
        found_next: u64,
        /// All positions before this one were acknowledged.
        acknowledged_next: u64,
    },
    /// The appended positions are not consecutive, or leave a gap after the last entry. Caller's fault.
    #[error("audit position {got} does not follow: {expected} is next")]
    NotContiguous { expected: u64, got: u64 },
    /// The entry at this position is on disk with other bytes: the caller's history diverged from it. Stop the process.
    #[error("audit position {position} is on disk with other bytes")]
    Differs { position: u64 },
    /// A batch or entry is too large. Caller's fault.
    #[error("audit {what} of {bytes} bytes is over the limit of {max_bytes} bytes")]
    TooLarge {
        /// `entry` or `batch`.
        what: &'static str,
        bytes: u64,
        max_bytes: u64,
    },
    /// An earlier error left the end of the last file unknown. Open the segments again.
    #[error("audit segments are closed after an earlier error; open them again")]
    Closed,
}

const REJOIN: &str = "the disk was damaged or altered: do not repair it, move the directory away and rejoin the cluster as a new member";
