//! Tests of the TDX device against kernel files emulated with FUSE.
//!
//! Its evidence must pass the production verifier, and each kernel or host fault must have its own error. Needs root and /dev/fuse.

mod faults;
pub(crate) mod guest;
mod measuring;
