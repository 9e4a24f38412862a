//! Calls of the [`LeafSink`] from async code, and the flush of deferred leaves.
//!
//! Source: ADR 0062.

use std::{
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dstack_ledger::Leaf;
use dstack_runtime::blocking;
use tracing::error;

use crate::{contract::LeafSink, disk::Disk};

/// Time after which deferred leaves are made durable.
const FLUSH_AFTER: Duration = Duration::from_millis(100);

pub(crate) struct LeafWriter {
    sink: Mutex<Box<dyn LeafSink>>,
    disk: Disk,
    /// It changes only while the sink is locked.
    has_deferred: AtomicBool,
    /// Whether a task will flush soon.
    is_flush_due: AtomicBool,
}

impl LeafWriter {
    pub(crate) fn new(sink: Box<dyn LeafSink>, disk: Disk) -> Arc<Self> {
        Arc::new(Self { sink: Mutex::new(sink), disk, has_deferred: false.into(), is_flush_due: false.into() })
    }

    /// Offers `leaves` to the sink for a later flush, and returns whether it took them.
    pub(crate) fn defer(self: &Arc<Self>, leaves: &[Leaf]) -> bool {
        let Ok(mut sink) = self.sink.try_lock() else { return false };
        if !sink.defer(leaves) {
            return false;
        }
        self.has_deferred.store(true, Ordering::SeqCst);
        if !self.is_flush_due.swap(true, Ordering::SeqCst) {
            let this = Arc::clone(self);
            tokio::spawn(async move {
                tokio::time::sleep(FLUSH_AFTER).await;
                this.is_flush_due.store(false, Ordering::SeqCst);
                // After a failure the sink defers nothing, so the next entry meets the error too and stops Raft.
                let _logged = this.flush().await;
            });
        }
        true
    }

    /// Makes the deferred leaves durable.
    pub(crate) async fn flush(self: &Arc<Self>) -> io::Result<()> {
        if self.has_deferred.load(Ordering::SeqCst) { self.append(Vec::new()).await } else { Ok(()) }
    }

    /// Makes the deferred leaves and `leaves` durable.
    pub(crate) async fn append(self: &Arc<Self>, leaves: Vec<Leaf>) -> io::Result<()> {
        let appended = self.with_sink(move |this, sink| sink.append(&leaves).map(|()| this.has_deferred.store(false, Ordering::SeqCst)));
        appended.await.inspect_err(|cause| error!(%cause, "audit leaves cannot be stored"))
    }

    pub(crate) async fn skip_to(self: &Arc<Self>, size: u64) -> io::Result<()> {
        self.with_sink(move |_, sink| sink.skip_to(size)).await
    }

    async fn with_sink(self: &Arc<Self>, call: impl FnOnce(&Self, &mut dyn LeafSink) -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let this = Arc::clone(self);
        let done = blocking::spawn(move || call(&this, &mut **this.sink.lock().unwrap_or_else(PoisonError::into_inner))).await;
        done.map_err(io::Error::other)?.map_err(|cause| self.disk.noted(cause))
    }
}
