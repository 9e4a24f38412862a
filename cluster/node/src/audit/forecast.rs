//! Forecast of a full disk, from the growth of the audit log in the last hour.
//!
//! Only the audit log grows without bound. Its rate is used instead of the fall of free space, which snapshots and other programs disturb.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use dstack_storage::FreeSpace;
use serde::Serialize;

const WINDOW: Duration = Duration::from_secs(3600);
/// Shortest time that gives a rate: one beacon.
const WINDOW_MIN: Duration = Duration::from_secs(30);
/// A cosigned tree head is a file, which takes one block.
const HEAD_FILE_BYTES: u64 = 4096;

/// One measurement of the data folder.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) at: Instant,
    /// What a node may still use, without its reserve.
    pub(super) free: FreeSpace,
    pub(super) segment_bytes: u64,
    pub(super) head_files: u64,
}

impl Sample {
    fn audit_bytes(&self) -> u64 {
        self.segment_bytes.saturating_add(self.head_files.saturating_mul(HEAD_FILE_BYTES))
    }
}

/// The member `disk` of the status document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Disk {
    pub(crate) free_bytes: u64,
    audit_bytes: u64,
    growth_bytes_per_s: u64,
    /// Until bytes or inodes run out; `None` while there is no growth, or too few samples.
    pub(crate) full_in_s: Option<u64>,
}

/// The samples of the last hour.
#[derive(Debug, Default)]
pub(crate) struct Forecast(Mutex<VecDeque<Sample>>);

impl Forecast {
    /// Adds a sample. With `is_fresh_start` the earlier ones are dropped, because they say nothing about the present rate.
    pub(super) fn add(&self, sample: Sample, is_fresh_start: bool) {
        let mut samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        samples.retain(|old| !is_fresh_start && sample.at.duration_since(old.at) <= WINDOW);
        samples.push_back(sample);
    }

    /// `None` before the first sample.
    pub(crate) fn disk(&self) -> Option<Disk> {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (first, last) = (samples.front()?, samples.back()?);
        let elapsed = last.at.duration_since(first.at);
        // A step in which files were pruned counts as no growth.
        let grown = |of: fn(&Sample) -> u64| -> u64 {
            let steps = samples.iter().zip(samples.iter().skip(1)).map(|(before, after)| of(after).saturating_sub(of(before)));
            if elapsed < WINDOW_MIN { 0 } else { steps.sum() }
        };
        let (bytes, files) = (grown(Sample::audit_bytes), grown(|sample| sample.head_files));
        let lasts = |free: u64, grown: u64| free.saturating_mul(elapsed.as_secs()).checked_div(grown);
        let ends = [lasts(last.free.bytes, bytes), last.free.files.and_then(|free| lasts(free, files))];
        Some(Disk {
            free_bytes: last.free.bytes,
            audit_bytes: last.audit_bytes(),
            growth_bytes_per_s: bytes.div_ceil(elapsed.as_secs().max(1)),
            full_in_s: ends.into_iter().flatten().min(),
        })
    }

    /// Refreshes the gauges.
    #[expect(clippy::cast_precision_loss, reason = "gauges are read by people")]
    pub(crate) fn gauges(&self) {
        let Some(disk) = self.disk() else { return };
        metrics::gauge!("kms_node_disk_free_bytes").set(disk.free_bytes as f64);
        metrics::gauge!("kms_node_disk_full_seconds").set(disk.full_in_s.map_or(f64::INFINITY, |seconds| seconds as f64));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rate and forecast after samples of `(second, segment bytes, head files)`, with a million bytes free.
    fn after(samples: &[(u64, u64, u64)], files: Option<u64>) -> (u64, Option<u64>) {
        let (forecast, began, free) = (Forecast::default(), Instant::now(), FreeSpace { bytes: 1_000_000, files });
        for &(second, segment_bytes, head_files) in samples {
            forecast.add(Sample { at: began + Duration::from_secs(second), free, segment_bytes, head_files }, false);
        }
        forecast.disk().map(|disk| (disk.growth_bytes_per_s, disk.full_in_s)).unwrap()
    }

    #[test]
    fn the_rate_is_that_of_the_last_hour_without_pruning() {
        assert_eq!(after(&[(0, 0, 0), (100, 1000, 0)], None), (10, Some(100_000)));
        assert_eq!(after(&[(0, 0, 0), (29, 1000, 0)], None), (0, None), "too early");
        assert_eq!(after(&[(0, 5, 0), (100, 5, 0)], None), (0, None), "no growth");
        assert_eq!(after(&[(0, 9000, 0), (50, 9500, 0), (55, 0, 0), (100, 500, 0)], None), (10, Some(100_000)), "pruned in between");
        assert_eq!(after(&[(0, 0, 0), (4000, 1 << 30, 0), (4100, (1 << 30) + 1000, 0)], None), (10, Some(100_000)), "an old burst");
        assert_eq!(after(&[(0, 0, 0), (60, 0, 2)], Some(10)), (137, Some(300)), "inodes run out first");
    }
}
