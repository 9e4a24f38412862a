//! The `Unrevoke`s that operators have sent to this process, which a stopped log cannot take. Source: ADR 0075.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use dstack_ledger::view;
use dstack_policy::governance::version;
use dstack_protocol::UnixMillis;
use dstack_protocol::governance::{Entry, Object};
use dstack_protocol::state::State;

/// The verified `Unrevoke`s of nodes that this process was sent. At most three objects name a node, which bounds them.
#[derive(Default)]
pub struct Unrevokes(Mutex<Signed>);

/// Base version and expiry of each operator's latest `Unrevoke`, by object and operator.
type Signed = BTreeMap<(Object, [u8; 32]), (u64, UnixMillis)>;

impl Unrevokes {
    /// The revocations that still exclude a node from connections: those that fewer than `k` operators have undone, in the log or here.
    pub fn standing(&self, state: &State) -> BTreeSet<Object> {
        let operators = &state.governance.operators;
        let mut signed = self.signed();
        signed.retain(|(object, operator), (base_version, not_after)| {
            *base_version == version(&state.governance, object) && *not_after >= state.log_time && operators.keys.contains(operator)
        });
        let is_undone = |object: &Object| {
            let count = signed.keys().filter(|(undone, _)| undone == object).count();
            count >= usize::from(operators.k) || view::is_being_unrevoked(state, object)
        };
        state.governance.revoked.iter().filter(|object| !is_undone(object)).cloned().collect()
    }

    /// Remembers the approvals of a verified entry, and those that the log has for the same action.
    pub(crate) fn note(&self, state: &State, entry: &Entry) {
        let (Entry::Propose { approvals, .. } | Entry::Approve { approvals, .. }) = entry else { return };
        let Some(action) = view::action_of(state, entry) else { return };
        let recorded = state.governance.pending.get(&action.id()).into_iter().flat_map(|row| &row.approvals);
        let mut signed = self.signed();
        for approval in approvals.iter().chain(recorded) {
            signed.insert((action.object.clone(), approval.operator), (action.base_version, action.not_after));
        }
    }

    fn signed(&self) -> MutexGuard<'_, Signed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
