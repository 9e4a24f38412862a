//! The replicated state of a cluster, as a pure function of its commands.
//!
//! Every node applies the same commands in the same order and reaches the same state: who is a member, which policies are in force, which
//! releases were recorded, what time it is. Nothing here does I/O, reads a clock or makes randomness.
//!
//! - [`KmsMachine`]: `apply(command)` → leaves of the audit log, outcomes for the proposer, effects on this node.
//! - [`commands`]: one module for each kind of command, with its rules.
//! - [`view`]: derived facts that others read from the state, above all which nodes are in force.
//! - [`Machine`]: the contract that consensus drives.

#![forbid(unsafe_code)]

pub mod commands;
mod definition;
mod effect;
mod kms_machine;
mod leaves;
mod machine;
mod snapshot;
#[cfg(test)]
mod tests;
pub mod view;

pub use definition::ClusterDefinition;
pub use effect::Effect;
pub use kms_machine::KmsMachine;
pub use machine::{Applied, EntryId, Leaf, Machine};
pub use view::{Formation, Signers};
