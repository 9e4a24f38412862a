//! Audit log leaves in segment files.
//!
//! Owns: the encoding of a leaf in a segment, and the runs of segments into which snapshots cut the log.
//! Never: interprets a record, or replaces a leaf by different bytes.
//! Source: threshold.md §2.6 (leaves), architecture.md §8 (append-only segment files).
//!
//! A node that installs a snapshot has no leaves for the entries it skipped. Segments hold no gaps, so each snapshot that leaves one
//! begins a new run: a directory named by its first position. What lies between two runs is fetched from other nodes. Only the newest run
//! is written; of the others at most one has open files. Pruning removes whole runs, and whole files at the start of a run (ADR 0051).
//! ```text
//! entry = version(1)=1 ‖ record_len(2) ‖ record ‖ body
//! ```

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use dstack_protocol::{
    Wire as _,
    log::{Record, RecordKind},
};
use dstack_storage::{RecordKey, SegmentConfig, SegmentError, Segments, segments};
use tracing::warn;

use crate::contract::LeafSink;
use dstack_ledger::Leaf;

const LEAF_VERSION: u8 = 1;
/// Extension of the directory of a run that is being deleted.
const PRUNED: &str = "pruned";
/// Bytes of leaves written with one flush.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Deferred leaves are written as one batch, which a read of any of them verifies whole.
const DEFERRED_MAX: usize = 64;

/// The audit log cannot be read or written.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum AuditLogError {
    #[error(transparent)]
    Segments(#[from] SegmentError),
    /// The directory cannot be read or created. The operator must fix it.
    #[error("audit directory {path}: {detail}")]
    Directory { path: String, detail: String },
    /// A stored entry is not a leaf of a known version: it is damaged, or a newer build wrote it.
    #[error("audit entry {pos} is no leaf of version {LEAF_VERSION}")]
    Entry { pos: u64 },
    /// A record is longer than its length field allows. Our fault.
    #[error("record of {got_bytes} bytes at {pos}")]
    RecordTooLong { pos: u64, got_bytes: usize },
}

impl AuditLogError {
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Segments(SegmentError::Full { .. }))
    }
}

impl From<AuditLogError> for io::Error {
    fn from(error: AuditLogError) -> Self {
        io::Error::new(if error.is_full() { io::ErrorKind::StorageFull } else { io::ErrorKind::Other }, error)
    }
}

/// The leaves this node has. Clones share the files; every call blocks.
#[derive(Clone)]
pub struct AuditLog {
    inner: Arc<Mutex<Inner>>,
    defers: bool,
}

struct Inner {
    dir: PathBuf,
    key: Option<RecordKey>,
    segment_bytes_max: u64,
    /// By first position; the last one is written. Never empty.
    runs: BTreeMap<u64, Segments>,
    /// The older run that was read last: its files may be open.
    read: Option<u64>,
    /// Leaves that follow the stored ones, and wait for the next append or read.
    deferred: Vec<Leaf>,
    /// Whether the last write failed.
    has_failed: bool,
}

fn directory(path: &Path, cause: &std::io::Error) -> AuditLogError {
    AuditLogError::Directory { path: path.display().to_string(), detail: cause.to_string() }
}

fn run_dir(dir: &Path, first: u64) -> PathBuf {
    dir.join(format!("{first:020}"))
}

pub(crate) fn encode(leaf: &Leaf) -> Result<Vec<u8>, AuditLogError> {
    let got_bytes = leaf.record.len();
    let length = u16::try_from(got_bytes).map_err(|_| AuditLogError::RecordTooLong { pos: leaf.pos, got_bytes })?;
    let mut bytes = Vec::with_capacity(3 + got_bytes + leaf.body.len());
    bytes.push(LEAF_VERSION);
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(&leaf.record);
    bytes.extend_from_slice(&leaf.body);
    Ok(bytes)
}

pub(crate) fn decode(pos: u64, bytes: &[u8]) -> Result<Leaf, AuditLogError> {
    let parsed = bytes.split_first_chunk::<3>().and_then(|([version, high, low], rest)| {
        (*version == LEAF_VERSION).then_some(())?;
        rest.split_at_checked(usize::from(u16::from_be_bytes([*high, *low])))
    });
    let (record, body) = parsed.ok_or(AuditLogError::Entry { pos })?;
    Ok(Leaf { pos, record: record.to_vec(), body: body.to_vec() })
}

