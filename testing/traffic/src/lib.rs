//! Traffic for a cluster of processes ([`dstack_processes`]), for tests and benchmarks.
//!
//! [`workload`] has its guests, [`apps`] registers many, [`sealed`] has files for them, and [`load`] keeps it busy.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failed step fails the test")]

pub mod apps;
pub mod load;
pub mod sealed;
pub mod workload;

use dstack_protocol::UnixMillis;
use dstack_runtime::clock::{Clock as _, SystemClock};

pub fn system_now() -> UnixMillis {
    SystemClock::new().now()
}
