//! View of the log that includes accepted but unflushed changes.
//!
//! After a failed change, it falls back to the state of the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::log_entry::{LogEntry, LogPosition};
use crate::sealed::LogBounds;

#[derive(Debug)]
pub(super) struct LogView {
    pub(super) bounds: LogBounds,
    /// Ticket of the request and the entry, by index.
    unflushed: BTreeMap<u64, (u64, Arc<LogEntry>)>,
    newest_ticket: u64,
}

/// Effect of a change on the view, determined before the change moves into the queue.
pub(super) enum ViewChange {
    Append(Vec<Arc<LogEntry>>),
    /// The last index to keep, and its position if only the store has it.
    TruncateAfter(Option<u64>, Option<LogPosition>),
    PurgeUpto(LogPosition),
    Other,
}

impl LogView {
    pub(super) fn new(bounds: LogBounds) -> Self {
        Self { bounds, unflushed: BTreeMap::new(), newest_ticket: 0 }
    }

    /// Ticket for the next request.
    pub(super) fn next_ticket(&self) -> u64 {
        self.newest_ticket.saturating_add(1)
    }

    pub(super) fn accept(&mut self, ticket: u64, view_change: ViewChange) {
        self.newest_ticket = ticket;
        match view_change {
            ViewChange::Append(entries) => {
                for entry in entries {
                    self.bounds.last = Some(entry.position());
                    self.unflushed.insert(entry.index, (ticket, entry));
                }
            }
            ViewChange::TruncateAfter(kept, stored) => self.truncate_after(kept, stored),
            ViewChange::PurgeUpto(position) => {
                if self.bounds.purged.is_none_or(|purged| purged.index < position.index) {
                    self.unflushed.retain(|index, _| *index > position.index);
                    self.bounds.purged = Some(position);
                    if self.bounds.last.is_none_or(|last| last.index <= position.index) {
                        self.bounds.last = Some(position);
                    }
                }
            }
            ViewChange::Other => {}
        }
    }

    /// Whether the position of this entry can be determined without the store: it is purged, unflushed, or not before the last entry.
    pub(super) fn has_position(&self, index: u64) -> bool {
        self.unflushed.contains_key(&index)
            || self.bounds.purged.is_some_and(|purged| index <= purged.index)
            || self.bounds.last.is_none_or(|last| index >= last.index)
    }

    fn truncate_after(&mut self, kept: Option<u64>, stored: Option<LogPosition>) {
        let (Some(last), purged) = (self.bounds.last, self.bounds.purged) else { return };
        let kept = kept.or(purged.map(|purged| purged.index));
        let Some(kept) = kept else {
            self.unflushed.clear();
            self.bounds.last = None;
            return;
        };
        // The store will refuse an index below the purged one and ignore one past the end, so neither changes the view.
        if kept >= last.index || purged.is_some_and(|purged| kept < purged.index) {
            return;
        }
        self.unflushed.retain(|index, _| *index <= kept);
        self.bounds.last =
            self.unflushed.get(&kept).map(|(_, entry)| entry.position()).or(stored).or(purged.filter(|purged| purged.index == kept));
    }

    /// All requests up to `ticket` were written or have failed. If nothing else is unflushed, the ends are taken from the store.
    pub(super) fn settled(&mut self, ticket: u64, refused: bool, stored: LogBounds) {
        self.unflushed.retain(|_, (of, _)| *of > ticket);
        if ticket == self.newest_ticket || (refused && self.unflushed.is_empty()) {
            self.bounds = stored;
        }
    }

    /// Clamps `from..to` to the log and returns it with the unflushed entries in it.
    pub(super) fn read(&self, from: u64, to: u64) -> (u64, u64, Vec<Arc<LogEntry>>) {
        let first = self.bounds.purged.map_or(0, |purged| purged.index.saturating_add(1));
        let after_last = self.bounds.last.map_or(0, |last| last.index.saturating_add(1));
        let (from, to) = (from.max(first), to.min(after_last));
        if from >= to {
            return (from, from, Vec::new());
        }
        let unflushed = self.unflushed.range(from..to).map(|(_, (_, entry))| Arc::clone(entry)).collect();
        (from, to, unflushed)
    }
}
