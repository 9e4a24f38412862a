//! Formats of the wire, the log and the disk.
//!
//! Owns: layouts, their strict decoders, identifiers, limits, refusal codes. Never: verifies a signature, reads a clock, opens a socket.
//! Source: threshold.md §0–§3, §5; architecture.md §2, §9.
//!
//! | modules | contents |
//! | --- | --- |
//! | [`release`], [`possession`], [`intent_batch`], [`receipt`] | key release |
//! | [`command`], [`log`], [`audit`], [`state`] | replicated commands, audit log, replicated state |
//! | [`genesis`], [`forming`], [`ceremony`], [`roster`], [`hello`], [`rejoin`], [`resume`], [`step_down`], [`recovery`] | cluster formation and membership |
//! | [`governance`], [`removal`], [`policy`], [`adopt`], [`collateral`] | operators' actions, apps, pinned collateral |
//! | [`authorization`] | launch tickets and root chain hash of dstack's authorities |
//! | [`upgrade`], [`generation`] | format versions, replacement of the roots |
//! | [`custodians`] | holders of the backup |
//! | [`sign`], [`env`](mod@env) | signatures of the roots, env public keys |
//! | [`rpc`], [`refusal`], [`binding`] | native API, refusal codes, report data |
//! | [`codec`], [`layout`], [`ids`], [`limits`], [`bounded`], [`printable`] | building blocks |
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod adopt;
pub mod audit;
pub mod authorization;
pub mod binding;
pub mod bounded;
pub mod ceremony;
pub mod chain;
pub mod codec;
pub mod collateral;
pub mod command;
pub mod custodians;
mod enums;
pub mod env;
pub mod file;
pub mod forming;
pub mod generation;
pub mod genesis;
pub mod governance;
pub mod hello;
mod hosts;
pub mod ids;
pub mod intent_batch;
pub mod layout;
pub mod limits;
pub mod log;
pub mod policy;
pub mod possession;
pub mod printable;
pub mod receipt;
pub mod recovery;
pub mod refusal;
pub mod rejoin;
pub mod release;
pub mod removal;
pub mod renewal;
pub mod resume;
pub mod roster;
pub mod rpc;
pub mod sign;
pub mod state;
pub mod step_down;
pub mod upgrade;

pub use codec::{DecodeError, Wire};
pub use ids::{AppId, ClusterId, Epoch, Generation, NodeIndex, Platform, RootTag, Seat, TcbStatus, UnixMillis};
pub use refusal::{Refusal, RefusalCode};
