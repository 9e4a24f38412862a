//! Backoff between the retries of a release.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::ClientError;

/// First and longest pause between retries.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(3));

/// Exponential backoff between retries, up to a deadline.
pub(crate) struct Backoff {
    give_up: Instant,
    pause: Duration,
    /// The reason that was logged last.
    logged: String,
}

impl Backoff {
    pub(crate) fn new(patience: Duration) -> Self {
        Self { give_up: Instant::now() + patience, pause: PAUSE.0, logged: String::new() }
    }

    /// Waits for the next retry and returns true; returns false at once if the error is final or the deadline too near.
    pub(crate) async fn wait_for_retry(&mut self, error: &ClientError) -> bool {
        let (_, longest) = PAUSE;
        let hint = error.refusal().map_or(0, |refusal| refusal.retry_after_ms);
        let wait = self.pause.max(Duration::from_millis(u64::from(hint)).min(longest));
        if !error.retryable() || Instant::now() + wait > self.give_up {
            return false;
        }
        let reason = error.to_string();
        if reason != self.logged {
            let left_s = self.give_up.saturating_duration_since(Instant::now()).as_secs();
            tracing::warn!(code = error.code(), reason, left_s, "no keys yet; retrying");
            self.logged = reason;
        }
        tokio::time::sleep(wait).await;
        self.pause = self.pause.saturating_mul(2).min(longest);
        true
    }
}
