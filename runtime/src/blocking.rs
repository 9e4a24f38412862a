//! The one place where a cluster member runs blocking work.
//!
//! A node uses tokio's blocking pool. The simulator runs the same work on its only thread, because other threads would finish in a different
//! order in every run. Source: ADR 0040.

use std::cell::Cell;
use std::time::Duration;

use tokio::task::JoinHandle;

thread_local! {
    static INLINE_DELAY: Cell<Option<fn() -> Duration>> = const { Cell::new(None) };
}

/// Runs `work` to its end, whether or not the caller waits for it. Must be called inside a tokio runtime.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let Some(delay) = INLINE_DELAY.get() else { return tokio::task::spawn_blocking(work) };
    let delay = delay();
    tokio::spawn(async move {
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        work()
    })
}

/// Makes all blocking work that this thread spawns run as ordinary tasks. Each first waits for `delay()`, as if its thread were slow.
pub fn run_inline(delay: fn() -> Duration) {
    INLINE_DELAY.set(Some(delay));
}

/// Whether this thread called [`run_inline`]. Code with threads of its own must then start none.
pub fn is_inline() -> bool {
    INLINE_DELAY.get().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_leaves_the_thread_unless_it_runs_inline() {
        let thread = || std::thread::current().id();
        assert_ne!(spawn(thread).await.unwrap(), thread());
        run_inline(|| Duration::ZERO);
        assert_eq!(spawn(thread).await.unwrap(), thread());
    }
}
