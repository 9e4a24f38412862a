//! Verification steps for the vectors of each platform.

use std::{collections::BTreeMap, sync::Arc};

use dstack_attest::{
    AttestError, CollateralBundle, TcbPolicy, TdxCollateral, Trace, TrustRoots, VerifyContext, azure, certificates_of_pem, eventlog,
    eventlog::ccel,
    nitro,
    snp::{self, Endorsement},
    tdx,
    tpm::{self, Bank, PcrValues},
    x509::Key,
};
use dstack_protocol::UnixMillis;

use crate::{
    case::{Contents, Observed, expected, role, roots, valid_at},
    identity,
    manifest::Vector,
    vtpm,
};

/// Verifies `vector`. An error describes a defect of the manifest, not of the evidence.
pub(crate) fn run(vector: &Vector, contents: &Contents<'_>, pool: &[Vec<u8>]) -> Result<Observed, String> {
    match vector.platform.as_str() {
        "nitro" => run_document(vector, contents, "pcrs", nitro::verify),
        "nitro-tpm" => run_nitro_tpm(vector, contents),
        "gcp-tpm" => vtpm::run_quote(vector, contents),
        "gce-tpm" => vtpm::run_gce(vector, contents, pool),
        "gce-ak-cert" => vtpm::run_certificate(vector, contents, pool),
        "tpm-log" => vtpm::run_log(vector, contents),
        "sev-snp" => run_snp(vector, contents),
        "azure-tdx" => run_azure(vector, contents),
        "ccel" => run_log(vector, contents),
        _ => run_td(vector, contents),
    }
}

fn run_td(vector: &Vector, contents: &Contents<'_>) -> Result<Observed, String> {
    let quote = role(contents, "quote")?;
    let now_ms = valid_at(vector)?;
    let roots = roots(vector, contents)?;
    let collateral = TdxCollateral::parse(role(contents, "collateral")?);
    let difference = vector.identity.as_ref().and_then(|identity| identity::td_difference(identity, quote));
    let verified = collateral.and_then(|collateral| verify_by_all_paths(quote, collateral, now_ms, &roots));
    let verified = match verified {
        Ok(verified) => verified,
        // An SGX quote is refused before its identity can be read, and `identity` does not describe a TD report.
        Err(error @ AttestError::WrongTee { .. }) => return Ok(Observed::from(Err(error))),
        Err(error) => return Ok(Observed { result: Err(error), tcb: None, difference }),
    };
    let result = check_expected(vector, contents, &verified)?.and_then(|()| check_logs(contents, &verified));
    let result = result.and_then(|()| TcbPolicy::default().check(verified.tcb().overall.status));
    Ok(Observed { result, tcb: Some(verified.tcb().clone()), difference })
}

/// Verifies a quote without caches, with checked collateral, with a cached PCK chain and, if linked, with `dcap-qvl`. All results must agree.
fn verify_by_all_paths(quote: &[u8], collateral: TdxCollateral, now_ms: u64, roots: &TrustRoots) -> Result<tdx::VerifiedTd, AttestError> {
    let fresh = tdx::verify_quote(quote, &collateral, now_ms, roots);
    #[cfg(feature = "dcap-qvl")]
    if let Ok(verified) = &fresh {
        crate::cross_check(quote, &collateral, now_ms, roots, verified)?;
    }
    if tdx::verify_quote_cached(quote, &collateral, now_ms, roots).is_some_and(|remembered| remembered != fresh) {
        return Err(AttestError::SecondVerifier { detail: "a remembered chain leads to another verdict".to_owned() });
    }
    let checked = tdx::verify_quote_checked(quote, &tdx::CheckedCollateral::new(Arc::new(collateral), roots), now_ms, roots);
    match checked == fresh {
        true => checked,
        false => Err(AttestError::SecondVerifier { detail: "checked collateral leads to another verdict".to_owned() }),
    }
}

/// Makes the comparisons that the verifier leaves to its caller.
fn check_expected(vector: &Vector, contents: &Contents<'_>, td: &tdx::VerifiedTd) -> Result<Result<(), AttestError>, String> {
    let body = td.body();
    if contents.get("report_data").is_some_and(|expected| *expected != body.report_data) {
        return Ok(Err(AttestError::ReportData));
    }
    for (name, value) in expected(vector) {
        let value = hex::decode(value).map_err(|_| format!("expected {name} is not hex"))?;
        match name.as_str() {
            "report_data" if value != body.report_data => return Ok(Err(AttestError::ReportData)),
            "mr_td" if value != body.mr_td => return Ok(Err(AttestError::Measurement { register: "mr_td" })),
            "report_data" | "mr_td" => {}
            _ => return Err(format!("expected {name} is not known for this platform")),
        }
    }
    Ok(Ok(()))
}

