//! Entry point of verification: from a versioned attestation to a verified identity.
//!
//! Owns: the dispatch by platform, and the bindings between the parts of an attestation.
//!
//! Source: dstack/attestation.md §2 and §5.

use dstack_protocol::{Platform, binding};

use crate::{
    AttestError, Check, Class, TcbAcceptance, Trace, VerifiedIdentity, VerifyContext, azure,
    eventlog::{self, ProvenEvents},
    gcp, nitro, snp,
    tdx::{self, VerifiedTd},
    wire::{Attestation, PlatformEvidence, TdxEvidence},
    x509ext::CertificateClaims,
};

/// The checks that are the same for every platform.
static CHECKS: &[&Check] = &[&DECODED, &CERTIFICATE_KEY];

static DECODED: Check = Check {
    id: "evidence.encoding",
    what: "the evidence is SCALE V0 or msgpack V1, whole, of a platform that is served",
    source: "dstack/attestation.md §2",
    classes: &[Class::ParseMalformed],
    test: "any_bytes_are_refused",
};

static CERTIFICATE_KEY: Check = Check {
    id: "evidence.certificate-key",
    what: "evidence in a certificate is bound to that certificate's key; checked last",
    source: "dstack/attestation.md §3",
    classes: &[Class::BindingReportData],
    test: "evidence_copied_into_another_certificate_fails_the_check_of_the_key",
};

/// All checks, by platform and in execution order.
pub fn checks() -> impl Iterator<Item = &'static Check> {
    let platforms = [CHECKS, tdx::CHECKS, azure::CHECKS, gcp::CHECKS, nitro::CHECKS, nitro::TPM_CHECKS, snp::CHECKS];
    platforms.into_iter().flatten().copied()
}

/// Verifies a versioned attestation (SCALE V0 or msgpack V1, the content of X.509 extension `.8`).
///
/// The caller must still bind the result to its request with [`VerifiedIdentity::require_report_data`]. For GCP TDX, both the TD quote and
/// the vTPM quote must be valid.
///
/// # Errors
/// One [`AttestError`] per reason, see its variants for whose fault it is.
pub fn verify(evidence: &[u8], context: &VerifyContext<'_>) -> Result<VerifiedIdentity, AttestError> {
    verify_traced(evidence, context, &Trace::new())
}

/// As [`verify`], and records in `trace` every check that it enters: the last one is the one that refused.
///
/// # Errors
/// As [`verify`].
pub fn verify_traced(evidence: &[u8], context: &VerifyContext<'_>, trace: &Trace) -> Result<VerifiedIdentity, AttestError> {
    verify_decoded(&Attestation::decode(evidence)?, evidence, context, trace)
}

/// Verifies the legacy pair of X.509 extensions `.1` (quote) and `.2` (event log, JSON), which 0.5.x guests present on TDX.
///
/// # Errors
/// As [`verify`].
pub fn verify_legacy(quote: &[u8], event_log_json: &[u8], context: &VerifyContext<'_>) -> Result<VerifiedIdentity, AttestError> {
    verify_legacy_traced(quote, event_log_json, context, &Trace::new())
}

/// As [`verify_legacy`], and records in `trace` every check that it enters.
///
/// # Errors
/// As [`verify`].
pub fn verify_legacy_traced(
    quote: &[u8],
    event_log_json: &[u8],
    context: &VerifyContext<'_>,
    trace: &Trace,
) -> Result<VerifiedIdentity, AttestError> {
    let attestation = Attestation::from_legacy_pair(quote, event_log_json)?;
    verify_decoded(&attestation, &binding::legacy_evidence(quote, event_log_json), context, trace)
}

/// Verifies the evidence in a certificate, and that it is bound to the certificate's key. The certificate's own signature is not checked.
///
/// # Errors
/// As [`verify`].
pub fn verify_certificate(der: &[u8], context: &VerifyContext<'_>, trace: &Trace) -> Result<VerifiedIdentity, AttestError> {
    let claims = CertificateClaims::read(der)?;
    let identity =
        claims.evidence.ok_or(AttestError::NotAQuote { why: "the certificate carries no evidence" })?.verify_traced(context, trace)?;
    trace.enter(&CERTIFICATE_KEY);
    identity.require_report_data(&binding::ratls_certificate(&claims.spki))?;
    Ok(identity)
}

