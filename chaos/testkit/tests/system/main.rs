//! Tests that boot or install something: `cargo xtask test --system`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod clouds;
mod data_disk;
mod enclave;
mod installed;
