//! Messages between nodes, as an observer or an attacker sees them.
//!
//! The layouts of `dstack_raft::rpc` and `dstack_raft::format` are repeated here, so that the shipped crate exports nothing for forgeries.

use dstack_protocol::codec::sha256;
use dstack_protocol::{Refusal, Seat};
use dstack_raft::RpcKind;
use dstack_raft::rpc::RPC_VERSION;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Route {
    Raft(RpcKind),
    Peer(&'static str),
    /// Only opens a connection.
    Connect,
}

#[derive(Debug, Clone)]
pub(crate) struct Request {
    /// The sender's seat and node key, which RA-TLS would authenticate.
    pub(crate) from: Seat,
    pub(crate) node_key: [u8; 32],
    pub(crate) to: Seat,
    pub(crate) route: Route,
    pub(crate) body: Vec<u8>,
}

pub(crate) type Response = Result<Vec<u8>, Failure>;

#[derive(Debug, Clone)]
pub(crate) enum Failure {
    /// The request was not delivered.
    Unreachable,
    Broken,
    Timeout,
    Denied {
        code: &'static str,
        detail: String,
    },
    Refused(Refusal),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vote {
    pub(crate) term: u64,
    pub(crate) seat: u16,
    pub(crate) committed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogId {
    pub(crate) term: u64,
    pub(crate) seat: u16,
    pub(crate) index: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) vote: Vote,
    pub(crate) prev: Option<LogId>,
    pub(crate) commit: Option<LogId>,
    pub(crate) entries: Vec<Vec<u8>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Success,
    Partial(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    pub(crate) vote: Vote,
    pub(crate) last: Option<LogId>,
    pub(crate) transfer: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteResponse {
    pub(crate) vote: Vote,
    pub(crate) granted: bool,
    pub(crate) last: Option<LogId>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Transfer {
    pub(crate) from: Vote,
    pub(crate) to: u16,
    pub(crate) last: Option<LogId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    pub(crate) vote: Vote,
    pub(crate) meta: Vec<u8>,
    pub(crate) digest: [u8; 32],
    pub(crate) total_bytes: u64,
    pub(crate) offset: u64,
    pub(crate) bytes: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) record_state: u8,
    pub(crate) highest_term: u64,
    pub(crate) last_index: Option<u64>,
    pub(crate) followed: (u64, u64),
    pub(crate) last_leader: (u64, u64),
    pub(crate) voters: Vec<Vec<u16>>,
    pub(crate) committed_index: Option<u64>,
}

pub(crate) fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(message, vec![RPC_VERSION]).unwrap()
}

/// Decodes a message, or its first fields. Panics if the layout differs from that of the shipped code.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> T {
    postcard::from_bytes(bytes.strip_prefix(&[RPC_VERSION]).unwrap()).unwrap()
}

impl SnapshotChunk {
    /// A snapshot in one chunk.
    pub(crate) fn whole(vote: Vote, meta: Vec<u8>, bytes: Vec<u8>) -> Self {
        Self { vote, meta, digest: sha256(&[&bytes]), total_bytes: bytes.len() as u64, offset: 0, bytes }
    }
}

impl Vote {
    /// The id of the entry that this leader writes at `index`.
    pub(crate) fn entry_id(self, index: u64) -> LogId {
        LogId { term: self.term, seat: self.seat, index }
    }

    pub(crate) fn from_stored(bytes: &[u8]) -> Self {
        let (term, seat) = (u64::from_be_bytes(bytes[1..9].try_into().unwrap()), u16::from_be_bytes([bytes[9], bytes[10]]));
        Self { term, seat, committed: bytes[11] == 1 }
    }
}

impl LogId {
    /// The log entry with this id and no content.
    pub(crate) fn blank(self) -> Vec<u8> {
        [&[1], &self.stored()[..], &[0]].concat()
    }

    /// The log entry with this id and `command`.
    pub(crate) fn entry(self, command: &[u8]) -> Vec<u8> {
        [&[1], &self.stored()[..], &[1], command].concat()
    }

    /// The log entry with this id that makes `voters` the only members.
    pub(crate) fn configuration(self, voters: &[Seat]) -> Vec<u8> {
        let seats: Vec<u8> =
            std::iter::once(voters.len() as u16).chain(voters.iter().map(|seat| seat.0)).flat_map(u16::to_be_bytes).collect();
        [&[1], &self.stored()[..], &[2, 1], &seats, &seats].concat()
    }

    /// The metadata of a snapshot that ends at this id, in a cluster of `nodes` voters.
    pub(crate) fn snapshot_meta(self, nodes: u16) -> Vec<u8> {
        let seats: Vec<u8> = std::iter::once(nodes).chain(1..=nodes).flat_map(u16::to_be_bytes).collect();
        [&[1, 1], &self.stored()[..], &[1], &self.stored(), &[1], &seats, &seats].concat()
    }

    fn stored(self) -> Vec<u8> {
        [&self.term.to_be_bytes()[..], &self.seat.to_be_bytes(), &self.index.to_be_bytes()].concat()
    }
}
