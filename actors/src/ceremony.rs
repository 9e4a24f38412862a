//! Task for the ceremonies: key generation, resharing, backup and recovery.
//!
//! Every node takes part in the open attempt, and the Raft leader also does what `dstack_ledger::planner` says. Outside the log, only
//! finished shares are persisted: they are sealed before `Ready`. A restart before `Ready` therefore fails the attempt, and a later one does not.
//!
//! Owns: this node's secrets of the open attempt, the polling of the state.
//! Never: decides what is valid (`apply` and the threshold core do).
//! Source: threshold.md §3, §4, §6.

mod attempt;
mod joins;
mod leader;
mod observation;
mod outbox;
mod parts;
mod shares;

use std::time::Duration;

pub use dstack_ledger::planner::ATTEMPTS_UNATTENDED_MAX;
use dstack_protocol::{Refusal, RefusalCode};
use tracing::warn;

use self::attempt::Participation;
use self::leader::Leader;
use self::observation::{Progress, observe};
use self::outbox::Outbox;
#[cfg(feature = "insecure-test-export")]
pub use self::parts::Export;
pub use self::parts::{Parts, SaveTrust, ShareFiles, SilentSeats};
use self::shares::Shares;
use crate::ports::read;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
struct Task {
    progress: Progress,
    participation: Option<Participation>,
    shares: Shares,
    leader: Leader,
    outbox: Outbox,
}

/// Runs for the life of the node. Steps compute for milliseconds, so the task should have a thread of its own.
pub async fn run(parts: Parts) {
    let (mut task, mut applied) = (Task::default(), parts.log.applied());
    loop {
        task.advance(&parts).await;
        let mut next_poll = std::pin::pin!(tokio::time::sleep(POLL_INTERVAL));
        // Releases wait for the new share at a switch, so during a ceremony every command wakes this task.
        while read(&*parts.log, Progress::of).map_or(true, |progress| progress == task.progress) {
            tokio::select! {
                biased;
                () = &mut next_poll => break,
                refusal = task.outbox.next_refusal() => report(Err(refusal)),
                Ok(()) = applied.changed(), if task.progress.is_busy() => {}
            }
        }
    }
}

impl Task {
    async fn advance(&mut self, parts: &Parts) {
        let Ok((progress, observation)) = read(&*parts.log, |state| (Progress::of(state), observe(parts, state))) else { return };
        self.progress = progress;
        report(self.shares.follow(parts, &observation, &mut self.outbox));
        // The secrets of an attempt that has closed are wiped.
        self.participation.take_if(|own| observation.attempt.as_ref().is_none_or(|open| open.row.open != own.open));
        if let Some(open) = &observation.attempt {
            let own = self.participation.get_or_insert_with(|| Participation::new(open.row.open.clone()));
            report(own.take_part(parts, &observation, open, &mut self.outbox).await);
        }
        let rejected = self.participation.as_ref().map(Participation::rejected).unwrap_or_default();
        self.leader.act(parts, progress, &rejected, &mut self.outbox);
    }
}

/// Logs a refusal, unless it only says that the log has moved on.
fn report(outcome: Result<(), Refusal>) {
    if let Err(refusal) = outcome
        && !refusal.code.retryable()
        && !matches!(refusal.code, RefusalCode::Duplicate | RefusalCode::OutOfOrder | RefusalCode::UnknownInstance)
    {
        warn!(code = %refusal.code, expected = refusal.expected, got = refusal.got, "ceremony step refused");
    }
}
