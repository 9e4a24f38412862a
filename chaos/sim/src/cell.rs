//! Mutable state behind ports, which must be `Sync` although a simulation has one thread.

use std::sync::{Mutex, MutexGuard};

#[derive(Debug, Default)]
pub(crate) struct SyncCell<T>(Mutex<T>);

impl<T> SyncCell<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    /// Panics where a lock would wait for ever.
    #[track_caller]
    pub(crate) fn borrow(&self) -> MutexGuard<'_, T> {
        self.0.try_lock().expect("the value is not borrowed twice")
    }
}
