//! The flag that a member trusts its state, because it is its own or because other seats confirmed it.

use std::sync::atomic::{AtomicBool, Ordering};

/// Whether this node trusts the state that it has.
#[derive(Debug, Default)]
pub(crate) struct Confirmed(AtomicBool);

impl Confirmed {
    /// From now on it does.
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    #[cfg(test)]
    pub(crate) fn unset(&self) {
        self.0.store(false, Ordering::SeqCst);
    }

    /// Whether it does.
    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}
