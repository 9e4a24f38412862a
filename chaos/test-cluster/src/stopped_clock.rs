//! Tests with real threads, under a clock that stands still.
//!
//! Virtual time would jump to the next timeout while another thread works, and real time would reach that timeout on a busy machine. Here
//! no timer fires unless the test calls [`tokio::time::advance`], so the test waits for conditions alone.

use std::sync::mpsc;
use std::time::Duration;

use tokio::task::spawn_blocking;

use crate::{TEST_MAX, paused_runtime};

/// Runs a test inside an actix system, with the thread pools of a node.
pub fn run<T>(test: impl Future<Output = T>) -> T {
    actix::System::with_tokio_rt(paused_runtime).block_on(async {
        // Tokio does not advance a paused clock while a blocking task runs. This one ends with the test.
        let (_running, ended) = mpsc::channel::<()>();
        let watchdog = spawn_blocking(move || ended.recv_timeout(TEST_MAX));
        tokio::select! {
            output = test => output,
            _ = watchdog => panic!("the test hangs"),
        }
    })
}

/// Polls until the closure returns a value. Panics after two minutes or more of real time.
pub async fn until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    for _ in 0..60_000 {
        if let Some(found) = poll() {
            return found;
        }
        spawn_blocking(|| std::thread::sleep(Duration::from_millis(2))).await.unwrap();
    }
    panic!("waited in vain for {what}");
}
