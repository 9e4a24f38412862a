//! dstack's service `Onboard`, on an optional plain HTTP listener at the first boot.
//!
//! Upstream generates or fetches root keys here. This cluster's roots exist only as shares, so `Bootstrap` and `Onboard` only record the
//! operator's [`consent`]. Until then the node neither votes nor requests its seat. Source: dstack/kms-api.md §3.3, §11; ADR 0026.

pub(super) mod bootstrap;
pub(super) mod consent;
mod methods;
mod progress;
mod self_check;
mod source;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use dstack_prpc::kms::{AttestationInfoResponse, Onboard};
use dstack_prpc::{Empty, RpcError};
use dstack_ratls::limits::HttpLimits;
use dstack_ratls::plain::{PlainLimits, PlainServer};
use dstack_ratls::prpc::{Call, form, refuse};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::config::OnboardConfig;
use crate::services::Services;
use bootstrap::BootstrapInfo;
use consent::Consent;
use methods::Answered;

/// Largest request body, bytes.
const BODY_BYTES_MAX: usize = 64 * 1024;
const PAGE: &str = include_str!("page.html");
/// The page's own script and style, and requests to this listener.
const PAGE_RULES: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'; frame-ancestors 'none'; base-uri 'none'",
);

pub(super) struct Onboarding {
    services: Arc<Services>,
    config: OnboardConfig,
    hosts: Vec<String>,
    consent: Arc<Consent>,
    info: Arc<BootstrapInfo>,
    /// Held while `Bootstrap` or `Onboard` works.
    answered: Mutex<Answered>,
    attested: Mutex<Option<(Instant, AttestationInfoResponse)>>,
    /// Ends the listener.
    end: CancellationToken,
}

/// The listener, bound.
pub(super) struct Listening {
    server: PlainServer,
    onboarding: Arc<Onboarding>,
}

impl Listening {
    /// Binds the address.
    ///
    /// # Errors
    /// It cannot be bound.
    pub(super) async fn bind(
        services: Arc<Services>,
        config: OnboardConfig,
        hosts: Vec<String>,
        (consent, info): (Arc<Consent>, Arc<BootstrapInfo>),
        stop: &CancellationToken,
    ) -> anyhow::Result<Self> {
        let server = PlainServer::bind(config.listen, limits()).await.context("dstack onboarding listener")?;
        let address = server.local_address().context("dstack onboarding listener")?;
        info!(listen = %address, "first boot: listening for dstack's onboarding; this node takes part when Bootstrap or Onboard is called");
        let (answered, attested, end) = (Mutex::default(), Mutex::default(), stop.child_token());
        Ok(Self { server, onboarding: Arc::new(Onboarding { services, config, hosts, consent, info, answered, attested, end }) })
    }

    /// Serves until an operator has finished, or the node stops.
    pub(super) async fn run(self) {
        let Self { server, onboarding } = self;
        let end = onboarding.end.clone();
        server.run(router(onboarding), end).await;
    }
}

fn limits() -> PlainLimits {
    // Longer than a call waits.
    PlainLimits { http: HttpLimits { request_timeout: Duration::from_secs(58), ..HttpLimits::client() }, ..PlainLimits::default() }
}

fn router(onboarding: Arc<Onboarding>) -> Router {
    Router::new()
        .route("/", get(page))
        .route("/health", get(async || "OK"))
        .route("/finish", get(finish))
        .route("/prpc/{method}", any(call))
        .with_state(onboarding)
}

async fn page(State(onboarding): State<Arc<Onboarding>>) -> Response {
    let services = &onboarding.services;
    let text = PAGE
        .replace("{{seat}}", &services.member.seat.to_string())
        .replace("{{cluster}}", &services.member.definition.cluster_id().to_string())
        .replace("{{progress}}", &onboarding.progress().describe())
        .replace("{{domain}}", onboarding.hosts.first().map_or("", String::as_str));
    ([(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8")), (header::CONTENT_SECURITY_POLICY, PAGE_RULES)], text)
        .into_response()
}

async fn finish(State(onboarding): State<Arc<Onboarding>>) -> Response {
    match onboarding.finish() {
        Ok(Empty {}) => "OK".into_response(),
        Err(error) => {
            let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::CONFLICT);
            (status, format!("{error}\n")).into_response()
        }
    }
}

async fn call(State(onboarding): State<Arc<Onboarding>>, Path(segment): Path<String>, request: Request) -> Response<Body> {
    let method = match Onboard::method(&segment) {
        Ok(method) => method,
        Err(error) => return refuse(form(&request), &error),
    };
    let call = match Call::read(request, BODY_BYTES_MAX).await {
        Ok(call) => call,
        Err(response) => return response,
    };
    let onboarding = &onboarding;
    match method {
        Onboard::Bootstrap => call.serve(|request| onboarding.bootstrap(request)).await,
        Onboard::Onboard => call.serve(|request| onboarding.onboard(request)).await,
        Onboard::GetAttestationInfo => call.serve(|_: Empty| onboarding.attestation_info()).await,
        Onboard::GetSetupStatus => call.serve(async |_: Empty| Ok::<_, RpcError>(onboarding.setup_status())).await,
        Onboard::Finish => call.serve(async |_: Empty| -> Result<Empty, RpcError> { onboarding.finish() }).await,
    }
}
