//! The replicated state of a cluster, as a pure function of its commands.
//!
//! Every node applies the same commands in the same order and reaches the same state: who is a member, which policies are in force, which
//! releases were recorded, what time it is. Nothing here does I/O, reads a clock or makes randomness.
//!
//! - [`KmsMachine`]: `apply(command)` → leaves of the audit log, outcomes for the proposer, effects on this node.
//! - [`commands`]: one module for each kind of command, with its rules.
//! - [`view`]: derived facts that others read from the state, above all which nodes are in force.
//! - [`planner`]: the leader's next act towards a share at every node; [`runs`]: the replay of a ceremony.
//! - [`seating`]: the seats on their way to the roster; [`reconfiguration`]: the leader's next act on that way.
//! - [`custodian`]: the rows that a custodian reads, and the messages that it makes of them.
//! - [`history`]: whether one state keeps the decisions of another.
//! - [`health`]: the margin and the alarms that operators see.
//! - [`recovery`]: state exports, and the start of a new lineage from one.
//! - [`KmsMachine`]: the state machine that consensus drives.

#![forbid(unsafe_code)]

pub mod commands;
pub mod custodian;
mod definition;
mod effect;
pub mod health;
pub mod history;
mod kms_machine;
mod leaves;
mod machine;
pub mod planner;
pub mod reconfiguration;
pub mod recovery;
pub mod runs;
pub mod seating;
mod snapshot;
pub mod start;
#[cfg(test)]
mod tests;
pub mod view;

pub use definition::ClusterDefinition;
pub use effect::Effect;
pub use kms_machine::KmsMachine;
pub use machine::{Applied, DeferredSnapshot, EntryId, Leaf};
pub use view::{Formation, Signers};
