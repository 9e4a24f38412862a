//! Cache of quotes for external callers.
//!
//! Owns: making one quote at a time and sharing it among all callers.
//! Never: caches a quote over data that a caller chose, so the number of entries is bounded.
//!
//! A machine has one quote device, and the app needs it. The external port serves the same to everyone: the event log, and proofs of the
//! app's public keys.

use std::sync::Arc;
use std::time::Duration;

use dstack_tee::{Quote, TeeError};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Lifetime of a cached quote.
const QUOTE_LIFETIME: Duration = Duration::from_secs(30);
/// Lifetime of a cached failure; short, since the device may recover.
const FAILURE_LIFETIME: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct QuoteCache(Arc<Mutex<Vec<Entry>>>);

#[derive(Debug)]
struct Entry {
    report_data: [u8; 64],
    made: Instant,
    outcome: Result<Quote, TeeError>,
}

impl Entry {
    fn is_fresh(&self) -> bool {
        self.made.elapsed() < if self.outcome.is_ok() { QUOTE_LIFETIME } else { FAILURE_LIFETIME }
    }
}

impl QuoteCache {
    /// The cached quote over `report_data`, or a new one from `make`.
    pub async fn get(
        &self,
        report_data: [u8; 64],
        make: impl Future<Output = Result<Quote, TeeError>> + Send + 'static,
    ) -> Result<Quote, TeeError> {
        let shared = Arc::clone(&self.0);
        // A separate task: a caller that disconnects must not release the lock while the device still works for it.
        let asked = tokio::spawn(async move {
            let mut all = shared.lock().await;
            all.retain(Entry::is_fresh);
            if let Some(kept) = all.iter().find(|kept| kept.report_data == report_data) {
                return kept.outcome.clone();
            }
            let outcome = make.await;
            all.push(Entry { report_data, made: Instant::now(), outcome: outcome.clone() });
            outcome
        });
        match asked.await {
            Ok(outcome) => outcome,
            Err(failed) => std::panic::resume_unwind(failed.into_panic()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::Semaphore;
    use tokio::task::JoinSet;

    use super::*;

    /// A device that makes only as many quotes as the test permits, and counts them.
    struct Slow {
        begun: AtomicUsize,
        may: Semaphore,
    }

    impl Slow {
        fn new() -> Arc<Self> {
            Arc::new(Self { begun: AtomicUsize::new(0), may: Semaphore::new(0) })
        }

        fn quote(self: &Arc<Self>, fails: bool) -> impl Future<Output = Result<Quote, TeeError>> + Send + 'static {
            let device = Arc::clone(self);
            async move {
                let number = u8::try_from(device.begun.fetch_add(1, Ordering::SeqCst)).unwrap();
                device.may.acquire().await.unwrap().forget();
                let quote = Quote { quote: vec![number], event_log: String::new(), vm_config: String::new() };
                if fails { Err(TeeError::NoGuests) } else { Ok(quote) }
            }
        }
    }

    async fn grow_old(shared: &QuoteCache, by: Duration) {
        shared.0.lock().await.iter_mut().for_each(|kept| kept.made = kept.made.checked_sub(by).unwrap());
    }

    #[tokio::test]
    async fn a_crowd_costs_one_quote() {
        let (shared, device) = (Arc::new(QuoteCache::default()), Slow::new());
        let mut crowd = JoinSet::new();
        for _ in 0..100 {
            let (shared, device) = (Arc::clone(&shared), Arc::clone(&device));
            crowd.spawn(async move { shared.get([1; 64], device.quote(false)).await.unwrap().quote });
        }
        device.may.add_permits(100);
        assert!(crowd.join_all().await.iter().all(|quote| *quote == [0]));
        // Other data is another quote; a later caller gets a new one.
        assert_eq!(shared.get([2; 64], device.quote(false)).await.unwrap().quote, [1]);
        assert_eq!(shared.get([1; 64], device.quote(false)).await.unwrap().quote, [0]);
        grow_old(&shared, QUOTE_LIFETIME).await;
        assert_eq!(shared.get([1; 64], device.quote(false)).await.unwrap().quote, [2]);
        assert_eq!(shared.0.lock().await.len(), 1, "old ones are forgotten");
    }

    #[tokio::test]
    async fn callers_that_hang_up_cost_no_more() {
        let (shared, device) = (QuoteCache::default(), Slow::new());
        for _ in 0..50 {
            let impatient = tokio::time::timeout(Duration::from_millis(1), shared.get([1; 64], device.quote(false)));
            assert!(impatient.await.is_err());
        }
        device.may.add_permits(50);
        assert_eq!(shared.get([1; 64], device.quote(false)).await.unwrap().quote, [0]);
        assert_eq!(device.begun.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn a_failing_device_is_not_asked_by_each_caller_and_may_recover() {
        let (shared, device) = (QuoteCache::default(), Slow::new());
        device.may.add_permits(50);
        for _ in 0..3 {
            assert_eq!(shared.get([1; 64], device.quote(true)).await, Err(TeeError::NoGuests));
        }
        assert_eq!(device.begun.load(Ordering::SeqCst), 1);
        grow_old(&shared, FAILURE_LIFETIME).await;
        assert!(shared.get([1; 64], device.quote(false)).await.is_ok());
    }
}
