//! Timeouts and intervals of a client, with their defaults.

use std::time::Duration;

/// Timeouts and intervals of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Limit for TCP connect and TLS handshake with one node.
    pub connect_timeout: Duration,
    /// Limit for one node's answer.
    pub request_timeout: Duration,
    /// Hedging delay: after this time without an answer the next node is asked as well.
    pub hedge_after: Duration,
    /// How long retryable failures are retried, with growing pauses.
    pub patience: Duration,
    /// Interval of node discovery, which runs beside requests; `None` uses the configured nodes alone.
    pub discover_every: Option<Duration>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(15),
            hedge_after: Duration::from_millis(1500),
            patience: Duration::from_secs(30),
            discover_every: Some(Duration::from_secs(600)),
        }
    }
}
