//! Tests of the verifier with recorded and with forged evidence.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod azure_vectors;
mod common;
mod gcp;
mod identity;
mod nitro_forged;
mod nitro_vectors;
mod pool;
mod sgx_vectors;
mod snp_forged;
mod snp_vectors;
mod vectors;
mod x509_paths;
