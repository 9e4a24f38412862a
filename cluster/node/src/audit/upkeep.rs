//! Background duty that stores frontiers, measures the disk, and prunes when the operators have decided so.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dstack_actors::ports::read;
use dstack_audit::Frontier;
use dstack_ledger::{Formation, view};
use dstack_member::Member;
use dstack_protocol::state::State;
use dstack_storage::{FreeSpace, SegmentConfig};
use tracing::{error, info, warn};

use super::files::AuditFiles;
use super::forecast::{Forecast, Sample};
use super::pruning;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Pause after a step that failed.
const RETRY_AFTER: Duration = Duration::from_secs(60);

pub(crate) struct Upkeep {
    member: Arc<Member>,
    files: Arc<AuditFiles>,
    forecast: Arc<Forecast>,
    /// Counted at the start and after pruning, and raised for each new head in between, because the folder is too large to list often.
    head_files: AtomicU64,
}

impl Upkeep {
    pub(crate) fn new(member: Arc<Member>, files: Arc<AuditFiles>, forecast: Arc<Forecast>) -> Self {
        Self { member, files, forecast, head_files: AtomicU64::new(0) }
    }

    pub(crate) async fn run(self) {
        self.count_heads().await;
        tokio::join!(self.store_frontiers(), self.measure(), self.prune());
    }

    async fn store_frontiers(&self) {
        let mut noted = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let frontier = self.trusted(|state| Frontier::from_parts(state.size, state.peaks.clone()).ok());
            let Some(frontier) = frontier.filter(|frontier| frontier.size() != noted) else { continue };
            noted = frontier.size();
            if let Err(reason) = self.blocking(move |files| files.note(&frontier)).await {
                warn!(reason = format!("{reason:#}"), "no frontier stored, so proofs of records take longer or are refused");
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }

    async fn measure(&self) {
        let (mut certified, mut was_steady) = (self.member.heads.certified_size(), false);
        loop {
            let before = std::mem::replace(&mut certified, self.member.heads.certified_size());
            self.head_files.fetch_add(u64::from(certified != before), Ordering::Relaxed);
            let head_files = self.head_files.load(Ordering::Relaxed);
            let sample = self.blocking(move |files| {
                let free = FreeSpace::of(&files.data_dir)?;
                let free = FreeSpace { bytes: free.bytes.saturating_sub(SegmentConfig::new("").reserve_bytes), ..free };
                Ok(Sample { at: Instant::now(), free, segment_bytes: files.log.size_bytes(), head_files })
            });
            if let Ok(sample) = sample.await {
                // The records of the formation are written once.
                self.forecast.add(sample, !was_steady);
            }
            was_steady |= self.trusted(|state| Some(view::formation(Some(state)))) == Some(Formation::Formed);
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn prune(&self) {
        let (mut done, mut failed) = (None, None);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let order = self.trusted(|state| {
                let cosigned = pruning::ordered(state, self.files.start.size()).filter(|cosigned| done.as_ref() != Some(cosigned))?;
                if failed.as_ref().is_some_and(|(tried, again_at)| *tried == cosigned && Instant::now() < *again_at) {
                    return None;
                }
                // Sessions name the beacons of the state, and need their heads.
                let heads_needed = state.beacons.keys().next().copied().unwrap_or(0);
                Some((pruning::certify(state, &cosigned), cosigned, heads_needed))
            });
            let Some((certified, cosigned, heads_needed)) = order else { continue };
            let size = cosigned.head.size;
            match self.blocking(move |files| files.prune(certified?.head(), heads_needed).map(|()| files.bounds().0)).await {
                Ok(first_kept) => {
                    done = Some(cosigned);
                    self.count_heads().await;
                    info!(size, first_kept, "audit log pruned");
                }
                Err(reason) => {
                    error!(size, reason = format!("{reason:#}"), "audit log not pruned");
                    failed = Some((cosigned, Instant::now() + RETRY_AFTER));
                }
            }
        }
    }

    async fn count_heads(&self) {
        let count = self.blocking(|files| Ok(files.head_files().map(|_| 1).sum())).await;
        self.head_files.store(count.unwrap_or(0), Ordering::Relaxed);
    }

    /// Reads the state, unless it is unconfirmed or a fork has made the files evidence.
    fn trusted<T>(&self, of: impl FnOnce(&State) -> Option<T>) -> Option<T> {
        self.member.serving().ok()?;
        read(&*self.member.log, of).ok().flatten()
    }

    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&AuditFiles) -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
        let files = Arc::clone(&self.files);
        tokio::task::spawn_blocking(move || work(&files)).await?
    }
}
