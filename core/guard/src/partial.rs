//! The permit for a partial of a key.
//!
//! `dstack_release::clearance` verifies the guest and decides by a policy. It finds that policy through the intent's row, for which only
//! the cosigners vouch. This module ties the decision to the policy that the operators signed last.

use dstack_attest::VerifiedIdentity;
use dstack_protocol::env::EnvKeyId;
use dstack_protocol::governance::{Object, policy_hash};
use dstack_protocol::release::{Go, Mode, ReleaseRequest};
use dstack_protocol::state::State;
use dstack_protocol::{AppId, Refusal, RefusalCode};
use dstack_release::AuthenticatedAsk;
use dstack_release::clearance::{Clearance, HolderView, check_policy, clear};

use crate::memory::{Guard, Scope};

/// Permits the evaluation of the keys of one request.
#[derive(Debug)]
#[must_use]
pub struct PartialPermit(Clearance);

impl PartialPermit {
    /// The keys, the intent's row and the recipient.
    pub fn clearance(&self) -> &Clearance {
        &self.0
    }
}

impl Guard {
    /// Decides on a request whose intent is committed.
    ///
    /// `identity` is the result of this holder's own verification of the evidence. `received_size` is the size of the last snapshot that
    /// the state was restored from, or 0.
    ///
    /// # Errors
    /// [`RefusalCode::NotReady`] for a state that this process does not trust; else the first rule of the release that is broken.
    pub fn partial(
        &self,
        authenticated: &AuthenticatedAsk,
        go: &Go,
        identity: Option<&VerifiedIdentity>,
        view: HolderView<'_>,
        received_size: u64,
    ) -> Result<PartialPermit, Refusal> {
        let (request, state) = (&authenticated.ask().request, view.state);
        let is_env = request.mode == Mode::Env;
        self.check(state, if is_env { Scope::KeysOf(request.app_id) } else { Scope::App(request.app_id) })?;

        let clearance = clear(authenticated, go, identity, view)?;

        // The policy may have changed since the intent, or the row may be forged. Then the signed one must allow the request too.
        let signed = signed_policy(state, request.app_id)?;
        if clearance.row().policy_hash != signed {
            let changed = || Refusal::new(RefusalCode::NotYet, "an intent under the policy in force", "one under another").retry_after(50);
            check_policy(state, identity.ok_or_else(changed)?, request, view.permit)?;
        }
        if is_env {
            check_attempt(state, request, received_size)?;
        }
        Ok(PartialPermit(clearance))
    }
}

/// The hash of the policy that the operators signed for this app, or else for the delegation.
fn signed_policy(state: &State, app_id: AppId) -> Result<[u8; 32], Refusal> {
    let proofs = &state.governance.proofs;
    let proof = proofs.get(&Object::App(app_id)).or_else(|| proofs.get(&Object::Delegation));
    let signed = proof.map(|proof| policy_hash(&proof.action.body)).filter(|signed| state.policy_of(&app_id) == Ok(*signed));
    signed.ok_or_else(|| Refusal::new(RefusalCode::AppUnknown, "an app whose policy the operators signed", app_id.to_string()))
}

/// No guest stands behind the computation of an env key. The node that gets it is chosen by `apply`, so this process must have run that.
fn check_attempt(state: &State, request: &ReleaseRequest, received_size: u64) -> Result<(), Refusal> {
    let row = state.env_row(EnvKeyId { generation: request.generation, app_id: request.app_id, app_epoch: request.app_epoch() });
    if row.is_some_and(|row| row.attempt_pos >= received_size) {
        return Ok(());
    }
    Err(Refusal::new(RefusalCode::NotReady, "an env attempt that this node applied itself", "one from a snapshot").retry_after(1000))
}
