//! Routes under `/peer`, for other nodes, and their access control.
//!
//! A key that the log has not admitted for its seat may only send its Admit and receive the log. Never: trusts a coordinator; the holder
//! checks everything itself. Source: architecture.md §2.

use std::sync::Arc;

use axum::Router;
use axum::body::{Bytes, HttpBody as _};
use axum::extract::{DefaultBodyLimit, Extension, Request, State};
use axum::http::{HeaderMap, Uri};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use dstack_protocol::collateral::MissingCollateral;
use dstack_protocol::limits::FRAME_BYTES_MAX;
use dstack_protocol::rpc::{
    PATH_PEER_APP_EPOCH, PATH_PEER_ASK, PATH_PEER_CHECKPOINT, PATH_PEER_CLOCK, PATH_PEER_CONFIRM, PATH_PEER_COSIGNED_HEAD, PATH_PEER_GO,
    PATH_PEER_HEAD, PATH_PEER_MONO, PATH_PEER_OFFER, PATH_PEER_PARTIAL, PATH_PEER_PROOFS, PATH_PEER_REACH, PATH_PEER_REMOVAL,
    PATH_PEER_RENEW, PATH_PEER_RETIRE, PATH_PEER_ROSTER, PATH_PEER_SIGN_COMMIT, PATH_PEER_SIGN_PAIR, PATH_PEER_SIGN_PAIR_DONE,
    PATH_PEER_SIGN_ROUND, PATH_PEER_SIGN_RUN, PATH_PEER_SIGN_SETUP, PATH_PEER_SIGN_SHARE, PATH_PEER_UNPROVEN, PATH_PEER_VIEW,
    PATH_PEER_WANTS,
};
use dstack_protocol::{Refusal, RefusalCode, Wire};
use dstack_raft::{RpcKind, peers};
use dstack_ratls::NodePeer;
use tracing::field::Empty;
use tracing::{Instrument as _, trace_span};

use crate::api::responses::{Answer, Encoded, Refused};
use crate::limits::concurrency::SeatBodies;
use crate::services::Services;

/// Routes of node connections, Raft's among them.
pub(crate) fn router(services: Arc<Services>) -> Router {
    let own = Arc::clone(&services.member);
    let raft = peers::router(
        services.member.raft.clone(),
        Arc::new(move |kind, peer| own.is_admitted_to(kind, peer.hello.seat, &peer.hello.node_key)),
    );
    Router::new()
        .route(PATH_PEER_ASK, post(member))
        .route(PATH_PEER_GO, post(member))
        .route(PATH_PEER_PARTIAL, post(member))
        .route(PATH_PEER_UNPROVEN, post(member))
        .route(PATH_PEER_HEAD, post(member))
        .route(PATH_PEER_COSIGNED_HEAD, post(member))
        .route(PATH_PEER_CHECKPOINT, post(member))
        .route(PATH_PEER_CONFIRM, post(member))
        .route(PATH_PEER_CLOCK, post(member))
        .route(PATH_PEER_MONO, post(member))
        .route(PATH_PEER_REMOVAL, post(member))
        .route(PATH_PEER_OFFER, post(member))
        .route(PATH_PEER_RENEW, post(member))
        .route(PATH_PEER_RETIRE, post(member))
        .route(PATH_PEER_APP_EPOCH, post(member))
        .route(PATH_PEER_VIEW, post(member))
        .route(PATH_PEER_PROOFS, post(member))
        .route(PATH_PEER_WANTS, post(wants))
        .route(PATH_PEER_SIGN_SETUP, post(member))
        .route(PATH_PEER_SIGN_PAIR, post(member))
        .route(PATH_PEER_SIGN_PAIR_DONE, post(member))
        .route(PATH_PEER_SIGN_COMMIT, post(member))
        .route(PATH_PEER_SIGN_SHARE, post(member))
        .route(PATH_PEER_SIGN_RUN, post(member))
        .route(PATH_PEER_SIGN_ROUND, post(member))
        .layer(DefaultBodyLimit::max(FRAME_BYTES_MAX))
        .layer(middleware::from_fn_with_state(Arc::clone(&services), admitted))
        .with_state(Arc::clone(&services))
        .merge(raft)
        // Also for keys that are not admitted yet: a node learns at its first start that its address is wrong, and which seats there are.
        .merge(Router::new().route(PATH_PEER_REACH, post(reach)).route(PATH_PEER_ROSTER, post(roster)).with_state(Arc::clone(&services)))
        .layer(middleware::from_fn_with_state(Arc::<SeatBodies>::default(), limit_seat_bytes))
        .layer(middleware::from_fn_with_state(services, seated))
}