fn check_logs(contents: &Contents<'_>, td: &tdx::VerifiedTd) -> Result<(), AttestError> {
    if let Some(log) = contents.get("event_log") {
        eventlog::prove_json(log, &td.body().rtmr)?;
    }
    match contents.get("ccel") {
        Some(area) => ccel::replay(area)?.check(&td.body().rtmr),
        None => Ok(()),
    }
}

/// A NitroTPM's document; where the TPM's own quote is there, it is signed by the key that the document certifies.
fn run_nitro_tpm(vector: &Vector, contents: &Contents<'_>) -> Result<Observed, String> {
    let observed = run_document(vector, contents, "nitrotpm_pcrs", nitro::tpm::verify)?;
    let (Ok(()), Some(message), Some(signature)) = (&observed.result, contents.get("tpm_message"), contents.get("tpm_signature")) else {
        return Ok(observed);
    };
    let document = match nitro::tpm::verify(role(contents, "document")?, &roots(vector, contents)?, UnixMillis(valid_at(vector)?)) {
        Ok(document) => document,
        Err(error) => return Ok(Observed::from(Err(error))),
    };
    let certified = || -> Result<(), AttestError> {
        let wrong = AttestError::Field { field: "public_key", why: "not a point on P-256" };
        let key = document.public_key().and_then(Key::of_p256_point).ok_or(wrong)?;
        let quote = tpm::verify_quote(message, &tpm::Signature::EcdsaDer(signature), key)?;
        if document.nonce() != Some(quote.extra_data) {
            return Err(AttestError::Nonce);
        }
        let mut values = tpm::PcrValues::default();
        for (index, pcr) in document.pcrs().iter() {
            values.add(tpm::Bank::Sha384, index.into(), pcr.to_vec())?;
        }
        quote.require_values(&values)
    };
    match certified() {
        Ok(()) => Ok(observed),
        Err(error) => Ok(Observed::from(Err(error))),
    }
}

/// Verifies a document of either kind.
type VerifyDocument = fn(&[u8], &TrustRoots, UnixMillis) -> Result<nitro::VerifiedDocument, AttestError>;

fn run_document(vector: &Vector, contents: &Contents<'_>, pcr_map: &str, verify: VerifyDocument) -> Result<Observed, String> {
    let now = UnixMillis(valid_at(vector)?);
    let verified = match verify(role(contents, "document")?, &roots(vector, contents)?, now) {
        Ok(verified) => verified,
        Err(error) => return Ok(Observed::from(Err(error))),
    };
    for (name, value) in expected(vector) {
        let value = hex::decode(value).map_err(|_| format!("expected {name} is not hex"))?;
        match name.as_str() {
            "user_data" if verified.user_data() != Some(&value) => return Ok(Observed::from(Err(AttestError::UserData))),
            "nonce" if verified.nonce() != Some(&value) => return Ok(Observed::from(Err(AttestError::Nonce))),
            "report_data" if verified.user_data() != Some(&value) => return Ok(Observed::from(Err(AttestError::ReportData))),
            "user_data" | "nonce" | "report_data" => {}
            _ => return Err(format!("expected {name} is not known for this platform")),
        }
    }
    let difference = vector.identity.as_ref().and_then(|identity| identity::document_difference(identity, &verified, pcr_map));
    Ok(Observed { result: Ok(()), tcb: None, difference })
}