impl Inner {
    /// Opens or creates the run at `first`, which comes after all others.
    fn begin_run(&mut self, first: u64) -> Result<(), AuditLogError> {
        let defaults = SegmentConfig::new(run_dir(&self.dir, first));
        let config = SegmentConfig { first_position: first, segment_bytes_max: self.segment_bytes_max, ..defaults };
        let run = Segments::open(config, self.key.as_ref())?;
        if let Some(before) = self.newest() {
            before.close_files();
        }
        self.runs.insert(first, run);
        Ok(())
    }

    /// The run that may hold `pos`. The files of all other runs but the newest are closed.
    fn run_of(&mut self, pos: u64) -> Option<&Segments> {
        let first = *self.runs.range(..=pos).next_back()?.0;
        if self.runs.last_key_value().is_some_and(|(newest, _)| *newest != first)
            && let Some(before) = self.read.replace(first).filter(|before| *before != first)
            && let Some(run) = self.runs.get_mut(&before)
        {
            run.close_files();
        }
        self.runs.get(&first)
    }

    /// Stores the deferred leaves and then `leaves`.
    fn append(&mut self, leaves: &[Leaf]) -> Result<(), AuditLogError> {
        let written = self.write(leaves);
        self.has_failed = written.is_err();
        written.map(|()| self.deferred.clear())
    }

    fn write(&mut self, leaves: &[Leaf]) -> Result<(), AuditLogError> {
        let Some(run) = self.runs.values_mut().next_back() else { return Ok(()) };
        let mut batch: Vec<(u64, Vec<u8>)> = Vec::new();
        let mut bytes = 0usize;
        // A restart applies entries again whose leaves may have been pruned since.
        let first = run.first_position();
        for leaf in self.deferred.iter().chain(leaves).filter(|leaf| leaf.pos >= first) {
            let entry = encode(leaf)?;
            bytes = bytes.saturating_add(entry.len());
            batch.push((leaf.pos, entry));
            if bytes >= BATCH_BYTES_MAX {
                run.append(&std::mem::take(&mut batch))?;
                bytes = 0;
            }
        }
        if batch.is_empty() { Ok(()) } else { Ok(run.append(&batch)?) }
    }

    fn newest(&mut self) -> Option<&mut Segments> {
        self.runs.last_entry().map(|entry| entry.into_mut())
    }
}

impl AuditLog {
    /// Opens or creates the log in `dir`. With a `key`, the checksums of the files are keyed. After an error the node must not start.
    pub fn open(dir: impl Into<PathBuf>, key: Option<RecordKey>) -> Result<Self, AuditLogError> {
        let SegmentConfig { dir, segment_bytes_max, .. } = SegmentConfig::new(dir);
        Self::with_segment_size(dir, key, segment_bytes_max)
    }

