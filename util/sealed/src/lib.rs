//! Sealed files: ordinary age files whose key only `t` holders of a cluster can recover, and only for the code that the owner named.
//!
//! The owner encrypts to one [`Recipient`] for each app, with [`seal`] or with `age` itself, and makes a [`Signature`]. A guest reads the
//! [`Header`], checks it against what it [`Expected`], has the cluster open its wrapped key, and decrypts. Both sides stream.
//!
//! Anybody can encrypt to a public key, so only the signature says where a file came from.
//!
//! Never: contacts a node; opens a file by its path.
//! Source: docs/spec/sealed-files.md; C2SP `age.md`.
#![forbid(unsafe_code)]

mod error;
mod header;
mod opening;
mod recipient;
mod signature;
#[cfg(test)]
mod tests;

pub use error::SealedError;
pub use header::Header;
pub use opening::{Expected, Opening};
pub use recipient::{Recipient, seal};
pub use signature::{Digests, Signature};

/// The tag of our stanzas in an age header.
const STANZA_TAG: &str = "dstack.org/v1";
/// Most recipients of this kind in one file.
pub const RECIPIENTS_MAX: usize = 32;
/// The size of age's chunks, and of every buffer here.
const CHUNK_BYTES: usize = 64 * 1024;
