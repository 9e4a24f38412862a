//! Fixtures, meters and estimates shared by the benchmarks.
//!
//! - `micro` (criterion): the pure cores, TLS, storage and the ledger.
//! - `dstack-load`: load on node processes, in scenarios.
//!
//! Conditions and results are in `docs/performance.md`.
//! Source: style.md §12.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failure ends the benchmark")]

pub mod clock;
pub mod cpu;
pub mod estimates;
pub mod holders;
pub mod intents;
pub mod meter;
pub mod report;
pub mod series;
pub mod signers;
pub mod stages;
pub mod tls_world;
pub mod vectors;
