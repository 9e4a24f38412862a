//! Hooks for tests that attack a node from inside. Release builds refuse their features.

pub(crate) mod export;
#[cfg(feature = "insecure-rogue")]
pub(crate) mod rogue;
