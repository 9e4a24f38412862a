//! Route by which an operator makes a forked node rejoin the cluster.
//!
//! The node sets its log aside and keeps its keys and shares. The request is refused unless something contradicts that log. Source:
//! architecture.md §2 "Leaders and forks".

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

/// Describes what contradicts this node's log: a cosigned tree head, which proves a fork, or a leader. A leader alone proves nothing, so
/// the operator must compare with the other nodes.
pub(crate) fn contradiction(services: &Services) -> Option<String> {
    let fork = services.member.heads.watch_fork().borrow().clone();
    fork.or_else(|| services.member.raft.status().contradicted.map(|contradiction| contradiction.to_string()))
}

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
