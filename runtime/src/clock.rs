//! Wall and monotonic clocks.
//!
//! Owns: the product's call of `SystemTime::now`.
//! Never: decides whether the clock can be trusted; it is checked against log time (threshold.md §2.6).

use std::fmt::Debug;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dstack_protocol::UnixMillis;

/// A source of time, passed to whatever needs one so that tests can choose it.
pub trait Clock: Send + Sync + Debug {
    /// Wall time. May jump in both directions; only ever used to refuse.
    fn now(&self) -> UnixMillis;

    /// Time since an arbitrary origin of this clock. Never goes back; for timeouts and measurements.
    fn monotonic(&self) -> Duration;
}

/// The clock of the machine.
#[derive(Debug)]
pub struct SystemClock {
    origin: Instant,
}

impl SystemClock {
    /// Starts the monotonic part at zero.
    pub fn new() -> Self {
        Self { origin: Instant::now() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "the exception that the lint's message names")]
    fn now(&self) -> UnixMillis {
        // A clock before 1970 counts as 1970: every freshness check then refuses.
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        UnixMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
    }

    fn monotonic(&self) -> Duration {
        self.origin.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_clock_is_past_2024_and_monotonic_moves() {
        let clock = SystemClock::new();
        assert!(clock.now().0 > 1_704_067_200_000);
        let before = clock.monotonic();
        std::thread::sleep(Duration::from_millis(2));
        assert!(clock.monotonic() > before);
    }
}
