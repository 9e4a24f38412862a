//! Certificate tests: golden bytes, path validation compared with openssl and webpki, malformed input.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic, reason = "tests")]

mod chains;
mod malformed_input;
mod objects;
mod support;
mod temp_ca;
