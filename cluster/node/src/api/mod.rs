//! HTTP routes of the native listener and of the admin listener.

pub(crate) mod admin;
mod env_keys;
pub(crate) mod native;
pub(crate) mod peer;
mod rejoin;
mod responses;
mod status;
