//! Transport interface between Raft nodes.
//!
//! Owns: the kinds of RPC, their size limits, the trait and its errors. [`crate::peers`] implements it.
//! Source: architecture.md §2 (peers are authenticated); ADR 0002, pitfall 7 (every call is bounded in time).

use std::{fmt, time::Duration};

use dstack_protocol::enum_names;
use dstack_protocol::{
    Seat,
    limits::{COMMAND_BYTES_MAX, FRAME_BYTES_MAX},
};
use futures::future::BoxFuture;

use crate::{format::ENTRY_OVERHEAD_BYTES, rpc::APPEND_ENTRIES_MAX};

/// Kind of a Raft RPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RpcKind {
    /// Log entries from the leader; empty ones are heartbeats.
    Append,
    /// A candidate's request for a vote.
    Vote,
    /// A request whether a vote would be granted. It has no side effect.
    PreVote,
    /// One chunk of a snapshot from the leader.
    Snapshot,
    /// The leader asks the receiver to take over.
    TransferLeader,
    /// A command for the leader to propose.
    Propose,
    /// The log index that a linearizable read must wait for.
    ReadIndex,
    /// The receiver's term and log position, for a node that lost its own.
    Position,
}

enum_names! {
    RpcKind:
    Append => "append",
    Vote => "vote",
    PreVote => "pre-vote",
    Snapshot => "snapshot",
    TransferLeader => "transfer-leader",
    Propose => "propose",
    ReadIndex => "read-index",
    Position => "position",
}

/// An append takes no further entry once it holds this many bytes.
pub const APPEND_BYTES_TARGET: usize = 1 << 20;
/// Bytes of snapshot in one chunk.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// Longest snapshot that a node takes from a peer.
pub const SNAPSHOT_BYTES_MAX: usize = dstack_protocol::state::STATE_BYTES_MAX;
/// Longest machine response that travels back to a forwarding node.
pub const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Room for what surrounds entries, chunks, commands and responses.
const ENVELOPE_BYTES: usize = 64 << 10;
const SMALL_BYTES: usize = 4 << 10;

const _: () =
    assert!(APPEND_BYTES_TARGET + COMMAND_BYTES_MAX + APPEND_ENTRIES_MAX * (ENTRY_OVERHEAD_BYTES + 8) + ENVELOPE_BYTES <= FRAME_BYTES_MAX);

impl RpcKind {
    /// Longest request of this kind; a server reads no more than this.
    pub fn request_bytes_max(self) -> usize {
        match self {
            Self::Append => FRAME_BYTES_MAX,
            Self::Snapshot => SNAPSHOT_CHUNK_BYTES + ENVELOPE_BYTES,
            Self::Propose => COMMAND_BYTES_MAX + ENVELOPE_BYTES,
            Self::Vote | Self::PreVote | Self::TransferLeader | Self::ReadIndex | Self::Position => SMALL_BYTES,
        }
    }

    /// Longest response of this kind; a client reads no more than this.
    pub fn response_bytes_max(self) -> usize {
        match self {
            Self::Propose => RESPONSE_BYTES_MAX + ENVELOPE_BYTES,
            Self::Append | Self::Snapshot | Self::Vote | Self::PreVote | Self::TransferLeader | Self::ReadIndex | Self::Position => {
                SMALL_BYTES
            }
        }
    }
}

impl fmt::Display for RpcKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Failure of an RPC.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum TransportError {
    /// No connection: the peer has seen nothing of this call. Retry later.
    #[error("seat {to} is unreachable: {detail}")]
    Unreachable { to: u16, detail: String },
    /// As [`Self::Unreachable`], but the connection failed at once, so the peer's process has probably ended.
    #[error("seat {to} is unreachable: {detail}")]
    Closed { to: u16, detail: String },
    /// No answer in time; the peer may or may not have acted.
    #[error("no answer from seat {to} within {timeout_ms} ms")]
    Timeout { to: u16, timeout_ms: u64 },
    /// The connection broke before the answer; the peer may or may not have acted.
    #[error("connection to seat {to} broke: {detail}")]
    Broken { to: u16, detail: String },
    /// The peer refused the call and has not acted.
    #[error("seat {to} refused: {code}: {detail}")]
    Refused {
        to: u16,
        /// The refusal's stable code, see [`crate::guard::Refused::code`].
        code: String,
        detail: String,
    },
}

/// Client side of the Raft RPCs. An implementation must authenticate the peer as the addressed seat.
pub trait Transport: Send + Sync + 'static {
    /// Sends `body` to `to` and waits at most `timeout` for the answer.
    fn call(&self, to: Seat, kind: RpcKind, body: Vec<u8>, timeout: Duration) -> Call<'_>;
}

/// An RPC under way.
pub type Call<'a> = BoxFuture<'a, Result<Reply, TransportError>>;

/// An encoded response, and who gave it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The key that the connection of this response has proved. Several processes may answer for one seat.
    pub node_key: [u8; 32],
    pub body: Vec<u8>,
}
