//! Software Nitro: NSM documents under a software root.
//!
//! Source: AWS Nitro Enclaves, "Verifying the root of trust" and "Cryptographic attestation" (COSE_Sign1, ES384).

mod document;
mod pki;

pub use document::NsmDocument;
pub use pki::{EnclaveHost, SigningFiles};
pub(crate) use pki::{NitroPki, extend_pcr};
