//! Authentication of a caller by the evidence in its client certificate.
//!
//! Source: dstack/kms-api.md §2, dstack/attestation.md §3.

use std::sync::Arc;

use dstack_attest::VerifiedIdentity;
use dstack_protocol::{Refusal, RefusalCode, binding};
use dstack_prpc::RpcError;
use dstack_ratls::PresentedEvidence;
use dstack_ratls::dstack_server::DstackPeer;

use super::Dstack;
use super::errors::{error_of, prefixed};

pub(super) struct Caller {
    /// `None` for an anonymous caller.
    pub(super) attested: Option<Attested>,
}

/// A caller whose evidence is verified and bound to its TLS key.
pub(super) struct Attested {
    pub(super) identity: Arc<VerifiedIdentity>,
    /// The evidence and the key.
    pub(super) shown: PresentedEvidence,
}

impl Caller {
    pub(super) async fn of(dstack: &Dstack, peer: &DstackPeer) -> Result<Self, RpcError> {
        let Some(shown) = peer.shown.clone() else { return Ok(Self { attested: None }) };
        let now = (dstack.parts.now)();
        let known = peer.identity.clone().filter(|identity| identity.earliest_expiry() > now);
        let identity = match known {
            Some(identity) => identity,
            None => verified(dstack, &shown.evidence, &shown.spki, "invalid quote").await?,
        };
        Ok(Self { attested: Some(Attested { identity, shown }) })
    }
}

/// Verifies evidence that is bound to `spki`; `prefix`: upstream's text where it does not hold.
pub(super) async fn verified(dstack: &Dstack, evidence: &Arc<[u8]>, spki: &[u8], prefix: &str) -> Result<Arc<VerifiedIdentity>, RpcError> {
    let verdict = dstack.parts.holder.verify(Arc::clone(evidence)).await;
    let verdict = verdict.inspect_err(|refusal| dstack.parts.activity.note(None, Some(refusal)));
    let identity = verdict.map_err(|refusal| prefixed(prefix, error_of(&refusal)))?;
    if *identity.report_data() != binding::ratls_certificate(spki) {
        dstack.parts.activity.note(None, Some(&Refusal::new(RefusalCode::BindingMismatch, "evidence of this key", "of another")));
        return Err(RpcError::refused(format!(
            "{prefix}: report data is not that of the public key: it must be SHA-512(\"ratls-cert:\" ‖ SPKI)"
        )));
    }
    Ok(identity)
}
