//! Upkeep of the audit log on a node's disk: reads for anybody, pruning, and the forecast of a full disk.
//!
//! Source: ADR 0051.

pub(crate) mod files;
pub(crate) mod forecast;
mod pruning;
pub(crate) mod upkeep;
