//! Return of a node whose log is not the cluster's: it sets its records aside, keeps its keys and shares, and joins anew.
//!
//! Owns: whose request counts, setting the records aside. Never: deletes them; never lets a node go whose log nobody contradicts.
//! Source: architecture.md §2 "Leaders and forks".

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::State;
use dstack_actors::ports::read;
use dstack_protocol::rejoin::{Rejoin, fork_hash};
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_threshold::node_key::verify;
use tracing::info;

use crate::api::responses::{Answer, Encoded};
use crate::services::Services;

/// What contradicts this node's log: a certificate, which proves a fork, or a leader. A leader alone proves nothing; an operator who asks the
/// other nodes can tell.
pub(crate) fn contradiction(services: &Services) -> Option<String> {
    let fork = services.member.heads.watch_fork().borrow().clone();
    fork.or_else(|| services.member.raft.status().contradicted.map(|contradiction| contradiction.to_string()))
}

/// Takes an operator's request.
pub(crate) async fn request(State(services): State<Arc<Services>>, body: Bytes) -> Answer {
    let request = Rejoin::decode(&body)?;
    let Some(fork) = contradiction(&services) else {
        return Err(Refusal::new(RefusalCode::NotReady, "a node whose log somebody contradicts", "one whose log nobody does").into());
    };
    let operators = match services.rejoining.operators.get() {
        Some(operators) => operators.clone(),
        None => read(&*services.member.log, |state| state.governance.operators.keys.clone())?,
    };
    if request.seat != services.member.seat || request.fork_hash != fork_hash(&fork) {
        return Err(Refusal::new(RefusalCode::StaleVersion, "this node's seat and fork", "another seat or fork").into());
    }
    let signed = Rejoin::signed_bytes(services.member.definition.cluster_id(), request.seat, &request.fork_hash);
    if !operators.contains(&request.operator) || !verify(&request.operator, &signed, &request.sig) {
        return Err(Refusal::new(RefusalCode::BadApproval, "a signature by an operator in force", hex::encode(request.operator)).into());
    }
    info!(operator = hex::encode(request.operator), "an operator asks this node to join anew");
    services.rejoining.requested.notify_one();
    Ok(Encoded(Vec::new()))
}
