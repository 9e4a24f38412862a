//! The audit log as a Merkle tree: inclusion and consistency proofs, receipts, signed heads, and offline verification.
//!
//! The log is a transparency log in the manner of Certificate Transparency. A *tree head* is the size and root hash of the
//! log. A [`CertifiedHead`] is a cosigned tree head whose quorum was verified. Never: reads a file, a clock or a socket.
//! Source: threshold.md §2.6 and §2.7; RFC 6962 §2.1; RFC 9162 §2.1.3.2 and §2.1.4.2.
//!
//! ```text
//! record ─leaf_hash→ leaf ─Frontier→ root hash ─signatures→ CosignedTreeHead ─SignerSet::certify→ CertifiedHead ─Fork::between→ Fork
//!                      └─MerkleNodes→ inclusion_proof ─Receipt→ verify_receipt → CommittedIntent ─agrees_with→ heads in the partials
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | [`tree`], [`frontier`], [`merkle_nodes`] | hashing, appending, and access to inner nodes |
//! | [`proof`] | inclusion and consistency proofs |
//! | [`signers`], [`signer_history`] | signer sets, quorum signatures, and the signer set in force at each log size |
//! | [`receipt`] | receipts: proofs that an intent is in the log |
//! | [`fork`] | evidence of contradicting heads |
//! | [`log_verifier`] | offline verification of a whole log |
#![forbid(unsafe_code)]

pub mod error;
pub mod fork;
pub mod frontier;
pub mod log_verifier;
pub mod merkle_nodes;
pub mod proof;
pub mod receipt;
pub mod signer_history;
pub mod signers;
pub mod tree;

pub use error::AuditError;
pub use fork::Fork;
pub use frontier::{Frontier, RecentNodes};
pub use log_verifier::{LogReport, LogVerifier, verify_log};
pub use merkle_nodes::{MemoryTree, MerkleNodes};
pub use proof::{consistency_proof, inclusion_proof, root_at, verify_consistency, verify_inclusion};
pub use receipt::{CommittedIntent, VouchedHead, make_receipt, verify_receipt};
pub use signer_history::{SignerHistory, founders_hash};
pub use signers::{CertifiedHead, HeadTally, HeadVote, SignerSet};
pub use tree::{Hash, empty_root, leaf_hash, node_hash};
