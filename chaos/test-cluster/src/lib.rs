//! In-process KMS cluster for tests and benchmarks.
//!
//! The ledger, the evidence and the cryptography are real. Raft and the network are replaced, and faults are injected there. A test takes
//! the lowest layer that suffices:
//!
//! - [`dstack_test_keys`] and [`dstack_test_ledger`]: fixed keys, signed messages, and the steps that form a cluster on any ledger.
//! - [`cluster`], [`log`] and [`client`]: a formed cluster on software TEEs, and its guests.
//! - [`holders`] and [`peers`]: the actors that release keys.
//! - [`members`]: the actors that generate roots and sign.
//!
//! Tests of actors [`run`] in virtual time. Those about threads run under a [`stopped_clock`].
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failed step fails the test")]

pub mod client;
pub mod cluster;
pub mod holders;
pub mod log;
pub mod members;
pub mod peers;
pub mod stopped_clock;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dstack_actors::ports::Now;
use dstack_protocol::UnixMillis;
use dstack_runtime::blocking;
use dstack_runtime::clock::{Clock as _, SystemClock};
use tokio::runtime::{Builder, Runtime};

/// A test that takes longer hangs.
const TEST_MAX: Duration = Duration::from_secs(400);

/// Runs a test on one thread and in virtual time.
///
/// Blocking work and the actors' pools run as tasks, as in the simulator. Work thus takes no time, and the clock jumps to the next timer
/// once every task waits. It would also jump while a socket or another thread is about to answer, so the test may use neither.
pub fn run<T>(test: impl Future<Output = T>) -> T {
    blocking::run_inline(|| Duration::ZERO);
    paused_runtime().block_on(bounded(test))
}

/// Runs a test inside an actix system and on the real clock, for a test whose peers are other programs.
pub fn run_in_real_time<T>(test: impl Future<Output = T>) -> T {
    actix::System::new().block_on(bounded(test))
}

async fn bounded<T>(test: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_MAX, test).await.expect("the test hangs")
}

fn paused_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().start_paused(true).build().unwrap()
}

/// Polls until the closure returns a value. Panics after two minutes of the runtime's clock.
pub async fn until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    for _ in 0..12_000 {
        if let Some(found) = poll() {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("waited in vain for {what}");
}

pub fn system_now() -> UnixMillis {
    SystemClock::new().now()
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).unwrap();
    bytes
}

/// A clock that a test sets.
#[derive(Debug, Clone)]
pub struct TestNow(Arc<AtomicU64>);

impl TestNow {
    pub fn at(now: UnixMillis) -> Self {
        Self(Arc::new(AtomicU64::new(now.0)))
    }
    pub fn set(&self, now: UnixMillis) {
        self.0.store(now.0, Ordering::SeqCst);
    }
    pub fn get(&self) -> UnixMillis {
        UnixMillis(self.0.load(Ordering::SeqCst))
    }
    pub fn port(&self) -> Now {
        let this = self.clone();
        Arc::new(move || this.get())
    }
}
