//! Mailbox limits, and the refusals for undelivered messages.
//!
//! A caller can distinguish a full mailbox, a stopped actor and a refused request (style.md §6).

use std::sync::Arc;

use actix::MailboxError;
use dstack_protocol::{Refusal, RefusalCode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Retry hint of a full mailbox, ms.
pub const FULL_RETRY_MS: u32 = 100;

/// The refusal of a full mailbox.
#[must_use]
pub fn full(actor: &'static str) -> Refusal {
    crate::metrics::overload(actor);
    Refusal::new(RefusalCode::Overloaded, "room in a mailbox", format!("{actor} is full")).retry_after(FULL_RETRY_MS)
}

/// The refusal for a stopped actor.
#[must_use]
pub fn gone(actor: &'static str) -> Refusal {
    Refusal::new(RefusalCode::Internal, "a running actor", format!("{actor} is not running")).retry_after(FULL_RETRY_MS)
}

/// Converts an error of [`actix::Addr::send`].
#[must_use]
pub fn of_mailbox(actor: &'static str, error: MailboxError) -> Refusal {
    match error {
        MailboxError::Closed => gone(actor),
        MailboxError::Timeout => full(actor),
    }
}

/// Limits the messages in flight to one actor, because the queue of an actix sync arbiter is unbounded.
#[derive(Debug, Clone)]
pub struct Gate {
    actor: &'static str,
    places: Arc<Semaphore>,
}

impl Gate {
    #[must_use]
    pub fn new(actor: &'static str, capacity: usize) -> Self {
        Self { actor, places: Arc::new(Semaphore::new(capacity)) }
    }

    /// Acquires a permit without waiting.
    ///
    /// # Errors
    /// [`RefusalCode::Overloaded`] with a retry hint.
    pub fn enter(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        Arc::clone(&self.places).try_acquire_owned().map_err(|_| full(self.actor))
    }

    /// Number of available permits.
    #[must_use]
    pub fn free(&self) -> usize {
        self.places.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_gate_refuses_with_a_hint_and_opens_again() {
        let gate = Gate::new("verifier", 1);
        let place = gate.enter().unwrap();
        let refusal = gate.enter().unwrap_err();
        assert_eq!((refusal.code, refusal.retry_after_ms), (RefusalCode::Overloaded, FULL_RETRY_MS));
        drop(place);
        assert!(gate.enter().is_ok());
    }
}
