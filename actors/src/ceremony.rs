//! Task for distributed key generation.
//!
//! Every node takes part in an attempt, and the Raft leader also opens and closes it. Outside the log, only the finished share is
//! persisted: it is sealed before `Ready`. A restart before `Ready` therefore fails the attempt, and a later one does not.
//!
//! Owns: this node's secrets of the open attempt, the polling of the state.
//! Never: decides what is valid (`apply` and the threshold core do).
//! Source: threshold.md §3, §6.

mod attempt;
mod observation;
mod participation;
mod parts;
mod shares;

use std::time::Duration;

use dstack_protocol::ceremony::{CeremonyKind, Open};
use dstack_protocol::command::Command;
use dstack_protocol::{Epoch, Generation, Refusal, RefusalCode};
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use self::observation::{Observation, observe};
use self::participation::Participation;
#[cfg(feature = "insecure-test-export")]
pub use self::parts::Export;
use self::parts::propose;
pub use self::parts::{Parts, ShareFiles, VerifyNodeEvidence};
use crate::ports::read;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Limit on the attempts that the leader opens without the operators. Each abort lets the last dealer bias the key by one bit (threshold.md
/// §3).
pub const ATTEMPTS_UNATTENDED_MAX: u32 = 8;

/// Runs for the life of the node. Steps compute for milliseconds, so the task should have a thread of its own.
pub async fn run(parts: Parts) {
    let mut participation = None;
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        polls.tick().await;
        if let Err(refusal) = advance(&parts, &mut participation).await
            && !refusal.code.retryable()
            && !matches!(refusal.code, RefusalCode::Duplicate | RefusalCode::OutOfOrder)
        {
            warn!(code = %refusal.code, expected = refusal.expected, got = refusal.got, "ceremony step refused");
        }
    }
}

async fn advance(parts: &Parts, participation: &mut Option<Participation>) -> Result<(), Refusal> {
    let observation = read(&*parts.log, |state| observe(parts, state))?;
    for root in &observation.roots {
        shares::take(parts, participation, &observation, root)?;
    }
    match &observation.attempt {
        Some(open) => attempt::take_part(parts, participation, &observation, open).await,
        None => {
            // The attempt has completed or was aborted, so its secrets are wiped.
            *participation = None;
            open_next(parts, &observation).await
        }
    }
}

/// Opens one attempt for all missing roots: every root at genesis, and later those that a newer release introduced.
async fn open_next(parts: &Parts, observation: &Observation) -> Result<(), Refusal> {
    let ready = parts.log.leads() && observation.beacon.is_some() && !observation.signers.is_empty();
    if observation.missing_roots.is_empty() || !ready || observation.attempts_failed >= ATTEMPTS_UNATTENDED_MAX {
        return Ok(());
    }
    let open = Open {
        generation: Generation(0),
        what: CeremonyKind::Dkg,
        old_epoch: Epoch(0),
        new_epoch: observation.new_epoch,
        attempt: observation.attempts.saturating_add(1),
        t: observation.t,
        roots: observation.missing_roots.clone(),
        dealers: observation.signers.clone(),
        holders: observation.signers.clone(),
    };
    let roots: Vec<&str> = open.roots.iter().map(|root| root.name()).collect();
    info!(attempt = open.attempt, ?roots, "opening key generation");
    propose(parts, Command::Open(open)).await
}
