//! Persistent store of a Raft node: log, vote, committed position, state blobs, newest snapshot and sealed shares.
//!
//! Owns: keys and layouts inside the trees, contiguity of the log (checked at every write and at start), opening with a time limit.
//! Never: interprets an entry, vote or share (callers encode them); starts on a store with an error.
//! All calls block; Raft uses the store through [`crate::writer::LogWriter`].

mod change_batch;
mod snapshot;

use std::path::PathBuf;
use std::sync::mpsc;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use self::change_batch::ChangeBatch;
pub use self::snapshot::{CHUNK_BYTES, SnapshotRecord, SnapshotWriter};
use crate::engine::{Engine, EngineConfig, EngineKind, Page, check_space, open_engine};
use crate::error::{EngineError, StoreError};
use crate::log_entry::{LogEntry, LogPosition};
use crate::sealed::{LogBounds, OpenedRecord, RecordKey, Recovered, Sealed, Stamp};
use crate::tree::Tree;

/// One change of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Appends entries, which must follow the last one. The log of an empty store begins at index 0 or 1.
    Append(Vec<LogEntry>),
    /// Removes all entries after this index. `None` removes all entries that were not purged.
    TruncateAfter(Option<u64>),
    /// Removes all entries up to and including this position. If the position is past the end of the log, because a snapshot was
    /// installed, the log continues after it.
    PurgeUpto(LogPosition),
    /// Replaces the vote.
    Vote(Vec<u8>),
    /// Replaces or removes the committed position.
    Committed(Option<Vec<u8>>),
    /// Replaces or removes state blobs by name.
    State(Vec<(String, Option<Vec<u8>>)>),
    /// Replaces or removes one sealed share.
    Share {
        name: String,
        /// The share as sealed by the caller, or `None` to remove it.
        bytes: Option<Vec<u8>>,
    },
}

/// Location and limits of a store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreConfig {
    /// Directory of the engine files and the anchor.
    pub dir: PathBuf,
    pub engine: EngineKind,
    /// Free space to keep on the file system; a write that could go below it is refused.
    pub reserve_bytes: u64,
    /// Memory for the engine's page cache.
    pub cache_bytes: u64,
    /// Time limit of an open, because damaged files can make an engine loop.
    pub open_timeout: Duration,
}

impl StoreConfig {
    /// `engine` in `dir`, with the default reserve and cache of [`EngineConfig::new`] and ten minutes to open.
    pub fn new(engine: EngineKind, dir: impl Into<PathBuf>) -> Self {
        let EngineConfig { kind, dir, reserve_bytes, cache_bytes } = EngineConfig::new(engine, dir);
        Self { dir, engine: kind, reserve_bytes, cache_bytes, open_timeout: Duration::from_secs(600) }
    }

    /// Refuses to start on a disk that is too full for writes. It requires a little more space than a running store does, so that a node
    /// that ended on a full disk does not restart in a loop.
    ///
    /// # Errors
    /// [`EngineError::Full`]: free space first. [`EngineError::Io`] if the free space cannot be read.
    pub fn check_room(&self) -> Result<(), StoreError> {
        let there = self.dir.ancestors().find(|dir| dir.exists()).unwrap_or(&self.dir);
        Ok(check_space(there, START_BYTES, self.reserve_bytes)?)
    }
}

#[derive(Debug)]
pub struct LogStore {
    sealed: Sealed,
    /// Serializes writes, because each is checked against the ends of the log.
    writing: Mutex<()>,
    /// Ticket of the newest snapshot writer. Writers with an older ticket are refused.
    snapshot_ticket: Mutex<u64>,
}

