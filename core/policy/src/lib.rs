//! Authorization of key requests by the app's policy and the operators' revocations.
//!
//! Owns: [`Grant`], governance by the operator quorum, revocation of nodes, rate limits. Never: verifies evidence, reads a clock, keeps
//! state of its own. Source: architecture.md §9, threshold.md §2.2.
#![forbid(unsafe_code)]

mod decide;
pub mod directory;
mod file_label;
pub mod governance;
mod key_provider;
pub mod node_revocation;
pub mod provenance;
pub mod rate;
pub mod roster;

pub use decide::{
    Facts, Grant, Permit, Rules, check_tcb, decide, decide_env, not_revoked, still_allowed, tcb_policy, uses_boot_measurements,
};
pub use key_provider::boot_ca_generation;
