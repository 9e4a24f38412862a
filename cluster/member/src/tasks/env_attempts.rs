//! Scheduling of env-key attempts, by the leader, for apps without an env public key.
//!
//! `apply` chooses the node that computes the key (see `env_combiner`). Source: threshold.md §2.5.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ports::{Log, read};
use dstack_ledger::commands::env_key::due;
use dstack_protocol::command::Command;
use dstack_protocol::env::EnvAttempt;
use tracing::{info, warn};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(5);

/// Proposes attempts while this node leads.
pub(crate) async fn run(log: Arc<dyn Log>) {
    let (mut pause, mut changes, mut is_idle) = (POLL_INTERVAL, log.changes(), false);
    loop {
        tokio::time::sleep(pause).await;
        // A search reads the rows of all apps, and releases do not change its result.
        if !log.leads() || (is_idle && !changes.has_changed().unwrap_or(false)) {
            pause = POLL_INTERVAL;
            continue;
        }
        changes.mark_unchanged();
        let attempts = read(&*log, due).unwrap_or_default();
        is_idle = attempts.is_empty();
        let begun = futures::future::join_all(attempts.into_iter().map(|attempt| begin(&*log, attempt))).await;
        // A new generation needs an attempt for every app.
        pause = if begun.contains(&true) { POLL_INTERVAL / 5 } else { POLL_INTERVAL };
    }
}

/// Returns whether the log took the attempt. Another leader may have been first.
async fn begin(log: &dyn Log, attempt: EnvAttempt) -> bool {
    let (app_id, generation, number) = (attempt.app_id, attempt.generation.0, attempt.attempt);
    match log.propose(Command::Env(attempt), PATIENCE).await {
        Ok(answer) if answer.outcomes.first().is_some_and(|outcome| outcome.code == 0) => {
            info!(%app_id, generation, attempt = number, "env attempt begun");
            true
        }
        Ok(_) => false,
        Err(refusal) => {
            warn!(%app_id, generation, attempt = number, code = %refusal.code, got = refusal.got, "env attempt not begun");
            false
        }
    }
}
