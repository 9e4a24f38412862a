//! Consensus: an openraft node over our own log format and network, driving a [`dstack_ledger::Machine`].
//!
//! Owns: the Raft node of a seat, its RPCs and what is checked of them, snapshots at checkpoint positions, linearizable reads.
//! Never: shares, sockets, a rule of the KMS, or an openraft type in its public face.
//! Source: architecture.md §2 and §7, threshold.md §2.6, ADR 0002.
//!
//! - [`contract`]: ports for observers of applied commands and for the store of audit leaves.
//! - [`handle`], [`error`], [`status`], [`config`]: what the node uses.
//! - [`transport`], [`guard`]: what peers may ask, and what is refused.
//! - [`mod@format`], [`rpc`]: bytes on disk and between nodes.
//! - [`peers`]: RPCs over attested connections; [`audit_log`]: leaves in segment files.

#![forbid(unsafe_code)]

#[cfg(all(feature = "insecure-rogue", not(debug_assertions)))]
compile_error!("feature insecure-rogue forges appends: it is refused without debug_assertions");

mod apply;
pub mod audit_log;
mod backing;
pub mod config;
mod confirm;
pub mod contract;
mod disk;
pub mod error;
mod follow;
pub mod format;
#[doc(hidden)]
pub mod fuzzing;
mod gate;
pub mod guard;
pub mod handle;
mod lead;
pub mod metrics;
mod network;
pub mod peers;
mod receive;
#[cfg(feature = "insecure-rogue")]
pub mod rogue;
pub mod rpc;
mod server;
pub mod status;
#[cfg(test)]
mod tests;
pub mod transport;
mod types;

pub use apply::StateBroken;
pub use config::RaftConfig;
pub use confirm::Confirmation;
pub use contract::{AppliedAt, AppliedObserver, LeafSink, NoObserver};
pub use error::{MembersError, ProposeError, ReadError, StartError, Stopped};
pub use guard::{Abstention, Contradiction, Refused};
pub use handle::{AppliedWatch, Committed, Parts, RaftHandle};
pub use server::Vouched;
pub use status::{Halt, Leadership, RaftStatus, Voting};
pub use transport::{RpcKind, Transport, TransportError};
