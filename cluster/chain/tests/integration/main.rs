//! Tests of the contracts on a chain as the authority.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod system;
