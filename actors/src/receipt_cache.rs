//! Bounded cache of inclusion receipts.
//!
//! `apply` produces the receipts. A node rebuilds one from its audit log if the cache lacks it, for example after a restart.

use std::sync::{Mutex, MutexGuard, PoisonError};

use dstack_protocol::bounded::FifoMap;
use dstack_protocol::limits::BEACON_FRESH_MS_MAX;
use dstack_protocol::log::{RecordKind, body_hash};
use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::Intent;
use dstack_protocol::{UnixMillis, Wire as _};

/// Capacity of the cache, at 1.2 kB each. At 1,000 releases a second it outlasts a request's deadline and its retry at another node. An
/// evicted receipt is rebuilt from the audit log.
pub const RECEIPTS_MAX: usize = 12_288;

/// The receipts of recent intents, by the hash of the intent that their record holds.
#[derive(Debug, Default)]
pub struct ReceiptCache {
    book: Mutex<Book>,
}

type Book = FifoMap<[u8; 32], Receipt, RECEIPTS_MAX>;

impl ReceiptCache {
    /// Adds the receipts of an applied entry. It is called during `apply` and must not wait.
    pub fn post(&self, receipts: Vec<Receipt>) {
        self.book().extend(receipts.into_iter().map(|receipt| (receipt.record.body_hash, receipt)));
    }

    /// Drops the receipts of intents that can no longer be repeated at `log_time`.
    pub fn expire(&self, log_time: UnixMillis) {
        self.book().expire(|receipt| log_time.since(receipt.record.log_time) > BEACON_FRESH_MS_MAX);
    }

    #[must_use]
    pub fn receipt(&self, intent: &Intent) -> Option<Receipt> {
        let hash = body_hash(RecordKind::Intent, &intent.encode());
        self.book().get(&hash).cloned()
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
