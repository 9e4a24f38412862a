//! Rules of the replicated commands.
//!
//! Each kind of command has a module with its permitted authors, its checks and its changes to the state.

pub mod admission;
pub mod adoption;
pub mod backup;
pub mod beacon;
pub mod ceremony;
pub(crate) mod chain;
pub mod collateral;
pub mod env_key;
pub mod epochs;
pub mod generations;
pub(crate) mod genesis;
pub mod governance;
pub mod intents;
pub mod old_shares;
pub mod removal;
pub mod renewal;
pub mod retirement;
pub mod signature;
pub mod upgrade;
