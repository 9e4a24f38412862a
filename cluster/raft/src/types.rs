//! openraft type configuration and aliases.
//!
//! These types are never serialized directly. [`crate::format`] and [`crate::rpc`] define the bytes, so that no format depends on an alpha
//! release of openraft.
//! Source: ADR 0002.

use std::fmt;

use dstack_protocol::Seat;
use serde::{Deserialize, Serialize};

/// A command as proposed: opaque bytes, read only by the machine.
///
/// The serde derives exist because openraft's trait bounds ask for them; nothing is stored or sent through them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command(pub Vec<u8>);

/// The machine's answer to one command, given to its proposer.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response(pub Vec<u8>);

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl fmt::Debug for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "response of {} bytes", self.0.len())
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

openraft::declare_raft_types!(
    /// Node ids are seats. Addresses belong to the transport, so a node carries no data.
    pub TypeConfig:
        D = Command,
        R = Response,
        NodeId = u64,
        Node = (),
);

pub(crate) type LeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Payload = openraft::type_config::alias::EntryPayloadOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, ()>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;

/// The seat that a Raft node id names; `None` when it names none (only hostile or damaged bytes do that).
pub(crate) fn seat_of(node_id: u64) -> Option<Seat> {
    u16::try_from(node_id).ok().map(Seat)
}

/// The Raft node id of a seat.
pub(crate) fn node_id(seat: Seat) -> u64 {
    u64::from(seat.0)
}

/// The vote of a node that only heard of `term`. No seat has the number 0, and every real candidate of that term ranks above it. Adopting
/// the node that a peer names would be a vote that no election rule has checked.
pub(crate) fn vote_for_nobody(term: u64) -> Vote {
    Vote { leader_id: LeaderId { term, node_id: 0 }, committed: false }
}