/// Verifies a TD quote that comes without events, and its TCB.
///
/// # Errors
/// As [`verify`].
pub fn verify_bare_quote(quote: &[u8], context: &VerifyContext<'_>, trace: &Trace) -> Result<VerifiedTd, AttestError> {
    let td = tdx::verify_bundled(quote, context.collateral, context.now.0, context.roots, trace)?;
    accept_tcb(&td, context, trace)?;
    Ok(td)
}

/// Verifies the parts of an Azure VM's evidence, and its TCB. The caller must check the nonce.
///
/// # Errors
/// As [`verify`].
pub fn verify_azure_parts(parts: &azure::Parts<'_>, context: &VerifyContext<'_>, trace: &Trace) -> Result<azure::VerifiedVm, AttestError> {
    let vm = azure::verify(parts, context.collateral.tdx(&tdx::claimed_fmspc(parts.quote)?)?, context, trace)?;
    accept_tcb(vm.td(), context, trace)?;
    Ok(vm)
}

fn accept_tcb(td: &VerifiedTd, context: &VerifyContext<'_>, trace: &Trace) -> Result<TcbAcceptance, AttestError> {
    trace.enter(&tdx::TCB_POLICY);
    context.tcb.evaluate(&td.tcb().facts(), context.now)
}

fn verify_decoded(
    attestation: &Attestation,
    evidence: &[u8],
    context: &VerifyContext<'_>,
    trace: &Trace,
) -> Result<VerifiedIdentity, AttestError> {
    trace.enter(&DECODED);
    verify_platform(attestation, evidence, context, trace).map(|identity| identity.with_collateral_id(*context.collateral.id()))
}

fn verify_platform(
    attestation: &Attestation,
    evidence: &[u8],
    context: &VerifyContext<'_>,
    trace: &Trace,
) -> Result<VerifiedIdentity, AttestError> {
    match &attestation.platform {
        PlatformEvidence::Tdx(td) => {
            let (verified, events, acceptance) = verify_td(td, attestation, context, trace)?;
            trace.enter(&tdx::IDENTITY);
            VerifiedIdentity::of_td(Platform::Tdx, &verified, acceptance, &events, evidence)
        }
        PlatformEvidence::GcpTdx(td, tpm) => {
            let (verified, events, acceptance) = verify_td(td, attestation, context, trace)?;
            let vtpm = gcp::verify(&td.quote, tpm, &attestation.runtime_events, &attestation.config, context, trace)?;
            trace.enter(&tdx::IDENTITY);
            let endorsement = context.collateral.x509().endorsing(&verified.body().mr_td, context.roots, context.now);
            Ok(VerifiedIdentity::of_gcp(&verified, acceptance, &vtpm, &events, evidence)?.with_endorsement(endorsement))
        }
        PlatformEvidence::NitroEnclave { nsm_quote } => verify_enclave(nsm_quote, attestation, evidence, context, trace),
        PlatformEvidence::NitroTpm { attestation_doc } => verify_nitro_tpm(attestation_doc, attestation, evidence, context, trace),
        PlatformEvidence::SevSnp { report, cert_chain, mr_config } => {
            let guest = snp::verify_guest(report, cert_chain, mr_config, attestation, context, trace)?;
            Ok(VerifiedIdentity::of_snp(&guest, evidence))
        }
    }
}

