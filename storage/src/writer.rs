//! Writer thread of a [`LogStore`] with group commit: changes are written in submission order, and all that wait share one flush.
//!
//! Owns: the bounded queue, grouping, the callbacks, and the view of changes that are accepted but not flushed. An entry is readable as
//! soon as [`LogWriter::submit`] returns, and durable when its callback runs, as openraft requires of `RaftLogStorage::append`.
//! Never: reorders changes; runs a callback before the flush.
//!
//! When the disk is full, changes fail with an error for which [`StoreError::is_full`] holds. Each later change is tried again, so the
//! store recovers by itself when space is free. Any other failed flush is final: every change returns [`StoreError::Down`] until the
//! process restarts, because after a failed sync the content of the disk is unknown.

mod log_view;

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use self::log_view::{LogView, ViewChange};
use crate::engine::Page;
use crate::error::{EngineError, StoreError};
use crate::log_entry::LogEntry;
use crate::log_store::{Change, LogStore};
use crate::sealed::{LogBounds, Recovered};

/// Callback with the result of a change. It runs on the writer thread when the change is durable or has failed, and must not block.
pub type Done = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Handle of the writer thread. Dropping it writes all accepted changes and ends the thread.
#[derive(Debug)]
pub struct LogWriter {
    store: Arc<LogStore>,
    shared: Arc<Mutex<LogView>>,
    queue: Option<SyncSender<Request>>,
    capacity: usize,
    thread: Option<JoinHandle<()>>,
}

struct Request {
    /// Sequence number of acceptance.
    ticket: u64,
    change: Change,
    done: Done,
}

impl LogWriter {
    /// Starts the thread. At most `queue_capacity` changes wait in its queue.
    ///
    /// # Errors
    /// [`EngineError::Io`] if the thread cannot be started.
    pub fn start(store: Arc<LogStore>, queue_capacity: usize) -> Result<Self, StoreError> {
        let (mut writer, worker) = Self::stepped(store, queue_capacity);
        let thread = std::thread::Builder::new()
            .name("storage-writer".to_owned())
            .spawn(move || worker.run())
            .map_err(|error| EngineError::from_io("spawn thread", &error))?;
        writer.thread = Some(thread);
        Ok(writer)
    }

    /// A writer without a thread: the caller writes by [`Worker::turn`]. Dropping the worker loses what is not flushed, as a power cut does.
    pub fn stepped(store: Arc<LogStore>, queue_capacity: usize) -> (Self, Worker) {
        let (queue, requests) = sync_channel(queue_capacity);
        let shared = Arc::new(Mutex::new(LogView::new(store.bounds())));
        let worker = Worker { store: Arc::clone(&store), shared: Arc::clone(&shared), requests };
        (Self { store, shared, queue: Some(queue), capacity: queue_capacity, thread: None }, worker)
    }

    /// Queues `change` without waiting. `done` runs when the change is durable or has failed.
    ///
    /// # Errors
    /// [`StoreError::QueueFull`] or [`StoreError::WriterGone`]; `done` is then dropped without being called.
    pub fn submit(&self, change: Change, done: impl FnOnce(Result<(), StoreError>) + Send + 'static) -> Result<(), StoreError> {
        // The lock is held while sending, so that queue and view have the same order.
        let mut view = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        let ticket = view.next_ticket();
        let view_change = self.view_change(&view, &change)?;
        let request = Request { ticket, change, done: Box::new(done) };
        match self.queue.as_ref().map(|queue| queue.try_send(request)) {
            Some(Ok(())) => {
                view.accept(ticket, view_change);
                Ok(())
            }
            Some(Err(TrySendError::Full(_))) => Err(StoreError::QueueFull { capacity: self.capacity }),
            Some(Err(TrySendError::Disconnected(_))) | None => Err(StoreError::WriterGone),
        }
    }

    /// Effect of `change` on the view.
    fn view_change(&self, view: &LogView, change: &Change) -> Result<ViewChange, StoreError> {
        Ok(match change {
            Change::Append(entries) => ViewChange::Append(entries.iter().cloned().map(Arc::new).collect()),
            Change::TruncateAfter(kept) => match kept.filter(|kept| !view.has_position(*kept)) {
                Some(kept) => ViewChange::TruncateAfter(Some(kept), self.store.position(kept)?),
                None => ViewChange::TruncateAfter(*kept, None),
            },
            Change::PurgeUpto(position) => ViewChange::PurgeUpto(*position),
            Change::Vote(_) | Change::Committed(_) | Change::State(_) | Change::Share { .. } => ViewChange::Other,
        })
    }

    /// Queues `change` and blocks until it is durable or has failed. Not for async code.
    ///
    /// # Errors
    /// As [`LogWriter::submit`] and [`LogStore::write`].
    pub fn write(&self, change: Change) -> Result<(), StoreError> {
        let (answer, answered) = sync_channel(1);
        self.submit(change, move |result| {
            let _caller_is_waiting = answer.send(result);
        })?;
        answered.recv().unwrap_or(Err(StoreError::WriterGone))
    }

