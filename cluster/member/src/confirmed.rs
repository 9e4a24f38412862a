//! Flag that is set once a member trusts its state: it is the member's own, or other seats confirmed it.

use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(crate) struct Confirmed(AtomicBool);

impl Confirmed {
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    #[cfg(test)]
    pub(crate) fn unset(&self) {
        self.0.store(false, Ordering::SeqCst);
    }

    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}
