//! Read-only routes of the admin listener: metrics, health and status.
//!
//! The listener uses plain HTTP on an address of its own, so floods of clients do not affect it.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use dstack_runtime::telemetry::Metrics;
use serde_json::Value;

use crate::api::status;
use crate::services::Services;

pub(crate) fn router(services: Arc<Services>, metrics: Metrics) -> Router {
    Router::new()
        .route("/metrics", get(scrape))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/readyz/native", get(readyz_native))
        .route("/readyz/dstack", get(readyz_dstack))
        .route("/status", get(status_json))
        .with_state((services, metrics))
}

type Shared = State<(Arc<Services>, Metrics)>;

async fn scrape(State((services, metrics)): Shared) -> Response {
    status::gauges(&services);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], metrics.render()).into_response()
}

/// Alive: the process answers, and its log has not stopped.
async fn healthz(State((services, _)): Shared) -> Response {
    match services.member.raft.status().running {
        Ok(()) => (StatusCode::OK, "ok\n").into_response(),
        Err(reason) => (StatusCode::INTERNAL_SERVER_ERROR, format!("raft stopped: {reason}\n")).into_response(),
    }
}

/// Ready for the guests of every listener that this node has.
async fn readyz(shared: Shared) -> Response {
    if shared.0.0.dstack_listener.is_configured() { readyz_dstack(shared).await } else { readyz_native(shared).await }
}

/// Ready for native clients: this node serves releases, and a majority answers now.
async fn readyz_native(State((services, _)): Shared) -> Response {
    readiness(status::gives_no_keys(&services).await)
}

/// Ready for dstack's guests too, which need a server certificate that native clients do not.
async fn readyz_dstack(State((services, _)): Shared) -> Response {
    readiness(status::gives_no_keys(&services).await.or_else(|| services.dstack_listener.not_ready((services.member.now)())))
}

fn readiness(obstacle: Option<String>) -> Response {
    match obstacle {
        None => (StatusCode::OK, "ready\n").into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

async fn status_json(State((services, _)): Shared) -> Json<Value> {
    Json(status::json(&services).await)
}
