//! The time at which the next batch of intents is proposed.
//!
//! With a distant majority, a commit is mostly waiting, so small batches overlap. With a near one it is mostly work on every node. A batch
//! then waits briefly for as many intents as were concurrent last time, as with `commit_delay` in PostgreSQL.
//!
//! Source: ADR 0060, 0062.

use std::time::Duration;

use dstack_protocol::limits::INTENT_BATCH_MAX;
use tokio::time::Instant;

/// The majority is near if the fastest recent commit took less.
const NEAR: Duration = Duration::from_millis(20);
/// How long the next batch waits for the commit of the last, for each intent of that. A busy node thus keeps its batches large.
const PAUSE_EACH_INTENT: Duration = Duration::from_millis(10);
/// The longest wait for further intents.
const GATHER_MAX: Duration = Duration::from_millis(40);

#[derive(Debug, Default)]
pub(super) struct Pace {
    last: Option<Commit>,
    /// It follows the fastest commits, because slow ones show load rather than distance.
    fastest: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct Commit {
    ended: Instant,
    /// How long others wait because of this commit.
    patience: Duration,
    concurrent: usize,
}

impl Pace {
    /// `concurrent` counts the intents of the batch, and those that were queued behind it.
    pub(super) fn note_commit(&mut self, began: Instant, ended: Instant, concurrent: usize) {
        let took = ended.saturating_duration_since(began);
        self.fastest = Some(self.fastest.map_or(took, |fastest| took.min(fastest + (fastest / 64).max(NEAR / 1000))));
        self.last = Some(Commit { ended, patience: took.saturating_mul(2).min(GATHER_MAX), concurrent });
    }

    fn last_if_near(&self) -> Option<Commit> {
        self.last.filter(|_| self.fastest.is_some_and(|fastest| fastest < NEAR))
    }

    /// The number of intents that the next batch waits for, and until when.
    pub(super) fn expected(&self, now: Instant) -> Option<(usize, Instant)> {
        let last = self.last_if_near().filter(|last| last.concurrent > 1)?;
        Some((last.concurrent.min(INTENT_BATCH_MAX), last.ended + last.patience)).filter(|(_, until)| now < *until)
    }

    /// The time after which the next batch no longer waits for the commit of one with `intents`.
    pub(super) fn overlap_after(&self, intents: usize) -> Duration {
        let pause = PAUSE_EACH_INTENT.saturating_mul(u32::try_from(intents).unwrap_or(u32::MAX));
        pause.max(self.last_if_near().map_or(Duration::ZERO, |last| last.patience))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_batch_waits_only_just_after_concurrent_intents_on_a_short_link() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        pace.note_commit(start, start + 8 * MS, 1);
        assert_eq!(pace.expected(start + 8 * MS), None);
        pace.note_commit(start, start + 8 * MS, 3);
        assert_eq!(pace.expected(start + 8 * MS), Some((3, start + 24 * MS)));
        assert_eq!(pace.expected(start + 24 * MS), None);
        assert_eq!([1, 3].map(|intents| pace.overlap_after(intents)), [16 * MS, 30 * MS]);
        pace.note_commit(start, start + 5000 * MS, 3);
        assert_eq!(pace.expected(start + 5000 * MS), Some((3, start + 5040 * MS)), "one slow commit shows no distance");
        (0..100).for_each(|_| pace.note_commit(start, start + 45 * MS, 3));
        assert_eq!((pace.expected(start + 45 * MS), pace.overlap_after(1)), (None, 10 * MS), "the majority has moved");
    }
}
