//! X.509 certificates of the cluster CA, and verification of signatures made by the root keys `ca` and `id`.
//!
//! Owns: names, extensions, serial numbers and validity of each kind of certificate. Never: reads a clock, draws randomness, or holds a
//! root key. Source: threshold.md §5; dstack/kms-api.md §6, §8.
//!
//! | module | contents |
//! | --- | --- |
//! | [`issue`] | certificates signed by root `ca`: the bytes to be signed, and the check of the stored result |
//! | [`leaf`] | leaf certificates of apps, signed by a node with the app's CA key |
//! | [`temp_ca`] | the temp CA, whose private key is public, and client certificates under it |
//! | [`read`] | certificate parser with typed fields |
//! | [`path`] | certification path validation |
//! | [`identity`] | recoverable ECDSA signatures of root `id` |
//! | [`key`] | public keys, and P-256 signing keys derived from a scalar |
//! | [`names`], [`pem`] | subject names and object identifiers; PEM encoding |
#![forbid(unsafe_code)]

mod build;
mod error;
pub mod identity;
pub mod issue;
pub mod key;
pub mod leaf;
pub mod names;
pub mod path;
pub mod pem;
pub mod read;
pub mod temp_ca;

pub use error::CertificateError;
pub use key::{P256Key, PublicKey};
