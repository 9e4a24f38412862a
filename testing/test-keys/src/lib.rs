//! Fixed keys, a genesis document and signed messages, for tests.
//!
//! The crate depends on the protocol alone, so the tests of every other crate can use it without building more.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failed step fails the test")]

pub mod genesis;
pub mod messages;
