//! A signer's verification of an app's claim to its secp256k1 key.
//!
//! Owns: the order of the checks.
//! Never: relies on the coordinator; beacon, policy and collateral come from this node's own state.
//! Source: threshold.md §5.1.

use std::sync::Arc;

use dstack_policy::Permit;
use dstack_protocol::sign::AppPkClaim;
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, Refusal, Wire};
use dstack_release::claim::{as_request, check_beacon, check_binding, check_signature};
use dstack_release::clearance::check_policy;

use super::signer::VerifyClaim;
use crate::authority::{Origin, OwnAuthority, permitted};
use crate::ports::{Log, read};
use crate::verifier::VerifierPool;

/// Creates a verifier of claims over this node's state. `evidence` verifies guests' evidence and refuses at once when it is full.
/// `authority` is this node's own, if it has one.
#[must_use]
pub fn verifier(cluster_id: ClusterId, log: Arc<dyn Log>, evidence: VerifierPool, authority: Option<OwnAuthority>) -> VerifyClaim {
    Arc::new(move |bytes, sender| {
        let (log, evidence, authority) = (Arc::clone(&log), evidence.clone(), authority.clone());
        Box::pin(async move {
            check(&cluster_id, &*log, &evidence, authority.as_ref(), AppPkClaim::decode(&bytes)?, Origin::Sender(sender)).await
        })
    })
}

/// Checks that the claim is signed by its key, names a fresh beacon, is bound to evidence of the app, and is allowed by its policy.
///
/// # Errors
/// The first rule broken.
async fn check(
    cluster_id: &ClusterId,
    log: &dyn Log,
    evidence: &VerifierPool,
    authority: Option<&OwnAuthority>,
    claim: AppPkClaim,
    origin: Origin,
) -> Result<(), Refusal> {
    check_signature(&claim, cluster_id)?;
    let fresh = |state: &State| check_beacon(&claim, state.beacons.get(&claim.beacon_pos), state.log_time);
    let unserved = |code| Refusal::new(code, "an app that may be served", claim.app_id.to_string());
    // The cheap checks, for an unknown app or an old beacon, come before the evidence.
    let collateral_id =
        read(log, |state| state.app(&claim.app_id).map_err(unserved).and_then(|_| fresh(state)).map(|()| state.collateral_id))??;
    let identity = evidence.verify(Arc::from(claim.evidence.as_slice()), collateral_id).await?;
    check_binding(&claim, cluster_id, identity.report_data())?;
    let request = as_request(&claim, cluster_id)?;
    let decided = |permit: Option<&Permit>| read(log, |state| check_policy(state, &identity, &request, permit))?;
    permitted(authority, &request, &identity, claim.ticket.as_ref(), origin, decided).await
}
