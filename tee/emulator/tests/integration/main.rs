//! Tests of the emulated evidence against our verifier and against an independent one.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod attest;
mod dcap;