impl LogStore {
    /// Opens or creates the store in `config.dir` and verifies all records.
    ///
    /// # Errors
    /// [`StoreError`]: do not start; the message states what is wrong and how to rejoin. After [`EngineError::OpenTimedOut`] the opening
    /// thread still runs: end the process.
    pub fn open(config: &StoreConfig, key: &RecordKey) -> Result<Self, StoreError> {
        let (key, config) = (key.share(), config.clone());
        let limit = config.open_timeout;
        let (answer, opened) = mpsc::sync_channel(1);
        std::thread::Builder::new()
            .name("guarded-storage-open".to_owned())
            .spawn(move || {
                let _receiver_gone_after_timeout = answer.send(Self::open_here(&config, &key));
            })
            .map_err(|error| EngineError::from_io("spawn thread", &error))?;
        match opened.recv_timeout(limit) {
            Ok(store) => store,
            Err(mpsc::RecvTimeoutError::Timeout) => Err(EngineError::OpenTimedOut { limit_seconds: limit.as_secs() }.into()),
            Err(mpsc::RecvTimeoutError::Disconnected) => Err(EngineError::Panicked { detail: "opening thread ended".to_owned() }.into()),
        }
    }

    fn open_here(config: &StoreConfig, key: &RecordKey) -> Result<Self, StoreError> {
        let engine = EngineConfig {
            kind: config.engine,
            dir: config.dir.join("engine"),
            reserve_bytes: config.reserve_bytes,
            cache_bytes: config.cache_bytes,
        };
        std::fs::create_dir_all(&config.dir).map_err(|error| EngineError::from_io("create directory", &error))?;
        let anchor = (config.engine != EngineKind::Memory).then(|| config.dir.join("anchor"));
        let engine = open_engine(&engine)?;
        Self::on_engine(engine, key, anchor.as_deref())
    }

    /// Opens or creates a store on an engine that is already open. `anchor`: see [`Sealed::open`].
    ///
    /// # Errors
    /// As [`LogStore::open`].
    pub fn on_engine(engine: Box<dyn Engine>, key: &RecordKey, anchor: Option<&std::path::Path>) -> Result<Self, StoreError> {
        let sealed = Sealed::open(engine, key, anchor)?;
        let store = Self { sealed, writing: Mutex::new(()), snapshot_ticket: Mutex::new(0) };
        store.check_log()?;
        store.remove_unfinished_snapshots()?;
        Ok(store)
    }

    /// Appends entries durably; see [`Change::Append`].
    ///
    /// # Errors
    /// [`StoreError::NotContiguous`], [`StoreError::TermFalls`], and as [`Sealed::write`].
    pub fn append(&self, entries: &[LogEntry]) -> Result<(), StoreError> {
        self.write(&[Change::Append(entries.to_vec())])
    }

    /// Removes all entries after `index`; see [`Change::TruncateAfter`].
    ///
    /// # Errors
    /// [`StoreError::OutsideLog`] if `index` was purged; as [`Sealed::write`].
    pub fn truncate_after(&self, index: Option<u64>) -> Result<(), StoreError> {
        self.write(&[Change::TruncateAfter(index)])
    }

    /// Removes all entries up to `position`; see [`Change::PurgeUpto`].
    ///
    /// # Errors
    /// As [`Sealed::write`].
    pub fn purge_upto(&self, position: LogPosition) -> Result<(), StoreError> {
        self.write(&[Change::PurgeUpto(position)])
    }

    /// Replaces the vote durably.
    ///
    /// # Errors
    /// As [`Sealed::write`].
    pub fn save_vote(&self, vote: &[u8]) -> Result<(), StoreError> {
        self.write(&[Change::Vote(vote.to_vec())])
    }

    /// Replaces or removes the committed position durably.
    ///
    /// # Errors
    /// As [`Sealed::write`].
    pub fn save_committed(&self, committed: Option<&[u8]>) -> Result<(), StoreError> {
        self.write(&[Change::Committed(committed.map(<[u8]>::to_vec))])
    }

    /// Replaces one state blob durably.
    ///
    /// # Errors
    /// As [`Sealed::write`].
    pub fn save_state(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        self.write(&[Change::State(vec![(name.to_owned(), Some(bytes.to_vec()))])])
    }

    /// Replaces one sealed share durably.
    ///
    /// # Errors
    /// As [`Sealed::write`].
    pub fn save_share(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        self.write(&[Change::Share { name: name.to_owned(), bytes: Some(bytes.to_vec()) }])
    }

    /// Removes one sealed share durably.
    ///
    /// # Errors
    /// As [`Sealed::write`].
    pub fn delete_share(&self, name: &str) -> Result<(), StoreError> {
        self.write(&[Change::Share { name: name.to_owned(), bytes: None }])
    }

