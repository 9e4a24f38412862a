//! Tests of the audit log: its Merkle tree, and the verification of a whole log.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod log_verification;
mod rfc6962;
