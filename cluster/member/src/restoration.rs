//! The way back for a revoked node, also when the log cannot commit without it.
//!
//! With three nodes, one that is revoked and one that has restarted leave no majority, and the restarted one cannot be admitted. The log
//! then cannot take the `Unrevoke` that would mend this. So each node remembers the `Unrevoke`s that operators send it. A node is *being
//! restored* once `k` operators have signed one for each revocation that names it. The others then connect to it again, so that its votes
//! and acknowledgements count. Once the log has the action, its clock counts too ([`view::keeps_time`]).
//!
//! Never: lets such a node vouch, cosign or get a partial. That waits for the timelock. Source: ADR 0075.

use dstack_actors::ports::read;
use dstack_ledger::view;
use dstack_policy::governance::version;
use dstack_protocol::governance::{ActionKind, Entry};
use dstack_protocol::rpc::{PATH_PEER_CHECKPOINT, PATH_PEER_COSIGNED_HEAD};
use dstack_protocol::{Refusal, RefusalCode, Seat};
use dstack_raft::RpcKind;

use crate::member::Member;

impl Member {
    /// Remembers `entry` if it undoes the revocation of a node, and ignores any other.
    ///
    /// This node need not serve. A revoked node thus tells an operator when its log has the entry, and one that has restarted can reach the
    /// node whose confirmation it waits for.
    ///
    /// # Errors
    /// As [`Self::check_entry`], or [`RefusalCode::NotYet`] if this node has not applied the revocation.
    pub(crate) fn note_unrevoke(&self, entry: &Entry) -> Result<(), Refusal> {
        let versions = read(&*self.log, |state| {
            let action = view::action_of(state, entry).filter(|action| action.kind == ActionKind::Unrevoke)?;
            let is_revoked = state.governance.revoked.contains(&action.object);
            view::names_a_node(state, &action.object).then(|| (action.base_version, version(&state.governance, &action.object), is_revoked))
        });
        let Ok(Some((base_version, current, is_revoked))) = versions else { return Ok(()) };

        // The others may have cut this node off before it learned that its revocation was committed.
        if base_version > current && !is_revoked {
            let expected = format!("a node that has applied version {base_version} of the object");
            return Err(Refusal::new(RefusalCode::NotYet, expected, format!("version {current}")).retry_after(500));
        }
        self.check_entry(entry)?;
        read(&*self.log, |state| self.known.unrevokes.note(state, entry))
    }

    /// Whether the admitted process of `seat` has this key, is revoked, and is being restored.
    fn is_being_restored(&self, seat: Seat, node_key: &[u8; 32]) -> bool {
        let is_restored = read(&*self.log, |state| {
            let revoked = state.seats.get(&seat).filter(|row| row.node_key == *node_key && !view::node_in_force(state, row.index));
            revoked.is_some_and(|row| !view::is_named(state, row.index, &self.known.unrevokes.standing(state)))
        });
        is_restored == Ok(true)
    }

    /// Whether the sender of this Raft RPC is being restored, and may send it.
    pub fn hears_while_restored(&self, kind: RpcKind, seat: Seat, node_key: &[u8; 32]) -> bool {
        if !self.is_being_restored(seat, node_key) {
            return false;
        }
        match kind {
            // It needs these to check an election, and to have its disk confirmed after a restart. They change nothing.
            RpcKind::Position | RpcKind::ReadIndex => true,
            // If it led when it was revoked, it may have the longest log, and could vote for nobody. So while nobody leads, it may lead for
            // as long as it takes to pass that log on.
            RpcKind::PreVote | RpcKind::Vote | RpcKind::Append | RpcKind::Snapshot => {
                self.reachability.may_fill_vacancy(RpcKind::PreVote, seat, node_key)
                    || self.reachability.may_fill_vacancy(kind, seat, node_key)
            }
            RpcKind::TransferLeader | RpcKind::Propose => false,
        }
    }

    /// As [`Self::hears_while_restored`], for a request to `path`. Tree heads are public, and the node needs them to accept a snapshot.
    pub fn answers_while_restored(&self, path: &str, seat: Seat, node_key: &[u8; 32]) -> bool {
        matches!(path, PATH_PEER_CHECKPOINT | PATH_PEER_COSIGNED_HEAD) && self.is_being_restored(seat, node_key)
    }

    /// Checks that this node may sign a reading of its clock: it serves, or it would if it were not waiting for its `Unrevoke`.
    ///
    /// # Errors
    /// As [`Self::serving`].
    pub(crate) fn check_keeps_time(&self) -> Result<(), Refusal> {
        let keeps_time = read(&*self.log, |state| state.seats.get(&self.seat).is_some_and(|row| view::keeps_time(state, row.index)));
        if keeps_time == Ok(true) { self.check_confirmed() } else { self.serving() }
    }
}
