//! Refusals as errors of dstack's RPC protocol.

use dstack_protocol::Refusal;
use dstack_prpc::RpcError;

/// Maps a refusal to status 400, as upstream does for every failure, unless a retry may succeed or the fault is ours.
pub(super) fn error_of(refusal: &Refusal) -> RpcError {
    crate::metrics::refused(refusal.code);
    let status = match refusal.code.http_status() {
        status @ (429 | 500 | 503) => status,
        _ => 400,
    };
    RpcError::Refused { status, reason: refusal.to_string() }
}

/// Puts upstream's text before the message.
pub(super) fn prefixed(prefix: &str, error: RpcError) -> RpcError {
    match error {
        RpcError::Refused { status, reason } => RpcError::Refused { status, reason: format!("{prefix}: {reason}") },
        other => other,
    }
}
