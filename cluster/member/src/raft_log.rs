//! Implementation of [`Log`] over Raft, with Raft's errors as refusals.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dstack_actors::ports::{Later, Log};
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::state::State;
use dstack_protocol::{Refusal, RefusalCode, Wire};
use dstack_raft::{Halt, ProposeError, RaftHandle, Stopped};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::observer::Progress;
use crate::tasks::reachability::Reachability;

pub(crate) struct RaftLog {
    raft: RaftHandle,
    progress: Progress,
    reachability: Arc<Reachability>,
    runtime: Handle,
}

impl RaftLog {
    /// The log of this node. Work runs on `runtime`, whichever thread asks.
    pub(crate) fn new(raft: RaftHandle, progress: Progress, reachability: Arc<Reachability>, runtime: Handle) -> Self {
        Self { raft, progress, reachability, runtime }
    }
}

fn of_stopped(stopped: &Stopped) -> Refusal {
    match stopped {
        Stopped::Fork { detail } => Refusal::new(RefusalCode::Fork, "one log", detail),
        other => Refusal::new(RefusalCode::ShuttingDown, "a running node", other.to_string()).retry_after(500),
    }
}

fn of_propose(error: ProposeError) -> Refusal {
    match error {
        ProposeError::NoLeader { waited_ms } => {
            Refusal::new(RefusalCode::NoLeader, "a leader with a quorum", format!("none within {waited_ms} ms")).retry_after(500)
        }
        ProposeError::TooLong { got_bytes } => Refusal::new(
            RefusalCode::TooLarge,
            format!("at most {} bytes", dstack_protocol::limits::COMMAND_BYTES_MAX),
            got_bytes.to_string(),
        ),
        ProposeError::Unknown { waited_ms, detail } => {
            // Unknown, not failed: the same bytes may be retried, the log records them once.
            Refusal::new(RefusalCode::DeadlineExceeded, "a confirmed write", format!("unconfirmed after {waited_ms} ms: {detail}"))
                .retry_after(200)
        }
        ProposeError::Refused { code, detail } => {
            Refusal::new(RefusalCode::NotThePeer, "a proposal that the leader takes", format!("{code}: {detail}"))
        }
        ProposeError::Stopped(stopped) => of_stopped(&stopped),
        other => Refusal::new(RefusalCode::Internal, "a proposal", other.to_string()).retry_after(500),
    }
}

impl Log for RaftLog {
    fn propose(&self, command: Command, patience: Duration) -> Later<Result<CommandAnswer, Refusal>> {
        if let Command::Intents(batch) = &command {
            self.reachability.own_requests.fetch_add(batch.intents.len() as u64, Ordering::Relaxed);
        }
        let raft = self.raft.clone();
        // On the node's own runtime, so that connections do not live on an actor's thread.
        let (halt, reachability) = (raft.watch_halt(), Arc::clone(&self.reachability));
        let proposal = self.runtime.spawn(async move { raft.propose(command.encode(), patience).await });
        Box::pin(async move {
            let committed = proposal
                .await
                .map_err(|_| Refusal::new(RefusalCode::ShuttingDown, "a running node", "proposal dropped").retry_after(500))?
                .map_err(|error| match (&error, &*halt.borrow()) {
                    (ProposeError::Stopped(_) | ProposeError::Unknown { .. }, Some(Halt::DiskFull { detail })) => {
                        Refusal::new(RefusalCode::StorageFull, "space on this node's disk", detail.clone()).retry_after(500)
                    }
                    // "No leader" would mislead if there is a leader that this node cannot reach.
                    (ProposeError::NoLeader { .. }, _) => match reachability.leader_silent() {
                        Some(silent) => Refusal::new(RefusalCode::NoLeader, "a leader that this node reaches", silent).retry_after(500),
                        None => of_propose(error),
                    },
                    _ => of_propose(error),
                })?;
            CommandAnswer::decode(&committed.response)
                .map_err(|error| Refusal::new(RefusalCode::Internal, "an answer of apply", error.to_string()))
        })
    }

    fn show(&self, read: &mut dyn FnMut(Option<&State>)) -> Result<(), Refusal> {
        self.raft.with_state(|machine| read(machine.state())).map_err(|stopped| of_stopped(&stopped))
    }

    fn received_size(&self) -> u64 {
        self.raft.received_size()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.progress.applied.clone()
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.progress.changes.clone()
    }

    fn secure_records(&self) -> Later<Result<(), Refusal>> {
        let raft = self.raft.clone();
        Box::pin(async move { raft.secure_leaves().await.map_err(|stopped| of_stopped(&stopped)) })
    }

    fn leads(&self) -> bool {
        self.raft.watch_leadership().borrow().is_leader
    }
}
