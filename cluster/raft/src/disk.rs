//! Raft log, vote and snapshot in the node's store.
//!
//! Owns: the placement of the records, and a cache of the newest entries so that replication and apply need not read the disk. Durability,
//! ordering and authentication belong to [`dstack_storage`].
//! Source: ADR 0002, pitfalls 3 to 5; architecture.md §8.

use std::{
    collections::BTreeMap,
    io,
    ops::{Bound, RangeBounds},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dstack_runtime::blocking;
use dstack_storage::{LogEntry, LogPosition, LogStore, LogWriter, StoreError, engine::Page, log_store::Change};
use futures::{Stream, TryStreamExt as _};
use openraft::{
    LogState, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use tokio::sync::{oneshot, watch};
use tracing::{error, warn};

use crate::{
    format::{self, FormatError},
    transport::{APPEND_BYTES_TARGET, SNAPSHOT_BYTES_MAX},
    types::{Entry, LogId, Payload, SnapshotMeta, TypeConfig, Vote},
};

/// Name of the state blob with the ids of the last two purges. The store keeps index and term of a purge; the leader's seat is here.
const PURGED: &str = "raft.purged";
/// Bytes of commands kept in memory behind the newest entry.
const TAIL_BYTES_MAX: usize = 8 << 20;
/// Entries kept in memory behind the newest entry.
const TAIL_ENTRIES_MAX: usize = 2048;
/// Shortest interval between saves of the committed position. A restarted node replays up to the saved position and learns the rest from
/// the leader.
const COMMITTED_PAUSE: Duration = Duration::from_millis(200);
/// Pause when the writer's queue is full: the disk is behind.
const QUEUE_PAUSE: Duration = Duration::from_millis(1);

fn failed(cause: StoreError) -> io::Error {
    io::Error::new(if cause.is_full() { io::ErrorKind::StorageFull } else { io::ErrorKind::Other }, cause)
}

fn damaged(cause: FormatError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause)
}

/// One node's Raft records. Clones share everything.
#[derive(Clone)]
pub(crate) struct Disk {
    /// `None` after [`Disk::close`], so that the files can be reopened while tasks of openraft are still ending.
    writer: Arc<Mutex<Option<Arc<LogWriter>>>>,
    tail: Arc<Mutex<Tail>>,
    /// Whether a write failed on a full disk. It is recorded here because openraft keeps only the text of an error.
    full: Arc<AtomicBool>,
    snapshot_lock: Arc<Mutex<()>>,
}

/// In-memory copy of the end of the log.
struct Tail {
    purged: Option<LogId>,
    last: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// Whether a task will save `committed` soon.
    committed_waits: bool,
    /// Newest entries, without a gap up to `last`.
    entries: BTreeMap<u64, Entry>,
    bytes: usize,
}

fn command_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        Payload::Normal(command) => command.0.len(),
        Payload::Blank | Payload::Membership(_) => 0,
    }
}

impl Tail {
    fn push(&mut self, entry: Entry) {
        self.last = Some(entry.log_id);
        self.bytes = self.bytes.saturating_add(command_bytes(&entry));
        self.entries.insert(entry.log_id.index, entry);
        while self.bytes > TAIL_BYTES_MAX || self.entries.len() > TAIL_ENTRIES_MAX {
            let Some((_, oldest)) = self.entries.pop_first() else { break };
            self.bytes = self.bytes.saturating_sub(command_bytes(&oldest));
        }
    }

    fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.entries.retain(|index, _| keep(*index));
        self.bytes = self.entries.values().map(command_bytes).sum();
    }

    /// Entries of `from..to`, if all of them are here.
    fn cached(&self, from: u64, to: u64) -> Option<impl Iterator<Item = &Entry>> {
        let first = *self.entries.first_key_value()?.0;
        (first <= from).then(|| self.entries.range(from..to).map(|(_, entry)| entry))
    }

    /// The part of `from..to` that the log has.
    fn clip(&self, from: u64, to: u64) -> (u64, u64) {
        let first = self.purged.map_or(0, |purged| purged.index.saturating_add(1));
        let end = self.last.map_or(0, |last| last.index.saturating_add(1));
        (from.max(first), to.min(end))
    }
}