/// The vectors' policy: a VLEK is as good as a VCEK, any privilege level and TCB status, no revocation lists.
fn run_snp(vector: &Vector, contents: &Contents<'_>) -> Result<Observed, String> {
    let (roots, now) = (roots(vector, contents)?, UnixMillis(valid_at(vector)?));
    let tcb = TcbPolicy::default().accepting_vlek().accepting_missing_crl();
    let context = VerifyContext { now, roots: &roots, collateral: &CollateralBundle::empty(), tcb: &tcb };
    let (report, vek) = (role(contents, "report")?, role(contents, "vek")?);
    let issuers = match certificates_of_pem(role(contents, "ca_chain")?, "ca_chain") {
        Ok(issuers) => issuers,
        Err(error) => return Ok(Observed::from(Err(error))),
    };
    let endorsement = Endorsement::with_chain(vek, &issuers, &roots);
    let verified = endorsement.and_then(|endorsement| snp::verify(report, &endorsement, &context, &Trace::new()));
    let difference = vector.identity.as_ref().and_then(|identity| identity::snp_difference(identity, report, vek, &issuers));
    let verified = match verified {
        Ok(verified) => verified,
        Err(error) => return Ok(Observed { result: Err(error), tcb: None, difference }),
    };
    for (name, value) in expected(vector) {
        let value = hex::decode(value).map_err(|_| format!("expected {name} is not hex"))?;
        match name.as_str() {
            "report_data" if value != verified.report().report_data => return Ok(Observed::from(Err(AttestError::ReportData))),
            "measurement" if value != verified.report().measurement => {
                return Ok(Observed::from(Err(AttestError::Measurement { register: "measurement" })));
            }
            "report_data" | "measurement" => {}
            _ => return Err(format!("expected {name} is not known for this platform")),
        }
    }
    Ok(Observed { result: Ok(()), tcb: None, difference })
}

fn run_azure(vector: &Vector, contents: &Contents<'_>) -> Result<Observed, String> {
    let (roots, now) = (roots(vector, contents)?, UnixMillis(valid_at(vector)?));
    let context = VerifyContext { now, roots: &roots, collateral: &CollateralBundle::empty(), tcb: &TcbPolicy::default() };
    let quote = role(contents, "quote")?;
    let difference = vector.identity.as_ref().and_then(|identity| identity::td_difference(identity, quote));
    let pcrs = pcrs(role(contents, "pcrs")?)?;
    let verify = || {
        let collateral = TdxCollateral::parse(contents.get("collateral").map(Vec::as_slice).unwrap_or_default())?;
        let certificate = contents.get("ak_cert").map(|pem| certificates_of_pem(pem, "ak_cert")).transpose()?;
        let ak_intermediates = contents.get("ak_intermediates").map(|pem| certificates_of_pem(pem, "ak_intermediates")).transpose()?;
        let parts = azure::Parts {
            quote,
            hcl_report: contents.get("hcl_report").map(Vec::as_slice).unwrap_or_default(),
            tpm_message: contents.get("tpm_message").map(Vec::as_slice).unwrap_or_default(),
            tpm_signature: contents.get("tpm_signature").map(Vec::as_slice).unwrap_or_default(),
            pcrs: &pcrs,
            ak_certificate: certificate.as_ref().and_then(|ders| ders.first()).map(Vec::as_slice),
            ak_intermediates: ak_intermediates.as_deref().unwrap_or_default(),
        };
        azure::verify(&parts, &collateral, &context, &Trace::new())
    };
    let verified = match verify() {
        Ok(verified) => verified,
        Err(error) => return Ok(Observed { result: Err(error), tcb: None, difference }),
    };
    let tcb = verified.td().tcb().clone();
    Ok(Observed { result: context.tcb.check(tcb.overall.status), tcb: Some(tcb), difference })
}

/// Reads PCR values written as `{"sha256":{"0":"<hex>",…}}`.
///
/// # Errors
/// A description of the defect.
pub fn pcrs(json: &[u8]) -> Result<PcrValues, String> {
    let banks: BTreeMap<String, BTreeMap<u32, String>> = serde_json::from_slice(json).map_err(|error| format!("pcrs: {error}"))?;
    let mut values = PcrValues::default();
    for (name, pcrs) in banks {
        let bank = Bank::from_name(&name).ok_or_else(|| format!("pcrs: no bank {name}"))?;
        for (index, value) in pcrs {
            let value = hex::decode(value).map_err(|error| format!("pcr {index}: {error}"))?;
            values.add(bank, index, value).map_err(|error| format!("pcr {index}: {error}"))?;
        }
    }
    Ok(values)
}

fn run_log(vector: &Vector, contents: &Contents<'_>) -> Result<Observed, String> {
    let replay = match ccel::replay(role(contents, "ccel")?) {
        Ok(replay) => replay,
        Err(error) => return Ok(Observed::from(Err(error))),
    };
    let difference = vector.identity.as_ref().and_then(|identity| identity::log_difference(identity, &replay));
    Ok(Observed { result: Ok(()), tcb: None, difference })
}
