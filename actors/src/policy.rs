//! Authorization of requests against the applied state.
//!
//! Passes a consistent view of the state to `dstack-release`. It has no state of its own, so it is called directly and is not an actor (ADR
//! 0031).
//! Source: architecture.md §4, §6.

use std::sync::Arc;
use std::time::Instant;

use dstack_attest::VerifiedIdentity;
use dstack_guard::PartialPermit;
use dstack_policy::Permit;
use dstack_protocol::release::{Ask, Go};
use dstack_protocol::{ClusterId, NodeIndex, Refusal};
use dstack_release::clearance::{HolderView, precheck};
use dstack_release::{AuthenticatedAsk, Possessed};

use crate::metrics;
use crate::ports::{CertifiedHeads, Log, Now, read};
use crate::share_holder::ShareHolderPool;
use crate::tcb_warnings::{Subject, TcbWarnings};

/// The sources from which a holder's view is built.
pub struct Policy {
    pub cluster_id: ClusterId,
    pub log: Arc<dyn Log>,
    pub certified_heads: Arc<dyn CertifiedHeads>,
    pub now: Now,
    /// Records apps whose TCB is accepted but not up to date.
    pub tcb_warnings: Arc<TcbWarnings>,
}

impl Policy {
    fn view<T>(&self, permit: Option<&Permit>, decide: impl FnOnce(HolderView<'_>) -> Result<T, Refusal>) -> Result<T, Refusal> {
        let began = Instant::now();
        let now = (self.now)();
        let certified = |pos| self.certified_heads.certifies_beacon(pos);
        let verdict = read(&*self.log, |state| {
            decide(HolderView { cluster_id: &self.cluster_id, state, now, beacon_certified: &certified, permit })
        })?;
        metrics::stage("decide", began.elapsed());
        verdict
    }

    /// Authenticates a request and makes every check that needs no committed row.
    ///
    /// - `from`: index of the requesting node, or 0 for a client.
    /// - `identity`: the result of verifying the evidence; `None` in env-key mode.
    /// - `permit`: the permit of this node's own authority, if there is one.
    /// - `possessed`: proof of the guest's signature, in legacy mode.
    ///
    /// # Errors
    /// The first rule broken.
    pub fn precheck(
        &self,
        ask: Arc<Ask>,
        from: NodeIndex,
        identity: Option<&VerifiedIdentity>,
        possessed: Option<&Possessed>,
        permit: Option<&Permit>,
    ) -> Result<AuthenticatedAsk, Refusal> {
        self.view(permit, |view| precheck(ask, from, identity, possessed, view))
    }

    /// Asks the guard of `shares` about a request whose intent is committed. `identity` and `permit` are as in [`Self::precheck`].
    ///
    /// # Errors
    /// The first rule broken.
    pub fn clear(
        &self,
        shares: &ShareHolderPool,
        authenticated: &AuthenticatedAsk,
        go: &Go,
        identity: Option<&VerifiedIdentity>,
        permit: Option<&Permit>,
    ) -> Result<PartialPermit, Refusal> {
        let partial = self.view(permit, |view| shares.guard().partial(authenticated, go, identity, view, self.log.received_size()))?;
        let grant = partial.clearance().grant();
        self.tcb_warnings.note(Subject::App(grant.app_id()), grant.tcb_acceptance(), (self.now)());
        Ok(partial)
    }
}
