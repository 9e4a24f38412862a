//! Access control of the console: the one-time token, the session, and the checks of origin.
//!
//! Never: sets a cookie, which browsers would send to every port of 127.0.0.1. Source: ADR 0052.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::Json;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use dstack_protocol::codec::sha256;
use serde_json::json;

use super::api::problem;
use crate::failure::Failure;

/// Headers of every response. With Trusted Types and no policy, the browser refuses `innerHTML` and its kin.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; worker-src 'none'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// Secrets are kept and compared as hashes, so the time of a comparison reveals nothing about them.
pub(super) struct Session {
    /// `127.0.0.1:PORT`.
    host: String,
    token_hash: [u8; 32],
    /// Set by the one exchange of the token.
    secret_hash: OnceLock<[u8; 32]>,
}

impl Session {
    /// Returns the session, not yet opened, and its token.
    pub(super) fn new(address: SocketAddr) -> Result<(Self, String), Failure> {
        let (token, token_hash) = secret()?;
        Ok((Self { host: address.to_string(), token_hash, secret_hash: OnceLock::new() }, token))
    }
}

/// 256 random bits in hex, and the hash of that text.
fn secret() -> Result<(String, [u8; 32]), Failure> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| Failure::unable(format!("no randomness: {error}"), "see the operating system's log"))?;
    let text = hex::encode(bytes);
    let hash = sha256(&[text.as_bytes()]);
    Ok((text, hash))
}

fn bearer_hash(headers: &HeaderMap) -> Option<[u8; 32]> {
    Some(sha256(&[headers.get(AUTHORIZATION)?.as_bytes().strip_prefix(b"Bearer ")?]))
}

/// Refuses requests under another host name (DNS rebinding) or from another origin, and adds [`HEADERS`].
pub(super) async fn same_origin(State(session): State<Arc<Session>>, request: Request, next: Next) -> Response {
    let own = format!("http://{}", session.host);
    let is_own_host = request.headers().get(HOST).is_some_and(|host| host.as_bytes() == session.host.as_bytes());
    let is_own_origin = request.headers().get(ORIGIN).is_none_or(|origin| origin.as_bytes() == own.as_bytes());
    let mut response = match is_own_host && is_own_origin {
        true => next.run(request).await,
        false => problem(StatusCode::FORBIDDEN, &format!("the console answers only its own page, at {own}"), "open the printed link"),
    };
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Exchanges the token for the session's secret, once.
pub(super) async fn open(State(session): State<Arc<Session>>, headers: HeaderMap) -> Response {
    if bearer_hash(&headers) != Some(session.token_hash) {
        return problem(StatusCode::UNAUTHORIZED, "this link is not that of the running console", "open the link that it printed");
    }
    let (secret, hash) = match secret() {
        Ok(made) => made,
        Err(failure) => return problem(StatusCode::INTERNAL_SERVER_ERROR, failure.what(), failure.hint()),
    };
    match session.secret_hash.set(hash) {
        Ok(()) => Json(json!({ "secret": secret })).into_response(),
        Err(_) => problem(StatusCode::UNAUTHORIZED, "this link has been used", "start `dstack console` again, which ends the old session"),
    }
}

/// Refuses requests without the session's secret.
pub(super) async fn require(State(session): State<Arc<Session>>, request: Request, next: Next) -> Response {
    if session.secret_hash.get().is_some_and(|hash| bearer_hash(request.headers()) == Some(*hash)) {
        return next.run(request).await;
    }
    problem(StatusCode::UNAUTHORIZED, "this tab has no session", "start `dstack console` again, and open the link that it prints")
}
