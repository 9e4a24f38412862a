//! Bounded cache of inclusion receipts.
//!
//! `apply` produces the receipts. A node rebuilds one from its audit log if the cache lacks it, for example after a restart.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use dstack_protocol::receipt::Receipt;

/// Capacity of the cache. An evicted receipt is rebuilt from the audit log.
pub const RECEIPTS_MAX: usize = 65_536;

/// The receipts of recent intents, by intent id.
#[derive(Debug, Default)]
pub struct ReceiptCache {
    book: Mutex<Book>,
}

#[derive(Debug, Default)]
struct Book {
    by_intent: HashMap<[u8; 32], Receipt>,
    oldest_first: VecDeque<[u8; 32]>,
}

impl ReceiptCache {
    /// Adds the receipts of an applied entry. It is called during `apply` and must not wait.
    pub fn post(&self, receipts: Vec<Receipt>) {
        let mut book = self.book();
        for receipt in receipts {
            let id = receipt.intent.id();
            if book.by_intent.insert(id, receipt).is_none() {
                book.oldest_first.push_back(id);
            }
        }
        while book.oldest_first.len() > RECEIPTS_MAX {
            if let Some(id) = book.oldest_first.pop_front() {
                book.by_intent.remove(&id);
            }
        }
    }

    #[must_use]
    pub fn receipt(&self, intent_id: &[u8; 32]) -> Option<Receipt> {
        self.book().by_intent.get(intent_id).cloned()
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
