//! Tests of the `dstack-util` program.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, unreachable_pub, reason = "tests")]

mod dstack_kms;
mod gateway;
mod get_keys;
mod kms;
mod rotating_kms;
mod setup;