/// Bounds the bytes of request bodies that one seat has in flight.
async fn limit_seat_bytes(
    State(bodies): State<Arc<SeatBodies>>,
    Extension(peer): Extension<NodePeer>,
    request: Request,
    next: Next,
) -> Response {
    let _held = bodies.take(peer.hello.seat, request.body().size_hint().upper()).await;
    next.run(request).await
}

/// Refuses peers whose platform is not that of their seat, and those that operators revoked, Raft's RPCs and proposals included.
/// A node that is being restored may send the few requests that it needs to follow the log.
async fn seated(State(services): State<Arc<Services>>, Extension(peer): Extension<NodePeer>, request: Request, next: Next) -> Response {
    let (path, seat, node_key) = (request.uri().path(), peer.hello.seat, &peer.hello.node_key);
    let is_restored = || match path.rsplit('/').next().and_then(RpcKind::from_name) {
        Some(kind) => services.member.hears_while_restored(kind, seat, node_key),
        None => services.member.answers_while_restored(path, seat, node_key),
    };
    let not_revoked = || services.trust.not_revoked(&peer.identity).or_else(|refusal| if is_restored() { Ok(()) } else { Err(refusal) });
    match services.trust.of_seat(peer.hello.seat, &peer.identity).and_then(|()| not_revoked()) {
        Ok(()) => next.run(request).await,
        Err(refusal) => Refused(refusal).into_response(),
    }
}

/// Refuses keys that the log has not admitted for their seat: they may only propose their Admit and receive the log, which are Raft's
/// routes.
async fn admitted(State(services): State<Arc<Services>>, Extension(peer): Extension<NodePeer>, request: Request, next: Next) -> Response {
    if services.member.may_ask(request.uri().path(), peer.hello.seat, &peer.hello.node_key) {
        return next.run(request).await;
    }
    let got = format!("seat {} with an unknown node key", peer.hello.seat);
    Refused(Refusal::new(RefusalCode::NotAdmitted, "a key that the log admitted for its seat", got)).into_response()
}

/// Whether this node reaches the asking one, at the address of its seat and nowhere else.
async fn reach(State(services): State<Arc<Services>>, Extension(peer): Extension<NodePeer>) -> Answer {
    Ok(Encoded(services.member.answer_probe(peer.hello.seat, || services.actors.holder.shares().in_use().is_some()).await))
}

async fn roster(State(services): State<Arc<Services>>) -> Answer {
    Ok(Encoded(services.member.answer_roster()))
}

async fn member(
    State(services): State<Arc<Services>>,
    Extension(peer): Extension<NodePeer>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Answer {
    let span = trace_span!("holder.answer", otel.kind = "server", rpc = uri.path(), outcome = Empty, otel.status_code = Empty);
    crate::features::continue_trace(&span, &headers);
    let answer = services.actors.answer(peer.hello.seat, &peer.hello.node_key, uri.path(), &body).instrument(span.clone()).await;
    crate::metrics::conclude(span, &answer);
    Ok(Encoded(answer?))
}

/// Records the missing collateral that another node reports, to be fetched while this node leads.
async fn wants(State(services): State<Arc<Services>>, body: Bytes) -> Answer {
    services.noted.add(MissingCollateral::decode(&body)?);
    Ok(Encoded(Vec::new()))
}
