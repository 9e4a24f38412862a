//! Verification of attestation evidence.
//!
//! [`verify()`] takes evidence, collateral and a time, and returns a [`VerifiedIdentity`]. Each platform has its own module.
//!
//! Never: fetches collateral, reads the clock or a file, or decides who gets a key.
//!
//! Source: architecture.md §4 (`VerifiedIdentity` is the first proof value of a request).
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod azure;
mod cbor;
mod check;
mod class;
mod collateral;
mod context;
mod dated_parts;
mod error;
pub mod eventlog;
mod explain;
pub mod gcp;
mod gpu;
mod identity;
mod key_provider;
pub mod nitro;
mod node_name;
mod os_image;
mod pem;
mod reader;
mod roots;
pub mod snp;
mod tcb;
pub mod tdx;
pub mod tpm;
mod validity;
mod verify;
pub mod wire;
pub mod x509;
pub mod x509ext;
mod x509pool;

pub use check::{Check, Trace};
pub use class::Class;
pub use collateral::{BUNDLE_BYTES_MAX, BUNDLE_PLATFORMS_MAX, CollateralBundle};
pub use context::VerifyContext;
pub use dated_parts::{DATED_PARTS, DatedPart};
pub use error::AttestError;
pub use explain::Explanation;
pub use gpu::{GpuAttestation, GpuFacts};
pub use identity::VerifiedIdentity;
pub use key_provider::KeyProvider;
pub use pem::{certificate_of_pem, certificates as certificates_of_pem};
pub use roots::{Root, TrustRoots, Vendor};
pub use tcb::{TCB_LAG_MS_MAX, TcbAcceptance, TcbFacts, TcbPolicy};
pub use tdx::collateral::{COLLATERAL_BYTES_MAX, TdxCollateral};
pub use verify::{
    checks, verify, verify_azure_parts, verify_bare_quote, verify_certificate, verify_legacy, verify_legacy_traced, verify_traced,
};
pub use x509::{PoolFinding, PoolPart};
pub use x509pool::{POOL_CERTIFICATE_BYTES_MAX, POOL_CERTIFICATES_MAX, POOL_CRL_BYTES_MAX, POOL_CRLS_MAX, X509Pool};