    /// As [`AuditLog::open`], with the size at which a new file begins.
    pub fn with_segment_size(dir: PathBuf, key: Option<RecordKey>, segment_bytes_max: u64) -> Result<Self, AuditLogError> {
        std::fs::create_dir_all(&dir).map_err(|cause| directory(&dir, &cause))?;
        let mut firsts = std::collections::BTreeSet::new();
        for entry in std::fs::read_dir(&dir).map_err(|cause| directory(&dir, &cause))? {
            let entry = entry.map_err(|cause| directory(&dir, &cause))?;
            firsts.extend(entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        if firsts.is_empty() {
            firsts.insert(0);
        }
        let mut inner = Inner { dir, key, segment_bytes_max, runs: BTreeMap::new(), read: None, deferred: Vec::new(), has_failed: false };
        for first in firsts {
            inner.begin_run(first)?;
        }
        Ok(Self { inner: Arc::new(Mutex::new(inner)), defers: false })
    }

    /// A sink for the same files that defers the leaves of releases (ADR 0062). The Raft log must be readable after a restart.
    #[must_use]
    pub fn deferring(&self) -> Self {
        Self { defers: true, ..self.clone() }
    }

    /// Stores the deferred leaves first, so that a reader finds every release that was answered.
    fn lock(&self) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        // The next append reports a failure.
        if !inner.deferred.is_empty() && !inner.has_failed {
            let _ = inner.append(&[]);
        }
        inner
    }

    /// Number of the next leaf this node will store.
    pub fn next(&self) -> u64 {
        self.lock().newest().map_or(0, |run| run.next_position())
    }

    /// Leaves from `from` on, in order and without a gap, at most `leaves_max` and, after the first, no more than `bytes_max`
    /// together. Empty if this node does not have the leaf at `from`.
    pub fn read_range(&self, from: u64, leaves_max: usize, bytes_max: usize) -> Result<Vec<Leaf>, AuditLogError> {
        let mut inner = self.lock();
        let Some(run) = inner.run_of(from) else { return Ok(Vec::new()) };
        let entries = run.read_range(from, leaves_max, bytes_max)?;
        entries.into_iter().map(|(pos, bytes)| decode(pos, &bytes)).collect()
    }

    /// Calls `visit` for each leaf from `from` on, until it returns false or a leaf is missing. Appends go on meanwhile.
    pub fn scan(&self, mut from: u64, mut visit: impl FnMut(Leaf) -> bool) -> Result<(), AuditLogError> {
        loop {
            let excerpt = self.lock().runs.range(..=from).next_back().and_then(|(_, run)| run.excerpt(from));
            let Some(excerpt) = excerpt else { return Ok(()) };
            let mut decoded = Ok(());
            let goes_on = excerpt.visit(|pos, bytes| {
                from = pos.saturating_add(1);
                decode(pos, &bytes).map_err(|error| decoded = Err(error)).is_ok_and(&mut visit)
            })?;
            if !goes_on {
                return decoded;
            }
        }
    }

    /// The positions that this node has: one range for each run, ascending. The last one may be empty.
    pub fn kept(&self) -> Vec<Range<u64>> {
        let inner = self.lock();
        let is_newest = |first: &u64| inner.runs.last_key_value().is_some_and(|(newest, _)| newest == first);
        let ranges = inner.runs.iter().map(|(first, run)| (first, run.first_position()..run.next_position()));
        ranges.filter(|(first, range)| !range.is_empty() || is_newest(first)).map(|(_, range)| range).collect()
    }

    /// Total size of the segment files.
    pub fn size_bytes(&self) -> u64 {
        self.lock().runs.values().map(Segments::size_bytes).sum()
    }

    /// Deletes the files whose leaves all lie in `range`, except the newest file. Runs that begin before the range are not touched. After
    /// a crash or an error the log is consistent, and the same call deletes the rest.
    pub fn prune(&self, range: Range<u64>) -> Result<(), AuditLogError> {
        let (dir, firsts) = {
            let inner = self.lock();
            (inner.dir.clone(), inner.runs.keys().copied().filter(|first| range.contains(first)).collect::<Vec<u64>>())
        };
        for first in firsts {
            let (path, mut inner) = (run_dir(&dir, first), self.lock());
            let is_newest = inner.runs.last_key_value().is_some_and(|(newest, _)| *newest == first);
            let Some(run) = inner.runs.get_mut(&first) else { continue };
            let is_whole = !is_newest && run.next_position() <= range.end;
            if is_whole {
                let renamed = std::fs::rename(&path, path.with_extension(PRUNED)).and_then(|()| std::fs::File::open(&dir)?.sync_all());
                renamed.map_err(|cause| directory(&path, &cause))?;
                inner.runs.remove(&first);
            } else {
                run.prune_before(range.end)?;
                // Deleting takes long, so it does not hold up appends.
                drop(inner);
                segments::sweep(&path)?;
            }
        }
        for entry in std::fs::read_dir(&dir).map_err(|cause| directory(&dir, &cause))? {
            let path = entry.map_err(|cause| directory(&dir, &cause))?.path();
            if path.extension().is_some_and(|extension| extension == PRUNED) {
                std::fs::remove_dir_all(&path).map_err(|cause| directory(&path, &cause))?;
            }
        }
        Ok(())
    }

    /// Stores `leaves`; see [`LeafSink::append`].
    ///
    /// # Errors
    /// [`AuditLogError`]; [`SegmentError::Differs`] when a stored leaf has other bytes.
    pub fn append(&self, leaves: &[Leaf]) -> Result<(), AuditLogError> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).append(leaves)
    }

    /// Continues the log at position `size`; see [`LeafSink::skip_to`].
    pub fn skip_to(&self, size: u64) -> Result<(), AuditLogError> {
        let mut inner = self.lock();
        inner.append(&[])?;
        let next = inner.newest().map_or(0, |run| run.next_position());
        if next >= size {
            return Ok(());
        }
        warn!(first_missing = next, size, "audit leaves below a snapshot are missing here");
        inner.begin_run(size)
    }
}