impl Disk {
    /// Reads the ends of the log, the vote and the committed position.
    pub(crate) fn open(writer: Arc<LogWriter>) -> Result<Self, io::Error> {
        let store = writer.store();
        let bounds = writer.bounds();
        let purged = match bounds.purged {
            None => None,
            Some(position) => {
                let blob = store.load_state(PURGED).map_err(failed)?.unwrap_or_default();
                let ids = blob.chunks(PURGED_ID_BYTES).map(format::decode_log_id).collect::<Result<Vec<_>, _>>().map_err(damaged)?;
                let matches = |id: &LogId| id.index == position.index && id.leader_id.term == position.term;
                let purged = ids.into_iter().find(matches);
                Some(purged.ok_or_else(|| io::Error::other(format!("no record of the purge up to index {}", position.index)))?)
            }
        };
        let last = match bounds.last {
            Some(position) if Some(position) != bounds.purged => {
                let entries = writer.read_range(position.index, position.index.saturating_add(1), Page::entries(1)).map_err(failed)?;
                let entry = entries.first().ok_or_else(|| io::Error::other("the newest log entry is missing"))?;
                Some(decode(entry)?.log_id)
            }
            _ => purged,
        };
        let vote = store.read_vote().map_err(failed)?;
        let committed = store.read_committed().map_err(failed)?;
        let tail = Tail {
            purged,
            last,
            vote: vote.map(|bytes| format::decode_vote(&bytes)).transpose().map_err(damaged)?,
            // The small write of this position can succeed after the append of its entries has failed, as on a full disk.
            committed: committed.map(|bytes| format::decode_log_id(&bytes)).transpose().map_err(damaged)?.min(last),
            committed_waits: false,
            entries: BTreeMap::new(),
            bytes: 0,
        };
        Ok(Self {
            writer: Arc::new(Mutex::new(Some(writer))),
            tail: Arc::new(Mutex::new(tail)),
            full: Arc::default(),
            snapshot_lock: Arc::default(),
        })
    }

    /// Saves the committed position and releases the store; every later call fails.
    pub(crate) fn close(&self) {
        if let Err(cause) = self.save_committed_now() {
            warn!(%cause, "committed position not saved; a restart hears it from the leader");
        }
        drop(self.writer.lock().unwrap_or_else(PoisonError::into_inner).take());
    }

    /// Whether a write failed on a full disk.
    pub(crate) fn was_full(&self) -> bool {
        self.full.load(Ordering::SeqCst)
    }

    /// Passes an error through, and records whether a full disk caused it.
    pub(crate) fn noted(&self, cause: io::Error) -> io::Error {
        if cause.kind() == io::ErrorKind::StorageFull {
            self.full.store(true, Ordering::SeqCst);
        }
        cause
    }

    fn failed(&self, cause: StoreError) -> io::Error {
        self.noted(failed(cause))
    }

    fn writer(&self) -> Result<Arc<LogWriter>, io::Error> {
        let writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        writer.clone().ok_or_else(|| io::Error::other("raft has stopped"))
    }

    /// Returns once the committed position is durable.
    pub(crate) async fn flush_committed(&self) -> Result<(), io::Error> {
        let committed = self.tail().committed;
        let bytes = committed.map(|committed| format::encode_log_id(&committed)).transpose().map_err(damaged)?;
        self.write(Change::Committed(bytes)).await
    }

