//! Background tasks that monitor openraft: leadership, fatal errors and due snapshots.
//!
//! [`crate::handle`] starts and stops them.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;

use crate::{
    apply::Raft,
    disk::Disk,
    metrics,
    status::{self, Halt, Leadership},
};

/// Pause between attempts to trigger a checkpoint's snapshot.
const SNAPSHOT_PAUSE: Duration = Duration::from_millis(200);

/// Publishes changes of term and leader.
pub(crate) async fn follow_leadership(raft: Raft, leadership: watch::Sender<Leadership>, term: watch::Sender<u64>) {
    let (mut watched, mut published) = (raft.metrics(), None);
    loop {
        let (now, applied) = {
            let seen = watched.borrow_watched();
            (status::leadership(&seen), seen.last_applied.map_or(0, |log_id| log_id.index))
        };
        if published.replace((now, applied)) != Some((now, applied)) {
            term.send_replace(now.term);
            metrics::leadership(now.term, now.is_leader);
            metrics::applied(applied);
            leadership.send_if_modified(|before| std::mem::replace(before, now) != now);
        }
        if watched.changed().await.is_err() {
            return;
        }
    }
}

/// Publishes a fatal error. Raft stays stopped after one, because a failed append must not be skipped.
pub(crate) async fn notice_halt(raft: Raft, disk: Disk, halt: watch::Sender<Option<Halt>>) {
    let mut watched = raft.metrics();
    loop {
        let stopped = status::halt(&watched.borrow_watched(), disk.was_full());
        if stopped.is_some() {
            halt.send_replace(stopped);
            return;
        }
        if watched.changed().await.is_err() {
            // A core that panics publishes no last state.
            if matches!(raft.with_raft_state(|_| ()).await, Err(openraft::errors::Fatal::Panicked)) {
                halt.send_replace(Some(Halt::Panicked));
            }
            return;
        }
    }
}

/// Triggers a snapshot at each checkpoint, after which the log up to it can be purged.
pub(crate) async fn store_checkpoints(raft: Raft, mut checkpoint: watch::Receiver<u64>) {
    while checkpoint.changed().await.is_ok() {
        let index = *checkpoint.borrow_and_update();
        // openraft ignores a trigger while it builds a snapshot or this one is not cosigned, so the trigger is repeated.
        while raft.metrics().borrow_watched().snapshot.is_none_or(|stored| stored.index < index) {
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            tokio::time::sleep(SNAPSHOT_PAUSE).await;
        }
    }
}
