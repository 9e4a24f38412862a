//! One module for each kind of command: who may propose it, the rules it is judged by, and what it changes in the state.

pub mod admission;
pub mod adoption;
pub mod beacon;
pub mod ceremony;
pub mod collateral;
pub mod env_key;
pub(crate) mod genesis;
pub(crate) mod governance;
pub mod intents;
pub mod signature;
