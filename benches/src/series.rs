//! Load generator with an open or a closed loop, and the histogram of its latencies.
//!
//! In the open loop each request has its time in a fixed schedule, and its latency counts from that time. A stalled server therefore shows
//! in every request that it delays, and not only in the one that was in flight (coordinated omission).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dstack_traffic::load::{CLIENT_RATE, Sample};
use hdrhistogram::Histogram;
use tokio::time::{Instant, sleep_until};

/// How late a timer may fire without that counting as latency.
const TIMER_STEP: Duration = Duration::from_millis(2);
/// The failure of a request that was due, but found no free client in time.
const NOT_SENT: &str = "not sent";

/// When the requests of a series start.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Requests a second. With `None`, each client sends its next request when it has an answer.
    pub rate: Option<u32>,
    pub requests: u64,
    /// No request starts after this time.
    pub patience: Duration,
}

impl Plan {
    /// Requests for `time`. An open loop that falls behind gets as long again to send them.
    #[must_use]
    pub fn lasting(time: Duration, rate: Option<u32>) -> Self {
        match rate {
            Some(per_second) => Self { rate, requests: (time.as_secs_f64() * f64::from(per_second)).ceil() as u64, patience: 2 * time },
            None => Self { rate, requests: u64::MAX, patience: time },
        }
    }
}

/// The results of one series.
#[derive(Debug)]
pub struct Series {
    /// In µs, to three digits. A failed request counts with the time until its failure.
    latencies: Histogram<u64>,
    served: u64,
    /// The number of failed requests by error code.
    pub failures: BTreeMap<&'static str, u64>,
    /// Wall time of the whole series.
    pub took: Duration,
}

impl Series {
    /// The series of requests that all succeeded.
    pub fn of(latencies: impl IntoIterator<Item = Duration>, took: Duration) -> Self {
        Self::with_turns(latencies, Duration::ZERO, took)
    }

    /// The series of a [`dstack_traffic::load::Load`]. Its clients skip their turns while they wait, and those count as delayed.
    pub fn of_samples<'a>(samples: impl IntoIterator<Item = &'a Sample>, took: Duration) -> Self {
        Self::with_turns(samples.into_iter().map(|sample| sample.took), Duration::from_secs(1) / CLIENT_RATE, took)
    }

    fn with_turns(latencies: impl IntoIterator<Item = Duration>, interval: Duration, took: Duration) -> Self {
        let mut series = Self { latencies: Histogram::new(3).unwrap(), served: 0, failures: BTreeMap::new(), took };
        for latency in latencies {
            series.latencies.record_correct(micros(latency), micros(interval)).unwrap();
            series.served += 1;
        }
        series
    }

    fn fail(&mut self, code: &'static str, count: u64) {
        *self.failures.entry(code).or_default() += count;
    }

    /// The number of successful requests.
    #[must_use]
    pub fn served(&self) -> u64 {
        self.served
    }

    /// The number of failed requests.
    #[must_use]
    pub fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    /// Latency that `percent` of the requests do not exceed.
    #[must_use]
    pub fn percentile(&self, percent: f64) -> Duration {
        Duration::from_micros(self.latencies.value_at_percentile(percent))
    }

    /// Successful requests per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        self.served() as f64 / self.took.as_secs_f64()
    }
}

/// Sends the requests of `plan`. Each client has one in flight at a time.
pub async fn run<C, F, R>(clients: Vec<C>, plan: Plan, request: F) -> Series
where
    C: Send + 'static,
    F: Fn(C) -> R + Clone + Send + 'static,
    R: Future<Output = (C, Result<(), &'static str>)> + Send,
{
    let (taken, begun) = (Arc::new(AtomicU64::new(0)), Instant::now());
    let one = |mut client: C| {
        let (taken, request) = (Arc::clone(&taken), request.clone());
        let next = move || (begun.elapsed() < plan.patience).then(|| taken.fetch_add(1, Ordering::Relaxed));
        tokio::spawn(async move {
            let mut series = Series::of([], Duration::ZERO);
            while let Some(number) = next().filter(|number| *number < plan.requests) {
                let (began, outcome) = (await_turn(begun, number, plan.rate).await, request(client).await);
                client = outcome.0;
                series.latencies.record(micros(began.elapsed())).unwrap();
                match outcome.1 {
                    Ok(()) => series.served += 1,
                    Err(code) => series.fail(code, 1),
                }
            }
            series
        })
    };
    let (tasks, mut all) = (clients.into_iter().map(one).collect::<Vec<_>>(), Series::of([], Duration::ZERO));
    for task in tasks {
        let series = task.await.unwrap();
        all.latencies.add(series.latencies).unwrap();
        all.served += series.served;
        series.failures.into_iter().for_each(|(code, count)| all.fail(code, count));
    }
    let missed = plan.requests.saturating_sub(taken.load(Ordering::Relaxed));
    if plan.rate.is_some() && missed > 0 {
        all.fail(NOT_SENT, missed);
    }
    let scheduled = plan.rate.map_or(Duration::ZERO, |rate| Duration::from_secs(plan.requests) / rate);
    Series { took: begun.elapsed().max(scheduled), ..all }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap()
}

/// Waits until request `number` is due, and returns the time from which its latency counts.
async fn await_turn(begun: Instant, number: u64, rate: Option<u32>) -> Instant {
    let Some(due) = rate.map(|rate| begun + Duration::from_secs(number) / rate) else { return Instant::now() };
    if due <= Instant::now() {
        return due;
    }
    sleep_until(due).await;
    Instant::now().min(due + TIMER_STEP)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALL: Duration = Duration::from_millis(300);

    /// One client of a server that stalls at the first request, and answers all others at once.
    async fn stalled(rate: Option<u32>, patience: Duration) -> Series {
        let request = async |is_first| {
            if is_first {
                tokio::time::sleep(STALL).await;
            }
            (false, Ok(()))
        };
        run(vec![true], Plan { rate, requests: 100, patience }, request).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_counts_for_every_request_that_was_due_meanwhile() {
        // The median request is due after 50 ms, and waits for the rest of the stall.
        let open = stalled(Some(1000), Duration::from_secs(60)).await;
        assert!(open.served() == 100 && open.percentile(50.0) >= Duration::from_millis(240), "{open:?}");
        assert!(stalled(None, Duration::from_secs(60)).await.percentile(50.0) < Duration::from_millis(240));
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_were_due_and_never_sent_are_failures() {
        let series = stalled(Some(1000), STALL).await;
        assert!(series.served() <= 1 && series.failures == [(NOT_SENT, 100 - series.served())].into(), "{series:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_open_loop_keeps_its_schedule_and_counts_over_all_clients() {
        let plan = Plan { patience: Duration::from_secs(60), ..Plan::lasting(Duration::from_millis(100), Some(100)) };
        let series = run(vec![0, 1, 2], plan, async |client| (client, if client == 2 { Err("no") } else { Ok(()) })).await;
        assert_eq!(series.served() + series.failures.values().sum::<u64>(), 10);
        assert!(series.took >= Duration::from_millis(100));
    }
}
