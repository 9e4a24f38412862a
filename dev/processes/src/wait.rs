//! Polling for a condition, with a timeout.

use std::time::{Duration, Instant};

use super::error::ClusterError;

const PAUSE: Duration = Duration::from_millis(25);

/// Calls `poll` until it succeeds. `what` names the condition in the error.
///
/// # Errors
/// [`ClusterError::TimedOut`] with the last error. [`ClusterError::Ended`] is returned at once, because waiting cannot cure it.
pub fn until<T>(what: &str, patience: Duration, mut poll: impl FnMut() -> Result<T, ClusterError>) -> Result<T, ClusterError> {
    let begun = Instant::now();
    loop {
        match poll() {
            Ok(value) => return Ok(value),
            Err(ended @ ClusterError::Ended { .. }) => return Err(ended),
            Err(not_yet) if begun.elapsed() >= patience => {
                return Err(ClusterError::TimedOut { what: what.to_owned(), waited_s: patience.as_secs(), seen: not_yet.to_string() });
            }
            Err(_) => std::thread::sleep(PAUSE),
        }
    }
}