fn verify_td(
    td: &TdxEvidence,
    attestation: &Attestation,
    context: &VerifyContext<'_>,
    trace: &Trace,
) -> Result<(VerifiedTd, ProvenEvents, TcbAcceptance), AttestError> {
    let verified = tdx::verify_bundled(&td.quote, context.collateral, context.now.0, context.roots, trace)?;
    let body = verified.body();
    // dstack/attestation.md §5.1 step 4: the copy of the report data equals the signed value.
    trace.enter(&tdx::REPORT_DATA);
    if body.report_data != attestation.report_data {
        return Err(AttestError::ReportData);
    }
    // dstack/attestation.md §5.1 step 3: the runtime events replay to RTMR3. A proven log with the same events implies this.
    trace.enter(&tdx::RUNTIME_EVENTS);
    let [_, _, _, rtmr3] = &body.rtmr;
    let is_admitted = td.event_log.iter().any(|event| event.imr == eventlog::RUNTIME_REGISTER);
    let logged = is_admitted.then(|| eventlog::prove_log(&td.event_log, &body.rtmr));
    let events = match logged {
        Some(Ok(logged)) if logged.all() == attestation.runtime_events => {
            trace.enter(&tdx::EVENT_LOG);
            logged
        }
        logged => {
            let events = eventlog::prove(&attestation.runtime_events, rtmr3)?;
            // If the log has runtime events, they must equal the replayed ones, or two consumers could derive different identities.
            trace.enter(&tdx::EVENT_LOG);
            if logged.transpose()?.is_some_and(|logged| logged != events) {
                return Err(AttestError::ReplayMismatch { register: eventlog::RUNTIME_REGISTER });
            }
            events
        }
    };
    let acceptance = accept_tcb(&verified, context, trace)?;
    Ok((verified, events, acceptance))
}

fn verify_enclave(
    document: &[u8],
    attestation: &Attestation,
    evidence: &[u8],
    context: &VerifyContext<'_>,
    trace: &Trace,
) -> Result<VerifiedIdentity, AttestError> {
    let verified = nitro::verify_traced(document, context.roots, context.now, trace)?;
    // dstack/attestation.md §5.3 step 6: `user_data` is present and equal to the copy.
    trace.enter(&nitro::checks::REPORT_DATA);
    if *verified.report_data()? != attestation.report_data {
        return Err(AttestError::ReportData);
    }
    VerifiedIdentity::of_enclave(&verified, &attestation.runtime_events, evidence)
}

fn verify_nitro_tpm(
    document: &[u8],
    attestation: &Attestation,
    evidence: &[u8],
    context: &VerifyContext<'_>,
    trace: &Trace,
) -> Result<VerifiedIdentity, AttestError> {
    let verified = nitro::tpm::verify_traced(document, context.roots, context.now, trace)?;
    trace.enter(&nitro::checks::TPM_REPORT_DATA);
    if *verified.report_data()? != attestation.report_data {
        return Err(AttestError::ReportData);
    }
    trace.enter(&nitro::checks::TPM_EVENTS);
    let events = nitro::tpm::prove_events(&verified, &attestation.runtime_events)?;
    trace.enter(&nitro::checks::TPM_IMAGE);
    let os_image_hash = nitro::tpm::os_image(&verified, &attestation.config)?;
    VerifiedIdentity::of_nitro_tpm(&verified, &events, os_image_hash, evidence)
}

#[cfg(test)]
mod tests {
    use dstack_protocol::UnixMillis;
    use proptest::prelude::*;

    use super::*;
    use crate::{CollateralBundle, TcbPolicy, TrustRoots, wire::TdxEvent};

    fn refused(evidence: &[u8]) -> AttestError {
        let (roots, collateral, tcb) = (TrustRoots::production(), CollateralBundle::empty(), TcbPolicy::default());
        verify(evidence, &VerifyContext { now: UnixMillis(1_751_328_000_000), roots: &roots, collateral: &collateral, tcb: &tcb })
            .unwrap_err()
    }

    fn attestation(platform: PlatformEvidence) -> Vec<u8> {
        Attestation { platform, report_data: [0; 64], runtime_events: Vec::new(), config: String::new(), report_data_payload: None }
            .encode()
    }

    proptest! {
        #[test]
        fn any_bytes_are_refused(mut bytes in proptest::collection::vec(any::<u8>(), 1..600), wrapper in 0u8..5) {
            let _ = refused(&bytes);
            bytes.truncate(300);
            let evidence = match wrapper {
                0 if bytes.len() % 2 == 0 => PlatformEvidence::NitroTpm { attestation_doc: bytes },
                0 => PlatformEvidence::NitroEnclave { nsm_quote: bytes },
                1 => PlatformEvidence::Tdx(TdxEvidence { quote: bytes, event_log: vec![TdxEvent::default()] }),
                2 => PlatformEvidence::SevSnp { report: bytes, cert_chain: Vec::new(), mr_config: String::new() },
                _ => PlatformEvidence::Tdx(TdxEvidence { quote: bytes, event_log: Vec::new() }),
            };
            let _ = refused(&attestation(evidence));
        }
    }
}
