//! Rules that a cluster must keep under faults, shared by the simulator and the harness.

mod history;

pub use history::{Answer, Call, Digest, Event, History, Key, Receipt, StopCause, Timed};
