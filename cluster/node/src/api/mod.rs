//! HTTP routes of the native listener and of the admin listener.

pub(crate) mod admin;
mod audit;
mod custodians;
pub(crate) mod env_keys;
mod exports;
mod generations;
pub(crate) mod native;
pub(crate) mod peer;
mod rejoin;
pub(crate) mod responses;
mod share_health;
mod status;
mod step_down;
