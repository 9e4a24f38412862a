//! dstack's contracts as the authority, read through several JSON-RPC providers.
//!
//! [`Chain`] has a node's providers. The operators' settings select a [`Panel`] of them, of which a quorum must agree on blocks
//! and logs. Contracts run locally, on proofs under a block's state root, and [`Witnesses`] keeps the proofs of approvals.
//!
//! Never: believes one provider, or takes a provider's word for the result of a call.
//! Source: ADR 0069; ADR 0070.

#![forbid(unsafe_code)]

mod blocks;
mod client;
mod contract;
mod owners;
mod panel;
mod proofs;
mod provider;
mod witnesses;

pub use self::blocks::SETTLED_LAG_S_MAX;
pub use self::client::Chain;
pub use self::owners::{History, Member, Owner, WaitingCall};
pub use self::panel::Panel;
pub use self::provider::Provider;
pub use self::witnesses::Witnesses;
