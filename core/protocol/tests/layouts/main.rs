//! Tests of every layout.
//!
//! - `make`: value generators.
//! - `table`: the list of all layouts.
//! - `golden`: the vectors in `tests/vectors/layouts`.
//! - `strict`: input that must be refused.
//! - `property`: round trips and arbitrary input.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic, reason = "tests")]

mod golden;
mod make;
mod property;
mod strict;
mod table;
