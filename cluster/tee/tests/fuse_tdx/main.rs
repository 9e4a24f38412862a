//! Tests of the TDX device against kernel files emulated with FUSE.
//!
//! Its evidence must pass the production verifier, and each kernel or host fault must have its own error. Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod faults;
mod guest;
mod measuring;
