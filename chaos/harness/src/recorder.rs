//! The shared list of a run's events.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use dstack_protocol::UnixMillis;
use dstack_rules::{Event, Timed};

/// Clones append to the same list.
#[derive(Clone)]
pub(crate) struct Recorder {
    began: (Instant, UnixMillis),
    events: Arc<Mutex<Vec<Timed>>>,
    ids: Arc<AtomicU64>,
    /// The partials that clients have rejected, for which there is no event.
    pub(crate) bad_partials: Arc<AtomicU64>,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        let began = (Instant::now(), dstack_traffic::system_now());
        Self { began, events: Arc::default(), ids: Arc::default(), bad_partials: Arc::default() }
    }

    pub(crate) fn began(&self) -> UnixMillis {
        self.began.1
    }

    /// A new id for a fault or an operation.
    pub(crate) fn id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn record(&self, event: Event) {
        // The clock is read under the lock, so that times never decrease.
        let mut events = lock(&self.events);
        events.push(Timed { at_ms: self.now_ms(), event });
    }

    /// Keeps the present place for an event whose details are known only later. Only one place may be kept at a time.
    pub(crate) fn reserve(&self) -> impl FnOnce(Event) {
        let events = lock(&self.events);
        let (index, at_ms) = (events.len(), self.now_ms());
        move |event| lock(&self.events).insert(index, Timed { at_ms, event })
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.0.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Prints a line of progress.
    pub(crate) fn say(&self, text: &str) {
        println!("{:6.1} s  {text}", self.began.0.elapsed().as_secs_f64());
    }

    pub(crate) fn take(&self) -> Vec<Timed> {
        std::mem::take(&mut lock(&self.events))
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