impl LeafSink for AuditLog {
    fn append(&mut self, leaves: &[Leaf]) -> io::Result<()> {
        Ok(AuditLog::append(self, leaves)?)
    }

    fn defer(&mut self, leaves: &[Leaf]) -> bool {
        // A signed tree head must never be ahead of the files, and only other records cause one.
        let is_of_release = |leaf: &Leaf| {
            Record::decode(&leaf.record).is_ok_and(|record| matches!(record.kind, RecordKind::Intent | RecordKind::Coordinator))
        };
        let Ok(mut inner) = self.inner.try_lock() else { return false };
        let fits = !inner.has_failed && inner.deferred.len().saturating_add(leaves.len()) <= DEFERRED_MAX;
        let takes = self.defers && fits && leaves.iter().all(is_of_release);
        if takes {
            inner.deferred.extend_from_slice(leaves);
        }
        takes
    }

    fn skip_to(&mut self, size: u64) -> io::Result<()> {
        Ok(AuditLog::skip_to(self, size)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaf(pos: u64) -> Leaf {
        Leaf { pos, record: format!("record {pos}").into_bytes(), body: vec![pos as u8; 10] }
    }

    fn leaves(range: std::ops::Range<u64>) -> Vec<Leaf> {
        range.map(leaf).collect()
    }

    #[test]
    fn leaves_survive_a_restart_and_repeats_are_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path(), None).unwrap();
        log.append(&leaves(0..5)).unwrap();
        drop(log);
        let log = AuditLog::open(dir.path(), None).unwrap();
        log.append(&leaves(2..8)).unwrap();
        assert_eq!((log.next(), log.read_range(1, 100, 1 << 20).unwrap()), (8, leaves(1..8)));
    }

    fn of_kind(kind: RecordKind, pos: u64) -> Leaf {
        let (log_time, epoch) = (dstack_protocol::UnixMillis(0), dstack_protocol::Epoch(1));
        Leaf { record: Record { pos, log_time, epoch, kind, outcome: 0, body_hash: [0; 32] }.encode(), ..leaf(pos) }
    }

