//! Tests of the external authorities: a webhook, and contracts on a chain.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod boot_info;
mod chain;
mod webhook;
