//! Retrieval of attestation collateral from the vendors.
//!
//! Never: trusts what it fetched (`attest` verifies it), or runs on the path of a key request.
//! Source: Intel PCS API v4, AMD KDS, RFC 5280 (AIA, CRL distribution points).
#![forbid(unsafe_code)]

mod amd;
mod backoff;
mod endpoint;
mod error;
mod folder;
mod http;
mod intel;
mod links;
mod pool;
mod refresh;

pub use amd::{EndorsementKey, Kds};
pub use backoff::Backoff;
pub use endpoint::Endpoint;
pub use error::FetchError;
pub use folder::{FolderError, read_folder};
pub use http::{Http, Limits};
pub use intel::Intel;
pub use links::{LinkHosts, endorsement, follow, is_endorsement, links};
pub use pool::{Gathered, PoolSources, gather};
pub use refresh::{Refreshed, merge, refresh};
