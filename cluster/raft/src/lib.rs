//! Raft consensus: the openraft adapter that drives the [`dstack_ledger::KmsMachine`].
//!
//! Owns: the Raft node of a seat, its RPCs and their validation, snapshots at checkpoint positions, linearizable reads.
//! Never: holds a share, opens a socket, contains a rule of the KMS, or exposes an openraft type.
//! Source: architecture.md §2 and §7, threshold.md §2.6, ADR 0002.
//!
//! - [`handle`], [`error`], [`status`], [`config`]: the interface for the rest of the node.
//! - [`contract`]: ports for observers of applied commands and for the store of audit leaves.
//! - [`transport`], [`guard`]: the kinds of RPC and their validation.
//! - [`mod@format`], [`rpc`]: formats on disk and between nodes.
//! - [`peers`]: the transport over RA-TLS.
//! - [`audit_log`]: leaves in segment files.
//!
//! No type here is generic, so openraft is compiled once, in this crate, for every program that runs a node. The tests of clusters are
//! stories of the simulator (`chaos/sim/src/stories`).

#![forbid(unsafe_code)]

#[cfg(all(feature = "insecure-rogue", not(debug_assertions)))]
compile_error!("feature insecure-rogue forges appends: it is refused without debug_assertions");

mod apply;
pub mod audit_log;
pub mod config;
pub mod contract;
mod disk;
pub mod error;
pub mod format;
#[doc(hidden)]
pub mod fuzzing;
mod gate;
pub mod guard;
pub mod handle;
mod leader;
mod leader_support;
mod leaf_writer;
pub mod metrics;
mod monitor;
mod network;
pub mod peers;
mod pipeline;
#[cfg(feature = "insecure-rogue")]
pub mod rogue;
pub mod rpc;
mod server;
mod snapshot_receiver;
pub mod status;
#[cfg(test)]
mod storage_suite;
mod term_limits;
pub mod transport;
mod types;
mod vote_recovery;

pub use apply::StateBroken;
pub use config::RaftConfig;
pub use contract::{AppliedAt, AppliedObserver, LeafSink};
pub use error::{MembersError, ProposeError, ReadError, StartError, Stopped};
pub use guard::{Abstention, Contradiction, Refused};
pub use handle::{AppliedWatch, Committed, Parts, RaftHandle, Restart};
pub use server::{KnownElectorate, SnapshotCheck};
pub use status::{Halt, Leadership, RaftStatus, Voting};
pub use transport::{Reply, RpcKind, Transport, TransportError};
pub use vote_recovery::{Confirmation, Electorate};
