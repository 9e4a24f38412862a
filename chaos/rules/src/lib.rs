//! Rules that a cluster must keep under faults, shared by the simulator and the harness.
//!
//! Both record a [`History`]. [`check`] finds the rules that it breaks, [`Counts`] sums it up, and [`excerpt`] and [`report()`] show it.
//!
//! Never: uses code of the product other than its formats, so that a defect cannot hide by being in the rules too. Signatures are not
//! verified.
#![forbid(unsafe_code)]

mod counts;
mod governance;
mod history;
mod index;
mod log;
mod quorums;
mod report;
mod rules;
mod timeline;
mod violation;

pub use counts::Counts;
pub use history::{Answer, Call, Digest, Event, History, Key, Receipt, StopCause, Timed};
pub use report::report;
pub use rules::check;
pub use timeline::excerpt;
pub use violation::Violation;
