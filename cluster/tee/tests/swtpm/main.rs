//! Tests of the TPM code against swtpm, one instance per test.
//!
//! Needs swtpm. The Google Cloud tests also need root and /dev/fuse.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod gcp;
#[path = "../fuse_tdx/guest.rs"]
#[allow(dead_code, reason = "the tests of TDX use more of it")]
mod guest;
mod machine;
mod nitro;
mod pki;
mod process;
mod quoting;
mod sealing;
