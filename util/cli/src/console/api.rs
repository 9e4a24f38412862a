//! The console's data routes, all of them `GET`.
//!
//! Each answers with JSON that this program has built from checked values. Never: passes a node's document on to the page.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRef, Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use dstack_protocol::governance::Object;
use dstack_runtime::clock::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::audit_log::{self, Search};
use crate::app::activity;
use crate::cluster::Overview;
use crate::failure::Failure;
use crate::nodes::Nodes;
use crate::policy::pending::PendingActions;
use crate::policy::registry::{self, Standing};

/// How long one read is retried.
const READ_TIMEOUT: Duration = Duration::from_secs(8);
/// Longest time for one answer; less than the listener's own timeout, which would give no reason.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(28);
/// Most pending actions in one answer, since each costs a read at every node.
const CHANGES_MAX: usize = 10;
/// Pause between two discoveries of the nodes.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(30);

type Shared = State<Arc<Nodes>>;

/// The client of the nodes as they were last discovered.
#[derive(Clone)]
struct Followed(watch::Receiver<Arc<Nodes>>);

impl FromRef<Followed> for Arc<Nodes> {
    fn from_ref(followed: &Followed) -> Self {
        Arc::clone(&followed.0.borrow())
    }
}

/// Also starts a task that follows changes of the roster.
pub(super) fn router(nodes: Nodes) -> Router {
    let (latest, followed) = watch::channel(Arc::new(nodes));
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
            let known = Arc::clone(&latest.borrow());
            if let Ok(nodes) = known.follow().await {
                latest.send_replace(Arc::new(nodes));
            }
        }
    });
    Router::new()
        .route("/api/about", get(about))
        .route("/api/cluster", get(cluster))
        .route("/api/activity", get(requests))
        .route("/api/apps", get(apps))
        .route("/api/apps/{app}", get(app))
        .route("/api/pending/{skip}", get(pending))
        .route("/api/audit", get(audit))
        .route("/api/audit/{pos}/{leaf}", get(receipt))
        .with_state(Followed(followed))
}

pub(super) fn problem(status: StatusCode, what: &str, hint: &str) -> Response {
    (status, Json(json!({ "error": what, "hint": hint }))).into_response()
}

async fn answer(work: impl Future<Output = Result<Value, Failure>>) -> Response {
    match tokio::time::timeout(ANSWER_TIMEOUT, work).await {
        Ok(Ok(value)) => Json(value).into_response(),
        Ok(Err(failure)) => problem(StatusCode::BAD_GATEWAY, failure.what(), failure.hint()),
        Err(_) => problem(StatusCode::GATEWAY_TIMEOUT, "the nodes did not answer in time", "see the view Cluster, and try again"),
    }
}

fn malformed(what: &str) -> Response {
    problem(StatusCode::BAD_REQUEST, what, "use the links of the page")
}

/// What this program knows without asking a node.
async fn about(State(nodes): Shared) -> Json<Value> {
    Json(json!({
        "cluster_id": nodes.folder.cluster_id.to_string(),
        "threshold": nodes.folder.threshold,
        "quorum": nodes.enough(),
        "addresses": nodes.addresses,
        "genesis": nodes.folder.dir.display().to_string(),
        "record_kinds": dstack_protocol::log::RecordKind::ALL.map(|kind| kind.name()),
    }))
}

/// The overview of `cluster status`, with a few numbers in place of each node's whole status document.
async fn cluster(State(nodes): Shared) -> Json<Value> {
    let mut overview = json!(Overview::of(&nodes).await);
    let now_ms = SystemClock::new().now().0;
    for node in overview.get_mut("nodes").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(status) = node.get_mut("status") else { continue };
        let number = |pointer: &str| status.pointer(pointer).and_then(Value::as_i64);
        let platforms = status.pointer("/collateral/platforms").and_then(Value::as_array).into_iter().flatten();
        let issued_ms = platforms.filter_map(|platform| platform.get("issued_ms")?.as_u64()).min();
        *status = json!({
            "share_epoch": number("/share/epoch"),
            "share_age_s": number("/resharing/epoch_age_s").filter(|_| number("/share/epoch") == number("/resharing/epoch")),
            "collateral_age_s": issued_ms.map(|issued_ms| now_ms.saturating_sub(issued_ms) / 1000),
            "collateral_expires_s": number("/collateral/expires_s"),
        });
    }
    Json(overview)
}

async fn requests(State(nodes): Shared) -> Json<Value> {
    Json(json!(activity::ask(&nodes).await))
}

async fn apps(State(nodes): Shared) -> Response {
    answer(async {
        let apps = registry::apps(&nodes, READ_TIMEOUT).await?;
        Ok(apps.iter().map(|app| json!({ "app_id": app.app_id, "name": app.name, "state": app.state(), "version": app.version })).collect())
    })
    .await
}

async fn app(State(nodes): Shared, Path(app): Path<String>) -> Response {
    let Some(object) = Object::from_path_name(&app) else { return malformed("an app id has 40 hex digits") };
    answer(async {
        let standing = Standing::of(&nodes, &object, READ_TIMEOUT).await?;
        let changes = match standing.pending.chunks(CHANGES_MAX).next() {
            Some(ids) => PendingActions::of(&nodes, READ_TIMEOUT).await?.changes(&nodes, ids, READ_TIMEOUT).await,
            None => Vec::new(),
        };
        Ok(json!({
            "name": standing.policy.as_ref().map(|policy| &policy.name), "state": standing.state(), "version": standing.version,
            "policy": standing.fields(), "changes": changes, "pending": standing.pending.len(),
        }))
    })
    .await
}

async fn pending(State(nodes): Shared, Path(skip): Path<usize>) -> Response {
    answer(async {
        let listed = PendingActions::of(&nodes, READ_TIMEOUT).await?;
        let ids: Vec<String> = listed.actions.iter().skip(skip).take(CHANGES_MAX).map(|row| row.id.clone()).collect();
        let changes = listed.changes(&nodes, &ids, READ_TIMEOUT).await;
        Ok(json!({ "total": listed.actions.len(), "page_size": CHANGES_MAX, "changes": changes }))
    })
    .await
}

async fn audit(State(nodes): Shared, RawQuery(query): RawQuery) -> Response {
    let Some(search) = Search::parse(&query.unwrap_or_default()) else { return malformed("this is no search of the audit log") };
    answer(search.run(&nodes)).await
}

async fn receipt(State(nodes): Shared, Path((pos, leaf)): Path<(u64, String)>) -> Response {
    answer(audit_log::verify(&nodes, pos, &leaf)).await
}
