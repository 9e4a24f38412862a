//! Answers to the requests that the duties of other members send.
//!
//! Never: authenticates a peer. The caller verifies its evidence and its node key, and asks [`Member::is_admitted`].

use std::sync::atomic::Ordering;

use dstack_actors::ports::read;
use dstack_ledger::{seating, view};
use dstack_protocol::log::SignedTreeHead;
use dstack_protocol::roster::Retirement;
use dstack_protocol::rpc::{
    ClockAsk, PATH_PEER_CHECKPOINT, PATH_PEER_CLOCK, PATH_PEER_COSIGNED_HEAD, PATH_PEER_HEAD, PATH_PEER_MONO, PATH_PEER_RETIRE,
};
use dstack_protocol::state::{SeatRow, State};
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};
use dstack_raft::RpcKind;

use crate::member::Member;
use crate::seat_claim::Claim;
use crate::tasks::reachability::Answer;
use crate::tasks::timelocks::encode_mono;

impl Member {
    /// Whether the log has admitted the peer's key for its seat. Before the first members version everybody takes part in forming the
    /// cluster; before genesis this node knows nobody and takes the log from whom the genesis document names.
    pub fn is_admitted(&self, seat: Seat, node_key: &[u8; 32]) -> bool {
        let known = read(&*self.log, |state| {
            let in_force = |row: &SeatRow| row.node_key == *node_key && view::node_in_force(state, row.index);
            state.members.is_empty() || state.seats.get(&seat).is_some_and(in_force)
        });
        known.unwrap_or(true)
    }

    /// As [`Self::is_admitted`], for a request to `path`. The node of a new seat must have its state confirmed before it is admitted, so it
    /// may ask for tree heads, which are public.
    pub fn may_ask(&self, path: &str, seat: Seat, node_key: &[u8; 32]) -> bool {
        // A process that was replaced needs a confirmation too, before it erases its shares.
        path == dstack_protocol::rpc::PATH_PEER_CONFIRM
            || self.is_admitted(seat, node_key)
            || (matches!(path, PATH_PEER_CHECKPOINT | PATH_PEER_COSIGNED_HEAD) && self.is_newcomer(seat))
            || self.answers_while_restored(path, seat, node_key)
    }

    pub(crate) fn is_newcomer(&self, seat: Seat) -> bool {
        read(&*self.log, |state| seating::is_newcomer(state, seat)) == Ok(true)
    }

    /// As [`Self::is_admitted`], for a Raft RPC. A node that missed the admission of its leader can learn of it only from that leader, so it
    /// also takes the log from an unknown key that a majority follows. While nobody leads, such a key may also stand for a seat that is not
    /// revoked, because its log may be the only one that can win (ADR 0041).
    pub fn is_admitted_to(&self, kind: RpcKind, seat: Seat, node_key: &[u8; 32]) -> bool {
        if self.is_admitted(seat, node_key) || (kind == RpcKind::ReadIndex && self.is_newcomer(seat)) {
            return true;
        }
        if self.hears_while_restored(kind, seat, node_key) {
            return true;
        }
        let is_former = |state: &State| {
            state.seating.retired.contains_key(&seat) || matches!(Claim::of(state, seat, node_key), Claim::Held | Claim::Earlier)
        };
        if read(&*self.log, is_former) != Ok(false) {
            return false;
        }
        // A seat that is not filled here may have been filled since. The caller has checked that the operators list it.
        let is_in_force = read(&*self.log, |state| state.seats.get(&seat).is_none_or(|row| view::node_in_force(state, row.index)));
        (matches!(kind, RpcKind::Append | RpcKind::Snapshot) && self.reachability.is_followed(seat, node_key))
            || (is_in_force == Ok(true) && self.reachability.may_fill_vacancy(kind, seat, node_key))
    }

    /// Answers an admitted peer's request about tree heads, checkpoints, clocks, timelocks or retirements.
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
            PATH_PEER_CHECKPOINT => Ok(crate::confirmation::answer(self)?.encode()),
            PATH_PEER_RETIRE => Ok(self.sign_retirement(&Retirement::decode(body)?)?.encode()),
            PATH_PEER_CLOCK => {
                self.check_keeps_time()?;
                Ok(self.beacons.reading(ClockAsk::decode(body)?)?.encode(self.definition.cluster_id()))
            }
            PATH_PEER_MONO => {
                let action_id = body.try_into().map_err(|_| wrong_length("16 bytes of action id"))?;
                Ok(encode_mono(&self.timelocks.mono(action_id)?))
            }
            _ => Err(Refusal::new(RefusalCode::Malformed, "a path of a member's duties", path)),
        }
    }

    /// Answers any listed peer's request for the signed records of the roster.
    pub fn answer_roster(&self) -> Vec<u8> {
        self.known.get().directory().proof().encode()
    }

    /// Answers a reachability probe of seat `from`, admitted or not, by dialling the address that the operators gave it.
    pub async fn answer_probe(&self, from: Seat, has_share: impl FnOnce() -> bool) -> Vec<u8> {
        let reached = self.reachability.dial_back(from).await;
        let holds = self.serving().is_ok() && has_share();
        let leader = self.raft.status().leadership.leader.unwrap_or(Seat(0));
        let leader_key = read(&*self.log, |state| state.seats.get(&leader).map(|row| row.node_key)).ok().flatten().unwrap_or_default();
        let awaits_share = !holds && self.may_get_share();
        let (suspect, requests) =
            (self.reachability.suspected().unwrap_or(Seat(0)), self.reachability.own_requests.load(Ordering::Relaxed));
        Answer { reached, holds, awaits_share, leader, leader_key, suspect, requests }.encode()
    }
}
