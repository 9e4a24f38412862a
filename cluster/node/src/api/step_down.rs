//! Route by which an operator makes the leader transfer its leadership.
//!
//! One operator suffices, because a transfer costs at most one election. Never: hands over to a node that does not answer.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use dstack_actors::ports::read;
use dstack_protocol::step_down::StepDown;
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_threshold::node_key::verify;
use tracing::info;

use crate::api::responses::{Answer, Encoded};
use crate::services::Services;

const PATIENCE: Duration = Duration::from_secs(5);

pub(super) async fn request(State(services): State<Arc<Services>>, body: Bytes) -> Answer {
    let (member, request) = (&services.member, StepDown::decode(&body)?);
    let is_operator = read(&*member.log, |state| state.governance.operators.keys.contains(&request.operator))?;
    if !is_operator || !verify(&request.operator, &request.signed_bytes(member.definition.cluster_id()), &request.sig) {
        return Err(Refusal::new(RefusalCode::BadApproval, "a signature by an operator in force", hex::encode(request.operator)).into());
    }
    let leadership = member.raft.status().leadership;
    if !leadership.is_leader || (request.seat, request.term) != (member.seat, leadership.term) {
        let expected = format!("that seat {} leads in term {}", request.seat, request.term);
        let role = if leadership.is_leader { "leads" } else { "follows" };
        return Err(
            Refusal::new(RefusalCode::StaleVersion, expected, format!("seat {} {role} in term {}", member.seat, leadership.term)).into()
        );
    }
    let is_holding = || services.actors.attendance().holding.contains(&request.successor);
    if !is_holding() {
        // The last probe may be from before the successor's restart.
        member.reachability.ask_all().await;
    }
    if request.successor == member.seat || !is_holding() {
        let got = format!("seat {}", request.successor);
        return Err(Refusal::new(RefusalCode::NotReady, "another seat that answers and holds a share", got).into());
    }
    info!(operator = hex::encode(request.operator), peer_id = request.successor.0, "an operator asks this leader to step down");
    match member.raft.transfer_leader(Some(request.successor), PATIENCE).await {
        Ok(true) => Ok(Encoded(Vec::new())),
        Ok(false) | Err(_) => {
            Err(Refusal::new(RefusalCode::DeadlineExceeded, format!("another leader within {} s", PATIENCE.as_secs()), "none").into())
        }
    }
}
