//! Binding and freshness of evidence in legacy mode.
//!
//! A dstack guest has no session. Its evidence commits only to its TLS key, so the age of the evidence is counted in log time from its
//! first sighting. `dstack-attest` additionally limits the age of an NSM document to one hour.
//!
//! Source: threshold.md §2.4.

use dstack_attest::VerifiedIdentity;
use dstack_protocol::limits::SIGHTING_MS_MAX;
use dstack_protocol::release::{Ask, ReleaseRequest};
use dstack_protocol::state::State;
use dstack_protocol::{Refusal, RefusalCode, UnixMillis, binding};

/// The log time at which the evidence of a legacy-mode request was first recorded, in any encoding (ADR 0033).
#[must_use]
pub fn first_sighting(state: &State, request: &ReleaseRequest, identity: &VerifiedIdentity) -> Option<UnixMillis> {
    state.sightings.get(&request.app_id)?.get(&identity.statement_id()).copied()
}

/// Checks that the verified report data commits to the guest's TLS key alone, as dstack's does.
///
/// # Errors
/// [`RefusalCode::BindingMismatch`].
pub fn check_binding(ask: &Ask, report_data: &[u8; 64]) -> Result<(), Refusal> {
    let expected = binding::ratls_certificate(&ask.spki);
    if expected == *report_data {
        return Ok(());
    }
    Err(Refusal::new(RefusalCode::BindingMismatch, hex(&expected), hex(report_data)))
}

/// Checks that the log first saw the evidence at most 24 h before `at`.
///
/// # Errors
/// [`RefusalCode::EvidenceSeen`].
pub fn check_sighting(seen: UnixMillis, at: UnixMillis) -> Result<(), Refusal> {
    let age_ms = at.since(seen);
    if age_ms <= SIGHTING_MS_MAX {
        return Ok(());
    }
    Err(Refusal::new(RefusalCode::EvidenceSeen, format!("at most {SIGHTING_MS_MAX} ms after its first sighting"), format!("{age_ms} ms")))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
