//! Hedging delay, estimated from recent holder latency.
//!
//! A coordinator asks further holders after a delay that nearly every answer stays under. As in a retransmission timer, the delay is the
//! smoothed mean plus four mean deviations.
//!
//! Never: reads a clock; the caller reports each latency.
//! Source: ADR 0015; RFC 6298 §2.

use std::time::Duration;

/// Lower bound. With a shorter delay, a scheduler pause would cause a needless evaluation.
pub const HEDGE_AFTER_MIN: Duration = Duration::from_millis(50);
/// Upper bound, and thus the longest that one silent holder can delay a release.
pub const HEDGE_AFTER_MAX: Duration = Duration::from_millis(500);
/// The delay before the first sample.
pub const HEDGE_AFTER_FIRST: Duration = Duration::from_millis(100);

const _: () = assert!(HEDGE_AFTER_MIN.as_millis() < HEDGE_AFTER_FIRST.as_millis());
const _: () = assert!(HEDGE_AFTER_FIRST.as_millis() < HEDGE_AFTER_MAX.as_millis());

/// Moving estimate of the time from `go` to a holder's partial.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HedgingDelay {
    estimate: Option<Estimate>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Estimate {
    mean: Duration,
    deviation: Duration,
}

impl HedgingDelay {
    /// Adds a sample. It is capped at the longest delay, which limits the influence of a deliberately slow holder.
    pub fn record(&mut self, took: Duration) {
        let took = took.min(HEDGE_AFTER_MAX);
        self.estimate = Some(match self.estimate {
            None => Estimate { mean: took, deviation: took / 2 },
            Some(Estimate { mean, deviation }) => {
                Estimate { mean: (mean * 7 + took) / 8, deviation: (deviation * 3 + took.abs_diff(mean)) / 4 }
            }
        });
    }

    /// How long to wait for partials before another holder is asked.
    #[must_use]
    pub fn current(&self) -> Duration {
        let Some(Estimate { mean, deviation }) = self.estimate else { return HEDGE_AFTER_FIRST };
        (mean + deviation * 4).clamp(HEDGE_AFTER_MIN, HEDGE_AFTER_MAX)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn after(times: impl IntoIterator<Item = u32>) -> Duration {
        let mut delay = HedgingDelay::default();
        times.into_iter().for_each(|ms| delay.record(MS * ms));
        delay.current()
    }

    #[test]
    fn fast_holders_are_given_the_least_time_and_slow_ones_the_most() {
        assert_eq!(after([]), HEDGE_AFTER_FIRST);
        assert_eq!(after([2; 50]), HEDGE_AFTER_MIN);
        assert_eq!(after([9_000; 50]), HEDGE_AFTER_MAX);
    }

    #[test]
    fn a_loaded_cluster_is_given_more_time_than_nearly_every_answer_takes() {
        // With latencies spread evenly from 60 to 140 ms, a fixed delay of 100 ms would hedge half of the releases.
        let times: Vec<u32> = (0..400).map(|at| 60 + at * 37 % 81).collect();
        let delay = after(times.iter().copied());
        let late = times.iter().filter(|ms| MS * **ms > delay).count();
        assert!(late * 20 <= times.len(), "{late} of {} answers are later than {delay:?}", times.len());
        assert!(delay <= MS * 260, "{delay:?}");
    }

    #[test]
    fn it_forgets_a_bad_minute() {
        assert!(after([400; 20]) > MS * 380);
        assert_eq!(after([400; 20].into_iter().chain([2; 60])), HEDGE_AFTER_MIN);
    }

    proptest! {
        #[test]
        fn the_delay_stays_between_its_bounds(times in proptest::collection::vec(any::<u64>(), 0..50)) {
            let mut delay = HedgingDelay::default();
            for nanoseconds in times {
                delay.record(Duration::from_nanos(nanoseconds));
                prop_assert!((HEDGE_AFTER_MIN..=HEDGE_AFTER_MAX).contains(&delay.current()));
            }
        }
    }
}
