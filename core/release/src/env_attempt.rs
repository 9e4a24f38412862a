//! Authorization of the combining node in env-key mode.
//!
//! Never: chooses that node (`apply` does).
//! Source: threshold.md §2.5.

use dstack_protocol::release::ReleaseRequest;
use dstack_protocol::state::State;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, env};

/// Checks that the app's open attempt names `coordinator`, and is the one that the request names.
///
/// # Errors
/// [`RefusalCode::EnvNotNamed`].
pub fn check(state: &State, request: &ReleaseRequest, coordinator: NodeIndex) -> Result<(), Refusal> {
    let refuse = |got: String| Err(Refusal::new(RefusalCode::EnvNotNamed, format!("an open attempt that names node {coordinator}"), got));
    let Some(row) = state.env_row(env::EnvKeyId { generation: request.generation, app_id: request.app_id, app_epoch: request.app_epoch() })
    else {
        return refuse("no attempt".to_owned());
    };
    if !row.is_open(state.log_time) {
        return refuse(format!("attempt {} is over", row.attempt));
    }
    if row.combiner != coordinator {
        return refuse(format!("attempt {} names node {}", row.attempt, row.combiner));
    }
    if env::evidence_hash(row.attempt_pos) != request.evidence_hash {
        return refuse(format!("attempt {} at {}, another was named", row.attempt, row.attempt_pos));
    }
    Ok(())
}