    #[test]
    fn only_releases_are_deferred_and_a_reader_or_a_later_leaf_stores_them() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = AuditLog::open(dir.path(), None).unwrap();
        let (mut sink, stored) = (log.deferring(), || AuditLog::open(dir.path(), None).unwrap().next());
        let intent = |pos| [of_kind(RecordKind::Intent, pos)];
        assert!(!log.defer(&intent(0)) && sink.defer(&intent(0)) && !sink.defer(&[of_kind(RecordKind::Beacon, 1)]));
        assert_eq!(stored(), 0);
        log.append(&[of_kind(RecordKind::Beacon, 1)]).unwrap();
        assert_eq!((2..200).take_while(|pos| sink.defer(&intent(*pos))).count(), DEFERRED_MAX);
        assert_eq!(stored(), 2);
        assert_eq!(log.read_range(65, 100, 1 << 20).unwrap(), intent(65));
        assert_eq!(stored(), 66);
    }

    #[test]
    fn a_deferred_leaf_that_cannot_be_stored_fails_the_next_append() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = AuditLog::open(dir.path(), None).unwrap().deferring();
        log.append(&leaves(0..1)).unwrap();
        assert!(log.defer(&[of_kind(RecordKind::Intent, 0)]));
        assert_eq!(log.next(), 1);
        assert!(!log.defer(&[of_kind(RecordKind::Intent, 1)]));
        assert_eq!(log.append(&leaves(1..2)), Err(AuditLogError::Segments(SegmentError::Differs { position: 0 })));
    }

    #[test]
    fn refuses_to_rewrite_a_leaf() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path(), None).unwrap();
        log.append(&leaves(0..3)).unwrap();
        let other = Leaf { body: vec![9], ..leaf(1) };
        assert_eq!(log.append(&[other]), Err(AuditLogError::Segments(SegmentError::Differs { position: 1 })));
        assert_eq!(log.read_range(1, 1, 1 << 20).unwrap(), [leaf(1)]);
    }

    #[test]
    fn a_snapshot_begins_a_new_run_and_the_gap_stays_visible() {
        let dir = tempfile::tempdir().unwrap();
        let log = AuditLog::open(dir.path(), None).unwrap();
        log.append(&leaves(0..3)).unwrap();
        log.skip_to(2).unwrap();
        log.skip_to(10).unwrap();
        log.append(&leaves(10..12)).unwrap();
        drop(log);
        let log = AuditLog::open(dir.path(), None).unwrap();
        log.append(&leaves(11..13)).unwrap();
        let read = |from| log.read_range(from, 100, 1 << 20).unwrap();
        assert_eq!((read(1), read(5), read(10)), (leaves(1..3), vec![], leaves(10..13)));
    }

    /// A node that often falls behind, or that cannot seal and starts empty each time, begins a run with each snapshot.
    #[test]
    fn old_runs_hold_no_files_open() {
        let dir = tempfile::tempdir().unwrap();
        let open_files = || {
            let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
            descriptors.filter(|descriptor| std::fs::read_link(descriptor.path()).is_ok_and(|to| to.starts_with(dir.path()))).count()
        };
        let log = AuditLog::open(dir.path(), None).unwrap();
        for run in 0..50 {
            log.skip_to(run * 10).unwrap();
            log.append(&leaves(run * 10..run * 10 + 5)).unwrap();
            assert_eq!(open_files(), 1);
        }
        let read_all = |log: &AuditLog| {
            for run in 0..50 {
                assert_eq!(log.read_range(run * 10, 100, 1 << 20).unwrap(), leaves(run * 10..run * 10 + 5));
                assert!(open_files() <= 2);
            }
        };
        read_all(&log);
        drop(log);
        let log = AuditLog::open(dir.path(), None).unwrap();
        assert_eq!(open_files(), 1);
        read_all(&log);
        log.append(&leaves(495..497)).unwrap();
        assert_eq!(log.read_range(494, 100, 1 << 20).unwrap(), leaves(494..497));
    }

    fn scanned(log: &AuditLog, from: u64) -> Vec<u64> {
        let mut found = Vec::new();
        let visit = |read: Leaf| {
            found.push(read.pos);
            read == leaf(read.pos)
        };
        log.scan(from, visit).unwrap();
        found
    }

    #[test]
    fn pruning_takes_whole_files_of_its_range_and_a_replay_is_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let open = || AuditLog::with_segment_size(dir.path().to_owned(), None, 4096).unwrap();
        let log = open();
        // Each batch fills a file. The first run belongs to an earlier lineage.
        for batch in [0..200, 300..500, 600..800, 800..1000, 1000..1200] {
            log.skip_to(batch.start).unwrap();
            log.append(&leaves(batch)).unwrap();
        }
        assert_eq!(scanned(&log, 790), (790..1200).collect::<Vec<_>>());
        log.prune(300..999).unwrap();
        assert_eq!(log.kept(), [0..200, 800..1200]);
        assert_eq!((scanned(&log, 300), scanned(&log, 799), scanned(&log, 198)), (vec![], vec![], vec![198, 199]));
        drop(log);
        let log = open();
        log.append(&leaves(700..1201)).unwrap();
        log.prune(300..5000).unwrap();
        assert_eq!(log.kept(), [0..200, 1200..1201]);
        let files = |path: PathBuf| std::fs::read_dir(path).unwrap().count();
        assert_eq!((files(dir.path().to_owned()), files(run_dir(dir.path(), 600))), (2, 2), "two runs; a marker and a segment");
    }

    #[test]
    fn refuses_entries_that_are_no_leaves() {
        assert_eq!(decode(7, &[]), Err(AuditLogError::Entry { pos: 7 }));
        assert_eq!(decode(7, &[2, 0, 0]), Err(AuditLogError::Entry { pos: 7 }));
        assert_eq!(decode(7, &[1, 0, 5, 1]), Err(AuditLogError::Entry { pos: 7 }));
        assert_eq!(decode(7, &encode(&leaf(7)).unwrap()), Ok(leaf(7)));
    }
}
