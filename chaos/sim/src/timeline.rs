//! The events of this run, and a fingerprint that tells two runs apart.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use dstack_rules::{Event, Timed};

use crate::cell::SyncCell;
use crate::{heap, system};

static EVENTS: SyncCell<Vec<Timed>> = SyncCell::new(Vec::new());
static MESSAGES: SyncCell<u64> = SyncCell::new(0);
static MESSAGE_COUNT: SyncCell<u64> = SyncCell::new(0);
static LAST_ID: SyncCell<u64> = SyncCell::new(0);

pub(crate) fn record(event: Event) {
    heap::counted(false, || EVENTS.borrow().push(Timed { at_ms: system::elapsed_ms(), event }));
}

/// A number for an operation or a fault.
pub(crate) fn next_id() -> u64 {
    let mut last = LAST_ID.borrow();
    *last += 1;
    *last
}

/// Adds a message between nodes to the fingerprint.
pub(crate) fn note_message(message: impl Hash) {
    let (mut hasher, mut messages) = (DefaultHasher::new(), MESSAGES.borrow());
    (*messages, system::elapsed_ms(), message).hash(&mut hasher);
    *messages = hasher.finish();
    *MESSAGE_COUNT.borrow() += 1;
}

/// The number of requests between nodes that were answered.
pub(crate) fn message_count() -> u64 {
    *MESSAGE_COUNT.borrow()
}

pub(crate) fn take() -> Vec<Timed> {
    std::mem::take(&mut EVENTS.borrow())
}

/// Covers every message and every event but the log lines, which are recorded only on request.
pub(crate) fn fingerprint(events: &[Timed]) -> u64 {
    let mut hasher = DefaultHasher::new();
    MESSAGES.borrow().hash(&mut hasher);
    for timed in events {
        match &timed.event {
            Event::Logged { .. } => {}
            Event::Leaf { node, record, .. } => (timed.at_ms, node.0, record.leaf()).hash(&mut hasher),
            _ => format!("{timed:?}").hash(&mut hasher),
        }
    }
    hasher.finish()
}
