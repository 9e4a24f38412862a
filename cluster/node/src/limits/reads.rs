//! Batched linearizable reads for unauthenticated callers.
//!
//! One quorum round runs at a time, and all waiting requests share the next one. Never: answers from a round that began before the request,
//! which could miss a write that the caller knows to be committed.

use std::net::IpAddr;
use std::time::Instant;

use dstack_protocol::policy::Rate;
use dstack_protocol::{Refusal, UnixMillis};
use tokio::sync::Mutex;

use crate::limits::rates::Budget;

/// Rate for each address. There is no total limit, which strangers could exhaust to keep operators from revoking.
const OF_SOURCE: Rate = Rate { per_second: 20, burst: 200 };

pub(crate) struct Reads {
    budget: Budget,
    /// When the last round began, and what became of it. Locked while one runs.
    last: Mutex<Option<(Instant, Result<(), Refusal>)>>,
}

impl Default for Reads {
    fn default() -> Self {
        Self { budget: Budget::of_each(OF_SOURCE), last: Mutex::new(None) }
    }
}

impl Reads {
    /// Charges `source` for one request, without running a round.
    ///
    /// # Errors
    /// `RATE_LIMITED` with a wait.
    pub(crate) fn take(&self, source: IpAddr, now: UnixMillis) -> Result<(), Refusal> {
        self.budget.take(source, now)
    }

    /// Waits until everything that was committed at the call is applied here. `round` makes one linearizable read.
    ///
    /// # Errors
    /// `RATE_LIMITED` with a wait, or the round's refusal.
    pub(crate) async fn committed<F>(&self, source: IpAddr, now: UnixMillis, round: impl FnOnce() -> F) -> Result<(), Refusal>
    where
        F: Future<Output = Result<(), Refusal>>,
    {
        self.take(source, now)?;
        let asked = Instant::now();
        let mut last = self.last.lock().await;
        if let Some((began, outcome)) = &*last
            && *began >= asked
        {
            return outcome.clone();
        }
        let began = Instant::now();
        let outcome = round().await;
        *last = Some((began, outcome.clone()));
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use dstack_protocol::RefusalCode;

    use super::*;

    const AT: UnixMillis = UnixMillis(1_000_000);

    fn source(number: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, number])
    }

    #[tokio::test(start_paused = true)]
    async fn m12_however_many_ask_one_round_runs_at_a_time() {
        let (reads, rounds, running) = (Reads::default(), AtomicUsize::new(0), AtomicUsize::new(0));
        let round = || async {
            assert_eq!(running.fetch_add(1, Ordering::SeqCst), 0, "two rounds at once");
            rounds.fetch_add(1, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(20)).await;
            running.fetch_sub(1, Ordering::SeqCst);
            Ok(())
        };
        let asked = (0..64).map(|number| reads.committed(source(number), AT, round));
        assert!(futures::future::join_all(asked).await.iter().all(Result::is_ok));
        assert_eq!(rounds.load(Ordering::SeqCst), 2, "the first one's, and one that began after all others had asked");
        // A round that is over answers nobody who asks later.
        assert_eq!(reads.committed(source(1), AT, round).await, Ok(()));
        assert_eq!(rounds.load(Ordering::SeqCst), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn m12_a_lost_quorum_is_waited_for_once_and_told_to_all() {
        let (reads, rounds) = (Reads::default(), AtomicUsize::new(0));
        let round = || async {
            rounds.fetch_add(1, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_millis(5)).await;
            Err(Refusal::new(RefusalCode::NoQuorum, "a linearizable read", "none"))
        };
        let asked = (0..64).map(|number| reads.committed(source(number), AT, round));
        let refused = futures::future::join_all(asked).await;
        assert!(refused.iter().all(|outcome| outcome.as_ref().is_err_and(|refusal| refusal.code == RefusalCode::NoQuorum)));
        assert_eq!(rounds.load(Ordering::SeqCst), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn m12_a_source_spends_its_own_rate_and_nobody_elses() {
        let reads = Reads::default();
        let round = || async { Ok(()) };
        for _ in 0..OF_SOURCE.burst {
            assert_eq!(reads.committed(source(1), AT, round).await, Ok(()));
        }
        let refusal = reads.committed(source(1), AT, round).await.unwrap_err();
        assert_eq!((refusal.code, refusal.retry_after_ms), (RefusalCode::RateLimited, 50));
        assert_eq!(reads.committed(source(2), AT, round).await, Ok(()));
    }
}
