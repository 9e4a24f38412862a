//! A clock that moves only when the test says so, for tests over real sockets.
//!
//! Tokio's paused clock jumps to the next timer whenever every task waits, even if bytes are on their way through the kernel. It does not
//! while a blocking task runs, so [`StoppedClock`] keeps one running. No timeout can then fire by chance, however busy the machine is.
//!
//! A test first waits for a sign that the timer in question is set, and then calls [`pass`].

use std::sync::mpsc;
use std::time::Duration;

/// Real time that only a test that hangs takes.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Longest step of the clock, so that a timer that another timer sets is not late by much.
const STEP: Duration = Duration::from_millis(100);

/// Keeps a paused clock still until it is dropped, or for [`PATIENCE`], after which timeouts end a test that hangs.
pub struct StoppedClock {
    _release: mpsc::Sender<()>,
}

impl StoppedClock {
    pub fn new() -> Self {
        let (release, released) = mpsc::channel();
        tokio::task::spawn_blocking(move || released.recv_timeout(PATIENCE));
        Self { _release: release }
    }
}

/// Moves the clock by `time`, and runs the tasks whose timers are due.
pub async fn pass(mut time: Duration) {
    while !time.is_zero() {
        let step = time.min(STEP);
        tokio::time::advance(step).await;
        tokio::task::yield_now().await;
        time -= step;
    }
}

/// Awaits `future`, which must complete without the stopped clock moving.
pub async fn at_once<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_millis(1), future).await.expect("it waits for a timer, or for ever")
}

/// Polls `holds` in real time, which leaves a stopped clock where it is.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let began = std::time::Instant::now();
    while !holds().await {
        assert!(began.elapsed() < PATIENCE, "waited in vain until {what}");
        tokio::task::spawn_blocking(|| std::thread::sleep(Duration::from_millis(5))).await.unwrap();
    }
}
