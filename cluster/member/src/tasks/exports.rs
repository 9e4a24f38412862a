//! Export of the state to the disk, from which operators recover a cluster that has lost all nodes.
//!
//! The store of a node that cannot seal is unreadable after its restart, so every node also keeps its latest cosigned checkpoint in one
//! public file. The leader proposes a checkpoint soon after each record that a recovery would miss. Neither happens before the cluster has a
//! backup package. Source: threshold.md §7; ADR 0044.

use std::sync::Arc;
use std::time::Duration;

use dstack_ledger::KmsMachine;
use dstack_protocol::command::Command;
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::recovery::{EXPORT_FILE, Export};
use dstack_protocol::state::FrozenState;
use dstack_protocol::{Refusal, RefusalCode, Wire as _};
use dstack_runtime::blocking;
use tokio::time::Instant;
use tracing::{debug, error, info};

use crate::member::Member;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which the leader collects changes before a checkpoint. It also bounds the rate of checkpoints.
const GATHER: Duration = Duration::from_secs(3);
/// Time after which a checkpoint that nobody cosigns is replaced. Its signers may have restarted.
const COSIGNING_PATIENCE: Duration = Duration::from_secs(30);
/// Timeout of a proposal, and pause after a failed write.
const PATIENCE: Duration = Duration::from_secs(5);

impl Member {
    /// The latest checkpoint from which the cluster could be recovered: its cosigned head and its state.
    ///
    /// # Errors
    /// [`RefusalCode::NotReady`] without a backup package, [`RefusalCode::NoCert`] while signatures are missing, or as [`Self::serving`].
    pub fn export(&self) -> Result<(CosignedTreeHead, Arc<FrozenState>), Refusal> {
        self.serving()?;
        let missing = |code, expected| Refusal::new(code, expected, "none yet").retry_after(500);
        let checkpoint = self.raft.with_state(|machine| machine.exportable().cloned()).ok().flatten();
        let (head, state) =
            checkpoint.ok_or_else(|| missing(RefusalCode::NotReady, "a checkpoint with a backup package for custodians"))?;
        let cosigned = self.heads.cosigned_at(head.size).filter(|cosigned| cosigned.head == head);
        Ok((cosigned.ok_or_else(|| missing(RefusalCode::NoCert, "a cosigned head of the latest checkpoint"))?, state))
    }

    /// Whether the state has changes that matter since [`Self::export`].
    pub fn is_export_due(&self) -> bool {
        self.raft.with_state(KmsMachine::is_export_due).unwrap_or(false)
    }
}

pub(crate) async fn run(member: Arc<Member>) {
    member.until_confirmed().await;
    tokio::join!(write_exports(&member), propose_checkpoints(&member));
}

async fn write_exports(member: &Member) {
    // A node that replays the log passes old checkpoints, which must not replace a newer export.
    let files = Arc::clone(&member.files);
    let stored = blocking::spawn(move || Some(Export::decode(&files.read(EXPORT_FILE)?).ok()?.cosigned.head.size));
    let Ok(mut stored_size) = stored.await.map(Option::unwrap_or_default) else { return };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some((cosigned, state)) = member.export().ok().filter(|(cosigned, _)| cosigned.head.size > stored_size) else { continue };
        let (files, size) = (Arc::clone(&member.files), cosigned.head.size);
        match blocking::spawn(move || files.write(EXPORT_FILE, &Export { cosigned, state: state.to_bytes() }.encode())).await {
            Ok(Ok(())) => {
                stored_size = size;
                info!(size, "state exported");
            }
            Ok(Err(error)) => {
                error!(reason = format!("{error:#}"), "the state cannot be exported, so a recovery from this disk would lose changes");
                tokio::time::sleep(PATIENCE).await;
            }
            Err(_) => return,
        }
    }
}

async fn propose_checkpoints(member: &Member) {
    let mut current_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_unsigned = || member.export().is_err_and(|refusal| refusal.code == RefusalCode::NoCert);
        match member.is_export_due().then_some(GATHER).or_else(|| is_unsigned().then_some(COSIGNING_PATIENCE)) {
            Some(delay) if current_at.elapsed() < delay || !member.log.leads() => continue,
            Some(_) => {
                if let Err(refusal) = member.log.propose(Command::Checkpoint, PATIENCE).await {
                    debug!(code = %refusal.code, got = refusal.got, "checkpoint for the export not made");
                }
            }
            None => {}
        }
        current_at = Instant::now();
    }
}
