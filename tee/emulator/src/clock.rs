//! Manually advanced clock.

use std::sync::Mutex;
use std::time::Duration;

use dstack_protocol::UnixMillis;
use dstack_runtime::clock::Clock;

/// A clock that stands still until it is moved.
#[derive(Debug)]
pub struct TestClock {
    state: Mutex<TestTime>,
}

#[derive(Debug, Clone, Copy)]
struct TestTime {
    wall: UnixMillis,
    monotonic: Duration,
}

impl TestClock {
    /// Starts at the given wall time, monotonic zero.
    pub fn new(wall: UnixMillis) -> Self {
        Self { state: Mutex::new(TestTime { wall, monotonic: Duration::ZERO }) }
    }

    /// Moves both times forward.
    pub fn advance(&self, by: Duration) {
        let mut state = self.lock();
        let by_ms = u64::try_from(by.as_millis()).unwrap_or(u64::MAX);
        state.wall = UnixMillis(state.wall.0.saturating_add(by_ms));
        state.monotonic = state.monotonic.saturating_add(by);
    }

    /// Sets the wall time alone, also backwards: a clock that jumps.
    pub fn jump_to(&self, wall: UnixMillis) {
        self.lock().wall = wall;
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, TestTime> {
        // Poisoning is ignored, because a panic cannot leave this plain data inconsistent.
        self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl Clock for TestClock {
    fn now(&self) -> UnixMillis {
        self.lock().wall
    }

    fn monotonic(&self) -> Duration {
        self.lock().monotonic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_back_leaves_monotonic_time_alone() {
        let clock = TestClock::new(UnixMillis(10_000));
        clock.advance(Duration::from_millis(500));
        clock.jump_to(UnixMillis(1));
        assert_eq!(clock.now(), UnixMillis(1));
        assert_eq!(clock.monotonic(), Duration::from_millis(500));
    }
}
