//! Tests of the webhook as the authority.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod boot_info;
mod webhook;
