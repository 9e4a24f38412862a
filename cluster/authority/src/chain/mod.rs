//! dstack's contracts as the authority, read through several JSON-RPC providers.
//!
//! [`Chain`] has a node's providers. The operators' settings select a [`Panel`] of them, which believes only what a quorum answers alike.
//!
//! Never: believes one provider, or asks a contract at another block than one named by its hash.
//! Source: ADR 0069.

mod blocks;
mod client;
mod contract;
mod owners;
mod panel;
mod provider;

pub use self::client::Chain;
pub use self::owners::{History, Member, Owner, WaitingCall};
pub use self::panel::{Outcome, Panel};
pub use self::provider::{Provider, ProviderUrl, Standing};
pub use crate::query::ChainView;
