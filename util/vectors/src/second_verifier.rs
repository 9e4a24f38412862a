//! Differential checks of the verifiers of Intel's quotes against `dcap-qvl`.
//!
//! Source: ADR 0011.

use dcap_qvl::verify::{QuoteVerifier, VerifiedReport};
use dcap_qvl::{QuoteCollateralV3, TcbStatus as Status, TcbStatusWithAdvisory};
use dstack_attest::tdx::{self, LevelVerdict, Quote, VerifiedEnclave, VerifiedTd};
use dstack_attest::{AttestError, TdxCollateral, TrustRoots};
use dstack_protocol::TcbStatus;

/// Requires that `dcap-qvl` also accepts the quote, and agrees on TCB, advisories, platform and TD with `first`, the result of
/// [`tdx::verify_quote`].
///
/// # Errors
/// [`AttestError::SecondVerifier`].
pub fn cross_check(
    bytes: &[u8],
    collateral: &TdxCollateral,
    now_ms: u64,
    roots: &TrustRoots,
    first: &VerifiedTd,
) -> Result<(), AttestError> {
    let quote = Quote::parse(bytes)?;
    let report = verify(quote.unpadded, collateral, now_ms, tdx::claimed_root(&quote, roots)?.der())?;
    let tcb = first.tcb();
    if status_of(&report.status).map(protocol_status) != Some(tcb.overall.status) || report.advisory_ids != tcb.overall.advisory_ids {
        return Err(differs("tcb status"));
    }
    let level =
        |level: &TcbStatusWithAdvisory| LevelVerdict { status: protocol_status(level.status), advisory_ids: level.advisory_ids.clone() };
    if level(&report.platform_status) != tcb.platform || level(&report.qe_status) != tcb.qe {
        return Err(differs("platform or qe status"));
    }
    if report.ppid != first.pck().ppid {
        return Err(differs("ppid"));
    }
    let td = report.report.as_td10().ok_or_else(|| differs("kind of report"))?;
    let body = first.body();
    let same = td.mr_td == body.mr_td
        && [td.rt_mr0, td.rt_mr1, td.rt_mr2, td.rt_mr3] == body.rtmr
        && td.report_data == body.report_data
        && td.td_attributes == body.td_attributes;
    match same {
        true => Ok(()),
        false => Err(differs("td report")),
    }
}

/// The same for an SGX quote under the root `root_der`, and `first`, the result of [`tdx::verify_enclave`].
///
/// # Errors
/// [`AttestError::SecondVerifier`].
pub fn cross_check_enclave(
    bytes: &[u8],
    collateral: &TdxCollateral,
    now_ms: u64,
    root_der: &[u8],
    first: &VerifiedEnclave,
) -> Result<(), AttestError> {
    let report = verify(bytes, collateral, now_ms, root_der)?;
    if status_of(&report.status).map(protocol_status) != Some(first.status()) || report.advisory_ids != first.advisory_ids() {
        return Err(differs("tcb status"));
    }
    let enclave = report.report.as_sgx().ok_or_else(|| differs("kind of report"))?;
    match (&enclave.mr_enclave, &enclave.mr_signer, &enclave.report_data) == (first.mr_enclave(), first.mr_signer(), first.report_data()) {
        true => Ok(()),
        false => Err(differs("enclave report")),
    }
}

fn verify(quote: &[u8], collateral: &TdxCollateral, now_ms: u64, root_der: &[u8]) -> Result<VerifiedReport, AttestError> {
    let collateral = QuoteCollateralV3 {
        pck_crl_issuer_chain: collateral.pck_crl_issuer_chain.clone(),
        root_ca_crl: collateral.root_ca_crl.clone(),
        pck_crl: collateral.pck_crl.clone(),
        tcb_info_issuer_chain: collateral.tcb_info_issuer_chain.clone(),
        tcb_info: collateral.tcb_info.clone(),
        tcb_info_signature: collateral.tcb_info_signature.clone(),
        qe_identity_issuer_chain: collateral.qe_identity_issuer_chain.clone(),
        qe_identity: collateral.qe_identity.clone(),
        qe_identity_signature: collateral.qe_identity_signature.clone(),
        // Without one, the chain inside the quote is verified.
        pck_certificate_chain: None,
    };
    QuoteVerifier::new(root_der.to_vec())
        .verify(quote, &collateral, now_ms / 1000)
        .map_err(|error| AttestError::SecondVerifier { detail: format!("{error:#}") })
}

fn differs(what: &str) -> AttestError {
    AttestError::SecondVerifier { detail: format!("reports another {what}") }
}

/// The overall status comes as text.
fn status_of(text: &str) -> Option<Status> {
    serde_json::from_value(serde_json::Value::from(text)).ok()
}

/// Our name of a status. The two relaunch statuses count as what the TD was launched under: out of date.
const fn protocol_status(status: Status) -> TcbStatus {
    match status {
        Status::UpToDate => TcbStatus::UpToDate,
        Status::OutOfDateConfigurationNeeded | Status::TDRelaunchAdvisedConfigurationNeeded => TcbStatus::OutOfDateConfigurationNeeded,
        Status::OutOfDate | Status::TDRelaunchAdvised => TcbStatus::OutOfDate,
        Status::ConfigurationAndSWHardeningNeeded => TcbStatus::ConfigurationAndSwHardeningNeeded,
        Status::ConfigurationNeeded => TcbStatus::ConfigurationNeeded,
        Status::SWHardeningNeeded => TcbStatus::SwHardeningNeeded,
        Status::Revoked => TcbStatus::Revoked,
    }
}
