//! In-process KMS cluster for tests and benchmarks.
//!
//! The ledger, the evidence and the cryptography are real. Raft and the network are replaced, and faults are injected there. A test takes
//! the lowest layer that suffices:
//!
//! - [`genesis`], [`messages`] and [`signing_roots`]: fixed keys and signed messages.
//! - [`driver`] and [`custodians`]: the steps that form a cluster, and give it a backup, on any ledger.
//! - [`cluster`], [`log`] and [`client`]: a formed cluster on software TEEs, and its guests.
//! - [`holders`] and [`peers`]: the actors that release keys.
//! - [`members`]: the actors that generate roots and sign.
//! - [`scripted`]: RA-TLS listeners with scripted answers and no ledger, for tests of clients.
//!
//! For a cluster of real processes, see [`dstack_processes`]; [`workload`] has its guests, [`apps`] registers many, and [`load`]
//! keeps it busy.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failed step fails the test")]

pub mod apps;
pub mod client;
pub mod cluster;
pub mod custodians;
pub mod driver;
pub mod genesis;
pub mod holders;
pub mod load;
pub mod log;
pub mod members;
pub mod messages;
pub mod peers;
pub mod scripted;
pub mod signing_roots;
pub mod workload;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dstack_actors::ports::Now;
use dstack_protocol::UnixMillis;
use dstack_runtime::clock::{Clock as _, SystemClock};

const TEST_MAX: Duration = Duration::from_secs(400);

/// Runs a test inside an actix system, with a timeout.
pub fn run<T>(test: impl Future<Output = T>) -> T {
    actix::System::new().block_on(async { tokio::time::timeout(TEST_MAX, test).await.expect("the test hangs") })
}

/// Polls until the closure returns a value. Panics after about two minutes, which the setups of P-256 may need on a busy machine.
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