    /// The write is not awaited: with an older position on disk, a restarted node only learns more from the leader.
    fn save_committed_now(&self) -> Result<(), io::Error> {
        let committed = {
            let mut tail = self.tail();
            tail.committed_waits = false;
            tail.committed
        };
        let bytes = committed.map(|committed| format::encode_log_id(&committed)).transpose().map_err(damaged)?;
        self.writer()?.submit(Change::Committed(bytes), |_| {}).map_err(failed)
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues `change` and returns a receiver that completes when it is durable. Waits only while the writer's queue is full.
    async fn submit(&self, change: Change) -> Result<oneshot::Receiver<Result<(), StoreError>>, io::Error> {
        loop {
            let (done, durable) = oneshot::channel();
            let asked = self.writer()?.submit(change.clone(), move |result| {
                // The caller may have stopped waiting.
                let _ = done.send(result);
            });
            match asked {
                Ok(()) => return Ok(durable),
                Err(StoreError::QueueFull { .. }) => tokio::time::sleep(QUEUE_PAUSE).await,
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    async fn write(&self, change: Change) -> Result<(), io::Error> {
        let durable = self.submit(change).await?;
        durable.await.map_err(|_| io::Error::other("the writer ended"))?.map_err(|cause| self.failed(cause))
    }

    /// The entries of `from..to` that the log has, without a gap. Stops early after `bytes_max` bytes.
    pub(crate) async fn read(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, io::Error> {
        let (from, to) = {
            let tail = self.tail();
            let (from, to) = tail.clip(from, to);
            if from >= to {
                return Ok(Vec::new());
            }
            if let Some(cached) = tail.cached(from, to) {
                let mut bytes = 0usize;
                let fits = |entry: &&Entry| {
                    let before = bytes;
                    bytes = bytes.saturating_add(command_bytes(entry)).saturating_add(format::ENTRY_OVERHEAD_BYTES);
                    before < bytes_max
                };
                return Ok(cached.take_while(fits).cloned().collect());
            }
            (from, to)
        };
        let writer = self.writer()?;
        let read = blocking::spawn(move || read_blocking(&writer, from, to, bytes_max));
        read.await.map_err(io::Error::other)?
    }

    /// Streams the same entries as [`Disk::read`], with at most [`APPEND_BYTES_TARGET`] and one entry in memory, because a leader controls
    /// how many entries wait to be applied.
    fn pages(&self, from: u64, to: u64) -> impl Stream<Item = Result<Entry, io::Error>> + Send + use<> {
        let pages = futures::stream::try_unfold((self.clone(), from), move |(disk, from)| async move {
            let page = disk.read(from, to, APPEND_BYTES_TARGET).await?;
            Ok::<_, io::Error>(page.last().map(|last| last.log_id.index.saturating_add(1)).map(|next| (page, (disk, next))))
        });
        pages.map_ok(|page| futures::stream::iter(page.into_iter().map(Ok))).try_flatten()
    }

    /// Replaces the stored snapshot, unless that is newer: a received one may overtake this node's own, and the log before it is purged.
    pub(crate) async fn save_snapshot(&self, meta: &SnapshotMeta, data: Arc<Vec<u8>>) -> Result<(), io::Error> {
        let (last, meta) = (meta.last_log_id, format::encode_snapshot_meta(meta).map_err(damaged)?);
        let saved = self.with_snapshot(move |store| {
            if last.is_none() || snapshot_last(store)? < last {
                store.save_snapshot(&meta, &data).map_err(failed)?;
            }
            Ok(())
        });
        saved.await.map_err(|cause| self.noted(cause))
    }

    /// The stored snapshot.
    pub(crate) async fn load_snapshot(&self) -> Result<Option<(SnapshotMeta, Vec<u8>)>, io::Error> {
        let loaded = self.with_snapshot(|store| store.load_snapshot(SNAPSHOT_BYTES_MAX as u64).map_err(failed)).await?;
        let Some((record, data)) = loaded else { return Ok(None) };
        Ok(Some((format::decode_snapshot_meta(&record.meta).map_err(damaged)?, data)))
    }

    /// Checks that the log continues the snapshot. openraft would apply it across a gap, which gives a state that no other node has.
    pub(crate) async fn check_no_gap(&self) -> Result<(), io::Error> {
        let stored = self.with_snapshot(snapshot_last).await?;
        let Some(purged) = self.tail().purged.filter(|purged| Some(*purged) > stored) else { return Ok(()) };
        let what = "no snapshot covers them; move the folders raft and audit away, and the node fetches the state from its peers";
        Err(io::Error::other(format!("the log entries up to index {} are purged, and {what}", purged.index)))
    }

    /// Runs one operation on the stored snapshot at a time. The store fails a read or a write that overlaps a later write.
    async fn with_snapshot<T: Send + 'static>(&self, work: impl FnOnce(&LogStore) -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let (store, lock) = (Arc::clone(self.writer()?.store()), Arc::clone(&self.snapshot_lock));
        let done = blocking::spawn(move || {
            let _alone = lock.lock().unwrap_or_else(PoisonError::into_inner);
            work(&store)
        });
        done.await.map_err(io::Error::other)?
    }
}

/// The last entry that the stored snapshot covers.
fn snapshot_last(store: &LogStore) -> Result<Option<LogId>, io::Error> {
    let Some(record) = store.snapshot().map_err(failed)? else { return Ok(None) };
    Ok(format::decode_snapshot_meta(&record.meta).map_err(damaged)?.last_log_id)
}

/// Bytes of one id in the blob [`PURGED`].
const PURGED_ID_BYTES: usize = 19;

fn decode(entry: &LogEntry) -> Result<Entry, io::Error> {
    let decoded = format::decode_entry(&entry.payload).map_err(damaged)?;
    // The log id inside the entry must match the position that the store authenticated.
    if (decoded.log_id.index, decoded.log_id.leader_id.term) != (entry.index, entry.term) {
        return Err(io::Error::other(format!("log entry {} holds the entry of another place", entry.index)));
    }
    Ok(decoded)
}

fn read_blocking(writer: &LogWriter, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, io::Error> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut bytes = 0usize;
    let mut next = from;
    while next < to && bytes < bytes_max {
        let page = Page { entries_max: Page::SCAN.entries_max, bytes_max: (bytes_max - bytes).min(Page::SCAN.bytes_max) };
        let read = writer.read_range(next, to, page).map_err(failed)?;
        if read.is_empty() {
            // Purged or truncated since the range was clipped.
            break;
        }
        for entry in &read {
            bytes = bytes.saturating_add(entry.payload.len());
            entries.push(decode(entry)?);
            next = entry.index.saturating_add(1);
        }
    }
    Ok(entries)
}

/// openraft's log storage over [`Disk`].
#[derive(Clone)]
pub(crate) struct LogStorage {
    disk: Disk,
    applied: watch::Receiver<Option<LogId>>,
}

impl LogStorage {
    pub(crate) fn new(disk: Disk, applied: watch::Receiver<Option<LogId>>) -> Self {
        Self { disk, applied }
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry>, io::Error>
    where
        R: RangeBounds<u64> + Clone + std::fmt::Debug + Send,
    {
        let (from, to) = bounds(&range);
        self.disk.read(from, to, usize::MAX).await
    }

    async fn entries_stream<R>(&mut self, range: R) -> impl Stream<Item = Result<Entry, io::Error>> + Send
    where
        R: RangeBounds<u64> + Clone + std::fmt::Debug + Send,
    {
        let (from, to) = bounds(&range);
        Box::pin(self.disk.pages(from, to))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.disk.read(start, end, APPEND_BYTES_TARGET).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.disk.tail().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let tail = self.disk.tail();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        // Durable before it returns (ADR 0002, pitfall 5); the writer keeps it in order with appends.
        self.disk.write(Change::Vote(format::encode_vote(vote).map_err(damaged)?)).await?;
        self.disk.tail().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let waits = {
            let mut tail = self.disk.tail();
            tail.committed = committed;
            std::mem::replace(&mut tail.committed_waits, true)
        };
        if !waits {
            let disk = self.disk.clone();
            tokio::spawn(async move {
                tokio::time::sleep(COMMITTED_PAUSE).await;
                // This fails only if Raft has stopped or the disk fails, which the next append reports.
                let _ = disk.save_committed_now();
            });
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.disk.tail().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let encoded = entries.iter().map(|entry| {
            let payload = format::encode_entry(entry).map_err(damaged)?;
            Ok(LogEntry { index: entry.log_id.index, term: entry.log_id.leader_id.term, payload })
        });
        let change = Change::Append(encoded.collect::<Result<_, io::Error>>()?);
        let slot = Arc::new(Mutex::new(Some(callback)));
        loop {
            let (waiting, disk) = (Arc::clone(&slot), self.disk.clone());
            let asked = self.disk.writer()?.submit(change.clone(), move |result| {
                let callback = waiting.lock().unwrap_or_else(PoisonError::into_inner).take();
                if let Some(callback) = callback {
                    callback.io_completed(result.map_err(|cause| disk.failed(cause)));
                }
            });
            match asked {
                Ok(()) => break,
                Err(StoreError::QueueFull { .. }) => tokio::time::sleep(QUEUE_PAUSE).await,
                Err(cause) => return Err(self.disk.failed(cause)),
            }
        }
        // The entries are readable from here on, before they are durable (ADR 0002, pitfall 4).
        let mut tail = self.disk.tail();
        for entry in entries {
            tail.push(entry);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> Result<(), io::Error> {
        // A node never un-applies an entry (architecture.md §2). The server already refuses such a leader; this is defence in depth.
        let applied = *self.applied.borrow();
        if applied.is_some_and(|applied| kept.is_none_or(|kept| kept.index < applied.index)) {
            error!(log_index = applied.map_or(0, |applied| applied.index), "refusing to truncate an applied entry");
            return Err(io::Error::other("an applied entry would be removed from the log"));
        }
        let index = kept.map(|kept| kept.index);
        let durable = self.disk.submit(Change::TruncateAfter(index)).await?;
        {
            let mut tail = self.disk.tail();
            tail.retain(|at| index.is_some_and(|kept| at <= kept));
            tail.last = tail.last.min(kept.max(tail.purged));
        }
        durable.await.map_err(|_| io::Error::other("the writer ended"))?.map_err(|cause| self.disk.failed(cause))
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let before = self.disk.tail().purged;
        if before.is_some_and(|before| before.index >= upto.index) {
            return Ok(());
        }
        let mut blob = format::encode_log_id(&upto).map_err(damaged)?;
        if let Some(before) = before {
            blob.extend(format::encode_log_id(&before).map_err(damaged)?);
        }
        // The ids are written before the purge that they describe, so that the older id still matches after a crash in between.
        self.disk.write(Change::State(vec![(PURGED.to_owned(), Some(blob))])).await?;
        let position = LogPosition { index: upto.index, term: upto.leader_id.term };
        let durable = self.disk.submit(Change::PurgeUpto(position)).await?;
        {
            let mut tail = self.disk.tail();
            tail.retain(|at| at > upto.index);
            tail.purged = Some(upto);
            tail.last = tail.last.max(Some(upto));
        }
        durable.await.map_err(|_| io::Error::other("the writer ended"))?.map_err(|cause| self.disk.failed(cause))
    }
}

#[cfg(test)]
mod tests {
    use dstack_storage::{RecordKey, engine::MemoryEngine};
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::types::LeaderId;

    #[test]
    fn a_committed_position_beyond_the_stored_log_ends_at_its_last_entry() {
        let id = |index| LogId::new(LeaderId { term: 1, node_id: 1 }, index);
        let key = RecordKey::new(dstack_secret::Secret::take(&mut [1; 32]));
        let store = LogStore::on_engine(Box::new(MemoryEngine::new()), &key, None).unwrap();
        store
            .append(&[LogEntry { index: 0, term: 1, payload: format::encode_entry(&Entry::new(id(0), Payload::Blank)).unwrap() }])
            .unwrap();
        store.save_committed(Some(&format::encode_log_id(&id(1)).unwrap())).unwrap();
        let disk = Disk::open(Arc::new(LogWriter::stepped(Arc::new(store), 1).0)).unwrap();
        assert_eq!(disk.tail().committed, Some(id(0)));
    }
}