    /// Applies `changes` in order, atomically and durably.
    ///
    /// # Errors
    /// The error of the first invalid change, in which case nothing is written; as [`Sealed::write`].
    pub fn write(&self, changes: &[Change]) -> Result<(), StoreError> {
        let writing = self.lock();
        let mut pending = ChangeBatch::new(&self.sealed);
        for change in changes {
            pending.add(change)?;
        }
        self.commit(&writing, pending)
    }

    /// Applies the valid ones of `changes` in order with one flush, and returns one result for each.
    pub fn write_each(&self, changes: &[Change]) -> Vec<Result<(), StoreError>> {
        let writing = self.lock();
        let mut pending = ChangeBatch::new(&self.sealed);
        let mut answers: Vec<Result<(), StoreError>> = changes.iter().map(|change| pending.add(change)).collect();
        if let Err(error) = self.commit(&writing, pending) {
            for answer in &mut answers {
                if answer.is_ok() {
                    *answer = Err(error.clone());
                }
            }
        }
        answers
    }

    fn commit(&self, _writing: &MutexGuard<'_, ()>, pending: ChangeBatch<'_>) -> Result<(), StoreError> {
        match pending.finish() {
            Some(batch) => self.sealed.write(batch),
            None => Ok(()),
        }
    }

    /// Entries with `from <= index < to`, in order and without a gap, as many as `page` allows. Indexes outside the log are skipped.
    ///
    /// # Errors
    /// [`StoreError::Gap`], [`StoreError::Tampered`].
    pub fn read_range(&self, from: u64, to: u64, page: Page) -> Result<Vec<LogEntry>, StoreError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let records = self.sealed.range(Tree::Log, &from.to_be_bytes(), Some(&to.to_be_bytes()), page)?;
        let mut entries: Vec<LogEntry> = Vec::with_capacity(records.len());
        for record in records {
            let entry = entry(record)?;
            if let Some(before) = entries.last() {
                let expected = before.index.saturating_add(1);
                if entry.index != expected {
                    return Err(StoreError::Gap { expected, found: Some(entry.index) });
                }
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Index and term of one entry that is still in the log.
    ///
    /// # Errors
    /// As [`Sealed::get`].
    pub fn position(&self, index: u64) -> Result<Option<LogPosition>, StoreError> {
        let record = self.sealed.get(Tree::Log, &index.to_be_bytes())?;
        Ok(record.map(|record| LogPosition { index, term: record.stamp.term }))
    }

    /// Position of the newest entry, whether purged or not; `None` in a new store.
    pub fn last(&self) -> Option<LogPosition> {
        self.sealed.bounds().last
    }

    /// Position of the newest purged entry.
    pub fn last_purged(&self) -> Option<LogPosition> {
        self.sealed.bounds().purged
    }

    /// Both ends of the log, read atomically.
    pub fn bounds(&self) -> LogBounds {
        self.sealed.bounds()
    }

    /// Whether the store never had a log entry or a vote, which means that no node ever took part in a cluster with it.
    ///
    /// # Errors
    /// As [`LogStore::read_vote`].
    pub fn is_blank(&self) -> Result<bool, StoreError> {
        let bounds = self.bounds();
        Ok(bounds.last.is_none() && bounds.purged.is_none() && self.read_vote()?.is_none())
    }

    /// The vote, if one was saved.
    ///
    /// # Errors
    /// As [`Sealed::get`].
    pub fn read_vote(&self) -> Result<Option<Vec<u8>>, StoreError> {
        self.value(Tree::Vote, KEY_VOTE)
    }

    /// The committed position, if one was saved.
    ///
    /// # Errors
    /// As [`Sealed::get`].
    pub fn read_committed(&self) -> Result<Option<Vec<u8>>, StoreError> {
        self.value(Tree::Vote, KEY_COMMITTED)
    }

    /// The state blob `name`, if there is one.
    ///
    /// # Errors
    /// As [`Sealed::get`].
    pub fn load_state(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.value(Tree::State, name.as_bytes())
    }

    /// The sealed share `name`, if there is one.
    ///
    /// # Errors
    /// As [`Sealed::get`].
    pub fn load_share(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.value(Tree::Shares, name.as_bytes())
    }

    /// Names of all sealed shares, in order.
    ///
    /// # Errors
    /// As [`Sealed::get`].
    pub fn share_names(&self) -> Result<Vec<String>, StoreError> {
        self.names(Tree::Shares)
    }

    /// Names of all state blobs, in order.
    ///
    /// # Errors
    /// As [`Sealed::get`].
    pub fn state_names(&self) -> Result<Vec<String>, StoreError> {
        self.names(Tree::State)
    }

    /// Whether the outcome of a write is unknown, so that [`LogStore::recover`] is needed.
    pub fn is_down(&self) -> bool {
        self.sealed.is_down()
    }

    /// Reopens the engine after a failed write and determines whether that write is on disk.
    ///
    /// # Errors
    /// The store stays down; call again when there is space.
    pub fn recover(&self) -> Result<Recovered, StoreError> {
        let _writing = self.lock();
        let outcome = self.sealed.recover()?;
        self.check_log()?;
        Ok(outcome)
    }

    /// Sequence number of the last commit.
    pub fn sequence(&self) -> u64 {
        self.sealed.sequence()
    }

    pub fn engine(&self) -> EngineKind {
        self.sealed.engine()
    }

    /// See [`Sealed::sync_anchor`].
    ///
    /// # Errors
    /// As [`Sealed::sync_anchor`].
    pub fn sync_anchor(&self) -> Result<(), StoreError> {
        self.sealed.sync_anchor()
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn snapshot_ticket(&self) -> MutexGuard<'_, u64> {
        self.snapshot_ticket.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn value(&self, tree: Tree, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.sealed.get(tree, key)?.map(|record| record.value))
    }

    fn names(&self, tree: Tree) -> Result<Vec<String>, StoreError> {
        let mut names = Vec::new();
        let mut from = Vec::new();
        loop {
            let records = self.sealed.range(tree, &from, None, Page::SCAN)?;
            let Some(last) = records.last() else { return Ok(names) };
            from.clone_from(&last.key);
            from.push(0);
            names.extend(records.into_iter().map(|record| String::from_utf8_lossy(&record.key).into_owned()));
        }
    }

    /// Checks that the log has every index from the purged position to the last one, and that terms never decrease.
    fn check_log(&self) -> Result<(), StoreError> {
        let bounds = self.sealed.bounds();
        let mut before = bounds.purged;
        let mut from = 0u64;
        loop {
            let entries = self.read_range(from, u64::MAX, Page::SCAN)?;
            let Some(newest) = entries.last() else { break };
            from = newest.index.saturating_add(1);
            for entry in &entries {
                change_batch::check_follows(before, entry.position()).map_err(|error| match error {
                    StoreError::NotContiguous { expected, got } => StoreError::Gap { expected, found: Some(got) },
                    error => error,
                })?;
                before = Some(entry.position());
            }
        }
        if before != bounds.last {
            let expected = before.map_or(0, |before| before.index.saturating_add(1));
            return Err(StoreError::Gap { expected, found: None });
        }
        Ok(())
    }
}

fn entry(record: OpenedRecord) -> Result<LogEntry, StoreError> {
    let Stamp { index, term } = record.stamp;
    // The stamp is authenticated together with the key, so this fails only if the write was wrong.
    if record.key != index.to_be_bytes() {
        return Err(StoreError::Gap { expected: index, found: None });
    }
    Ok(LogEntry { index, term, payload: record.value })
}

const KEY_VOTE: &[u8] = b"vote";
const KEY_COMMITTED: &[u8] = b"committed";
/// Size of the write for which [`StoreConfig::check_room`] requires space; `check_space` multiplies it by four.
const START_BYTES: u64 = 1 << 20;
/// Largest log entry, vote, state blob or share, in bytes.
pub const ENTRY_BYTES_MAX: usize = 8 << 20;
/// Longest name of a state blob or share, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
const _: () = assert!(ENTRY_BYTES_MAX + 64 <= crate::engine::VALUE_BYTES_MAX);
const _: () = assert!(NAME_BYTES_MAX <= crate::engine::KEY_BYTES_MAX);
