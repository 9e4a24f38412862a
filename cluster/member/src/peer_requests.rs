//! Answers to the requests that the duties of other members send.
//!
//! Never: authenticates a peer. The caller verifies its evidence and its node key, and asks [`Member::is_admitted`].

use dstack_actors::ports::read;
use dstack_ledger::view;
use dstack_protocol::log::SignedTreeHead;
use dstack_protocol::rpc::{ClockAsk, PATH_PEER_CHECKPOINT, PATH_PEER_CLOCK, PATH_PEER_COSIGNED_HEAD, PATH_PEER_HEAD, PATH_PEER_MONO};
use dstack_protocol::state::SeatRow;
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};
use dstack_raft::{RpcKind, Transport};

use crate::member::Member;
use crate::seat_claim::Claim;
use crate::tasks::reachability::Answer;
use crate::tasks::timelocks::encode_mono;

impl<T: Transport> Member<T> {
    /// Whether the log has admitted the peer's key for its seat. Before the first members version everybody takes part in forming the
    /// cluster; before genesis this node knows nobody and takes the log from whom the genesis document names.
    pub fn is_admitted(&self, seat: Seat, node_key: &[u8; 32]) -> bool {
        let known = read(&*self.log, |state| {
            let in_force = |row: &SeatRow| row.node_key == *node_key && view::node_in_force(state, row.index);
            state.members.is_empty() || state.seats.get(&seat).is_some_and(in_force)
        });
        known.unwrap_or(true)
    }

    /// As [`Self::is_admitted`], for a Raft RPC. A node that missed the admission of its leader can learn of it only from that leader, so it
    /// also takes the log from an unknown key that a majority follows. While nobody leads, such a key may also stand for a seat that is not
    /// revoked, because its log may be the only one that can win (ADR 0041).
    pub fn is_admitted_to(&self, kind: RpcKind, seat: Seat, node_key: &[u8; 32]) -> bool {
        if self.is_admitted(seat, node_key) {
            return true;
        }
        if read(&*self.log, |state| matches!(Claim::of(state, seat, node_key), Claim::Held | Claim::Earlier)) != Ok(false) {
            return false;
        }
        let is_in_force = read(&*self.log, |state| state.seats.get(&seat).is_some_and(|row| view::node_in_force(state, row.index)));
        (matches!(kind, RpcKind::Append | RpcKind::Snapshot) && self.reachability.is_followed(seat, node_key))
            || (is_in_force == Ok(true) && self.reachability.may_fill_vacancy(kind, seat, node_key))
    }

    /// Answers an admitted peer's request about tree heads, checkpoints, clocks or timelocks.
    ///
    /// # Errors
    /// [`RefusalCode::Malformed`] for another path or a wrong body; else the refusal of the duty.
    pub fn answer(&self, path: &str, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let wrong_length = |expected| Refusal::new(RefusalCode::Malformed, expected, body.len().to_string());
        match path {
            PATH_PEER_HEAD => self.heads.pushed(SignedTreeHead::decode(body)?).map(|()| Vec::new()),
            PATH_PEER_COSIGNED_HEAD => {
                let size = u64::from_be_bytes(body.try_into().map_err(|_| wrong_length("8 bytes of size"))?);
                let missing = || Refusal::new(RefusalCode::NoCert, format!("a certificate of size {size}"), "none here");
                Ok(self.heads.cosigned_at(size).ok_or_else(missing)?.encode())
            }
            PATH_PEER_CHECKPOINT => Ok(self.heads.checkpoint()?.encode()),
            PATH_PEER_CLOCK => {
                self.serving()?;
                Ok(self.beacons.reading(ClockAsk::decode(body)?)?.encode(self.definition.cluster_id()))
            }
            PATH_PEER_MONO => {
                let action_id = body.try_into().map_err(|_| wrong_length("16 bytes of action id"))?;
                Ok(encode_mono(&self.timelocks.mono(action_id)?))
            }
            _ => Err(Refusal::new(RefusalCode::Malformed, "a path of a member's duties", path)),
        }
    }

    /// Answers a reachability probe of seat `from`, admitted or not, by dialling the address that the genesis document gives it.
    pub async fn answer_probe(&self, from: Seat, has_share: impl FnOnce() -> bool) -> Vec<u8> {
        let reached = self.reachability.dial_back(from).await;
        let holds = self.serving().is_ok() && has_share();
        let leader = self.raft.status().leadership.leader.unwrap_or(Seat(0));
        let leader_key = read(&*self.log, |state| state.seats.get(&leader).map(|row| row.node_key)).ok().flatten().unwrap_or_default();
        let awaits_share = !holds && self.may_get_share();
        Answer { reached, holds, awaits_share, leader, leader_key, suspect: self.reachability.suspected().unwrap_or(Seat(0)) }.encode()
    }
}