    /// Entries with `from <= index < to`, including those that are accepted but not flushed.
    ///
    /// # Errors
    /// As [`LogStore::read_range`].
    pub fn read_range(&self, from: u64, to: u64, page: Page) -> Result<Vec<LogEntry>, StoreError> {
        let (from, to, unflushed) = {
            let view = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
            view.read(from, to)
        };
        let split = unflushed.first().map_or(to, |entry| entry.index);
        let mut entries = self.store.read_range(from, split, page)?;
        let mut bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        // If the page is full before `split`, the unflushed entries would leave a gap.
        if entries.last().map_or(from, |entry| entry.index.saturating_add(1)) != split {
            return Ok(entries);
        }
        for entry in unflushed {
            if entries.len() >= page.entries_max || (bytes >= page.bytes_max && !entries.is_empty()) {
                break;
            }
            bytes = bytes.saturating_add(entry.payload.len());
            entries.push(entry.as_ref().clone());
        }
        Ok(entries)
    }

    /// The ends of the log, including accepted changes.
    pub fn bounds(&self) -> LogBounds {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner).bounds
    }

    /// The underlying store, for snapshots and for reads of everything but the log.
    pub fn store(&self) -> &Arc<LogStore> {
        &self.store
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        drop(self.queue.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("writer thread panicked");
        }
    }
}

/// The writing end of a [`LogWriter`].
pub struct Worker {
    store: Arc<LogStore>,
    shared: Arc<Mutex<LogView>>,
    requests: Receiver<Request>,
}

impl Worker {
    /// Writes one group of waiting changes and runs their callbacks. Returns false if none waited.
    pub fn turn(&self) -> bool {
        self.requests.try_recv().map(|first| self.flush(first)).is_ok()
    }

    fn run(self) {
        let mut next = None;
        while let Some(first) = next.take().or_else(|| self.requests.recv().ok()) {
            self.flush(first);
            match self.requests.recv_timeout(ANCHOR_PAUSE) {
                Ok(request) => next = Some(request),
                // Idle: sync the anchor (see `sealed`). A failure is reported by the next write.
                Err(_) => {
                    if let Err(error) = self.store.sync_anchor() {
                        tracing::warn!(%error, "anchor not synced");
                    }
                }
            }
        }
    }

    fn flush(&self, first: Request) {
        let mut group = Group::default();
        group.push(first);
        while group.has_room() {
            match self.requests.try_recv() {
                Ok(request) => group.push(request),
                Err(_) => break,
            }
        }
        let answers = self.write(&group.changes);
        self.answer(group, answers);
    }

    fn write(&self, changes: &[Change]) -> Vec<Result<(), StoreError>> {
        if self.store.is_down()
            && let Err(cause) = self.store.recover()
        {
            return changes.iter().map(|_| Err(StoreError::Down { cause: Box::new(cause.clone()) })).collect();
        }
        let answers = self.store.write_each(changes);
        // Nothing was written for lack of space. Write the changes one by one, so that a large one does not prevent a small one (a vote).
        if changes.len() > 1 && answers.iter().any(|answer| matches!(answer, Err(StoreError::Engine(EngineError::Full { .. })))) {
            return changes.iter().map(|change| self.settle(self.store.write(std::slice::from_ref(change)))).collect();
        }
        answers.into_iter().map(|answer| self.settle(answer)).collect()
    }

    /// Resolves the unknown outcome of a write that ran out of space, by reopening the engine.
    fn settle(&self, answer: Result<(), StoreError>) -> Result<(), StoreError> {
        match answer {
            Err(error) if error.is_full() && self.store.is_down() => match self.store.recover() {
                Ok(Recovered::Applied) => Ok(()),
                Ok(Recovered::Absent) => Err(error),
                Err(cause) => Err(StoreError::Down { cause: Box::new(cause) }),
            },
            answer => answer,
        }
    }

    fn answer(&self, group: Group, answers: Vec<Result<(), StoreError>>) {
        {
            let mut view = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
            view.settled(group.newest_ticket, answers.iter().any(Result::is_err), self.store.bounds());
        }
        for (done, answer) in group.done.into_iter().zip(answers) {
            done(answer);
        }
    }
}

/// Changes that share one flush.
#[derive(Default)]
struct Group {
    changes: Vec<Change>,
    done: Vec<Done>,
    newest_ticket: u64,
    bytes: usize,
}

impl Group {
    fn push(&mut self, request: Request) {
        if let Change::Append(entries) = &request.change {
            self.bytes = entries.iter().map(|entry| entry.payload.len()).fold(self.bytes, usize::saturating_add);
        }
        self.newest_ticket = request.ticket;
        self.changes.push(request.change);
        self.done.push(request.done);
    }

    fn has_room(&self) -> bool {
        self.changes.len() < GROUP_CHANGES_MAX && self.bytes < GROUP_BYTES_MAX
    }
}

/// The writer is idle after this time without a change. A client that sends one request after another leaves shorter pauses, so that
/// its commits share a sync of the anchor.
const ANCHOR_PAUSE: Duration = Duration::from_millis(50);
/// Largest number of changes in one flush.
const GROUP_CHANGES_MAX: usize = 256;
/// Payload size after which a flush takes no further change.
const GROUP_BYTES_MAX: usize = 4 << 20;
