//! Tests of the TPM code against swtpm, one instance per test.
//!
//! Needs swtpm. The Google Cloud tests also need root and /dev/fuse.

mod gcp;
pub(crate) mod machine;
mod nitro;
pub(crate) mod pki;
pub(crate) mod process;
mod quoting;
mod sealing;
