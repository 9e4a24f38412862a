//! Methods of the legacy API `Tappd`, and of `Worker` except `Info` and `Version`.
//!
//! Owns: their rules, independent of HTTP.
//! Source: dstack/guest-api.md §4, §5.

use std::sync::Arc;

use dstack_attest::wire::CertificateConfig;
use dstack_prpc::guest::{
    DeriveK256KeyResponse, DeriveKeyArgs, GetAttestationForAppKeyRequest, GetKeyArgs, GetQuoteResponse, GetTlsKeyResponse, RawQuoteArgs,
    TdxQuoteArgs, TdxQuoteResponse,
};

use crate::api::{ApiError, app_key, cached_td_quote, key, td_quote, tls_key_response};
use crate::app_key::{Algorithm, AppKeyError, TEXT_BYTES_MAX, derive, kdf};
use crate::certify::{certify, fresh_scalar};
use crate::guest::Guest;
use crate::report_data::{of_app_key, tagged, whole};
use crate::signing;

/// `DeriveKey`: the same bytes as `GetKey` of that path, used as a P-256 scalar.
pub(crate) async fn derive_key(guest: &Arc<Guest>, args: DeriveKeyArgs) -> Result<GetTlsKeyResponse, ApiError> {
    if args.path.len() > TEXT_BYTES_MAX {
        return Err(AppKeyError::TooLong { field: "path", have_bytes: args.path.len() }.into());
    }
    let scalar = if args.random_seed {
        fresh_scalar()?.expose(|seed| kdf(seed, args.path.as_bytes()))
    } else {
        app_key(&guest.keys)?.expose(|ikm| kdf(ikm, args.path.as_bytes()))
    };
    let config = CertificateConfig {
        subject: args.subject,
        alt_names: args.alt_names,
        usage_server_auth: args.usage_server_auth,
        usage_client_auth: args.usage_client_auth,
        ext_quote: args.usage_ra_tls,
        ..CertificateConfig::default()
    };
    Ok(tls_key_response(certify(guest, &scalar, config).await?))
}

/// `DeriveK256Key`: `GetKey` under other names. It takes the same arguments, but does not report the epochs.
pub(crate) async fn derive_k256_key(guest: &Arc<Guest>, args: &GetKeyArgs) -> Result<DeriveK256KeyResponse, ApiError> {
    let mut derived = key(guest, args).await?;
    let mut response = DeriveK256KeyResponse::default();
    response.k256_key = std::mem::take(&mut derived.key);
    response.k256_signature_chain = std::mem::take(&mut derived.signature_chain);
    Ok(response)
}

pub(crate) async fn tdx_quote(guest: &Arc<Guest>, args: &TdxQuoteArgs) -> Result<TdxQuoteResponse, ApiError> {
    let tagged = tagged(&args.report_data, &args.hash_algorithm, &args.prefix)?;
    let (quote, event_log) = td_quote(guest, "TdxQuote", tagged.report_data).await?;
    Ok(TdxQuoteResponse { quote: quote.quote, event_log, hash_algorithm: tagged.hash_algorithm.to_owned(), prefix: tagged.prefix })
}

pub(crate) async fn raw_quote(guest: &Arc<Guest>, args: &RawQuoteArgs) -> Result<TdxQuoteResponse, ApiError> {
    let (quote, event_log) = td_quote(guest, "RawQuote", whole(&args.report_data)?).await?;
    Ok(TdxQuoteResponse { quote: quote.quote, event_log, hash_algorithm: "raw".to_owned(), prefix: String::new() })
}

/// `Worker.GetAttestationForAppKey`.
pub(crate) async fn attestation_for_app_key(
    guest: &Arc<Guest>,
    request: &GetAttestationForAppKeyRequest,
) -> Result<GetQuoteResponse, ApiError> {
    let algorithm = match request.algorithm.as_str() {
        "ed25519" => Algorithm::Ed25519,
        "secp256k1" | "k256" | "secp256k1_prehashed" => Algorithm::Secp256k1,
        _ => return Err(AppKeyError::Algorithm.into()),
    };
    let derived = derive(app_key(&guest.keys)?, signing::PATH, "signing", algorithm)?;
    let report_data = of_app_key(algorithm, &derived.public_key)?;
    let (quote, event_log) = cached_td_quote(guest, "GetAttestationForAppKey", report_data).await?;
    let vm_config = if guest.facts.public_tcbinfo { guest.vm_config.clone() } else { String::new() };
    Ok(GetQuoteResponse { quote: quote.quote, event_log, report_data: report_data.to_vec(), vm_config, attestation: Vec::new() })
}
