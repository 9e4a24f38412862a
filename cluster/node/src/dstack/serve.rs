//! Routes and dispatch of dstack's protocol.
//!
//! Owns: `/prpc/*`, `/health`, `/metrics`, the header with the version, the order: evidence first, then the method. Never: a method.
//! Source: dstack/kms-api.md §1, §2; dstack/0.6.7.md §4.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, Path, Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use dstack_prpc::RpcError;
use dstack_prpc::kms::{Kms, ReadOnly};
use dstack_ratls::dstack_server::DstackPeer;
use dstack_ratls::prpc::{Call, form, refuse};

use super::caller::Caller;
use super::errors::error_of;
use super::{BODY_BYTES_MAX, Dstack, public};
use crate::limits::concurrency::{BODY_WITHIN, BodyError, BodyLength, ConcurrencyLimits, SHORT_BODY_BYTES_MAX, buffer_body};

const VERSION_HEADER: HeaderName = HeaderName::from_static("x-app-version");
const VERSION: HeaderValue = HeaderValue::from_static(concat!("v", env!("CARGO_PKG_VERSION")));

pub(super) fn router(dstack: Arc<Dstack>) -> Router {
    Router::new()
        .route("/prpc/{method}", any(call))
        .route("/health", get(async || "OK"))
        .route("/metrics", get(scrape))
        .layer(middleware::from_fn(versioned))
        .with_state(dstack)
}

/// Routes of service `ReadOnly`. It has permits of its own, so that its callers take none from guests.
pub(super) fn read_only_router(dstack: Arc<Dstack>) -> Router {
    Router::new()
        .route("/prpc/{method}", any(read_only_call))
        .route("/health", get(async || "OK"))
        .layer(middleware::from_fn(versioned))
        .with_state((dstack, Arc::new(ConcurrencyLimits::new("dstack read-only", "dstack read-only"))))
}

async fn versioned(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    response.headers_mut().insert(VERSION_HEADER, VERSION);
    response
}

async fn scrape(State(dstack): State<Arc<Dstack>>) -> Response {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], dstack.counters.render()).into_response()
}

async fn call(
    State(dstack): State<Arc<Dstack>>,
    Extension(peer): Extension<DstackPeer>,
    Path(segment): Path<String>,
    request: Request,
) -> Response {
    let method = Kms::method(&segment);
    let response = answer(&dstack, &dstack.concurrency, &peer, method.clone(), request).await;
    let is_attestation = matches!(method, Ok(Kms::GetAppKey | Kms::GetKmsKey | Kms::SignCert));
    if is_attestation {
        dstack.counters.attestation(response.status() >= StatusCode::BAD_REQUEST);
    }
    response
}

async fn read_only_call(
    State((dstack, concurrency)): State<(Arc<Dstack>, Arc<ConcurrencyLimits>)>,
    Extension(peer): Extension<DstackPeer>,
    Path(segment): Path<String>,
    request: Request,
) -> Response {
    let method = ReadOnly::method(&segment).map(|method| match method {
        ReadOnly::GetMeta => Kms::GetMeta,
        ReadOnly::GetAppEnvEncryptPubKey => Kms::GetAppEnvEncryptPubKey,
        ReadOnly::GetSealedEnvPubKey => Kms::GetSealedEnvPubKey,
    });
    let anonymous = DstackPeer { shown: None, identity: None, ..peer };
    answer(&dstack, &concurrency, &anonymous, method, request).await
}

async fn answer(
    dstack: &Arc<Dstack>,
    concurrency: &ConcurrencyLimits,
    peer: &DstackPeer,
    method: Result<Kms, RpcError>,
    request: Request,
) -> Response<Body> {
    let early = form(&request);
    // The client's certificate is verified first, for every method.
    let caller = match Caller::of(dstack, peer).await {
        Ok(caller) => caller,
        Err(error) => return refuse(early, &error),
    };
    let method = match method {
        Ok(method) => method,
        Err(error) => return refuse(early, &error),
    };
    let turn = concurrency.turn(peer.address.ip(), caller.attested.is_some()).await;
    let length = BodyLength::of(request.body());
    let request = match length {
        BodyLength::Long => request,
        BodyLength::Short => match buffer_body(request, SHORT_BODY_BYTES_MAX).await {
            Ok(request) => request,
            Err(BodyError::Late) => return refuse(early, &late(BODY_WITHIN)),
            Err(BodyError::TooLargeOrBroken) => return refuse(early, &RpcError::TooLarge),
        },
    };
    let _place = match concurrency.enter(caller.attested.is_some(), length) {
        Ok(place) => place,
        Err(refusal) => return refuse(early, &error_of(&refusal)),
    };
    let call = match tokio::time::timeout(BODY_WITHIN, Call::read(request, BODY_BYTES_MAX)).await {
        Ok(Ok(call)) => call,
        Ok(Err(response)) => return response,
        Err(_elapsed) => return refuse(early, &late(BODY_WITHIN)),
    };
    // Guests that share an address have their answers made side by side.
    let _turn = turn.filter(|_| caller.attested.is_none());
    if let Err(refusal) = (dstack.parts.serving)() {
        if matches!(method, Kms::GetAppKey | Kms::SignCert) {
            dstack.parts.activity.note(caller.attested.as_ref().map(|attested| &*attested.identity), Some(&refusal));
        }
        return refuse(call.codec(), &error_of(&refusal));
    }
    match method {
        Kms::GetAppKey => call.serve(|request| dstack.app_key(&caller, request)).await,
        Kms::GetAppEnvEncryptPubKey => call.serve(|request| dstack.env_key(peer.address.ip(), request)).await,
        Kms::GetSealedEnvPubKey => call.serve(|request| dstack.sealed_env_key(peer.address.ip(), request)).await,
        Kms::GetMeta => call.serve(|_: dstack_prpc::Empty| dstack.meta()).await,
        Kms::GetTempCaCert => call.serve(|_: dstack_prpc::Empty| dstack.temp_ca_cert()).await,
        Kms::SignCert => call.serve(|request| dstack.sign_cert(request)).await,
        Kms::GetKmsKey => call.serve(async |_: dstack_prpc::kms::GetKmsKeyRequest| public::no_root_key()).await,
        Kms::ClearImageCache => call.serve(async |_: dstack_prpc::kms::LegacyClearImageCacheRequest| public::no_image_cache()).await,
    }
}

fn late(within: Duration) -> RpcError {
    RpcError::Refused { status: 408, reason: format!("the body did not arrive within {} s", within.as_secs()) }
}
