//! Plausibility check of the wall clock against log time, extrapolated by the monotonic clock.
//!
//! A host can set a guest's wall clock, but hardly its monotonic one. Recent beacons define a line of log time over monotonic time, and a
//! node whose wall clock leaves that line signs no reading.
//!
//! In three cases there is no line, and the node must sign anyway: the process just started, it is catching up with the log, or all clocks
//! were wrong and have been corrected. Then only `apply` bounds each step. It cannot bound an endless series of small steps, so a deviating
//! clock is signed only as long as log time has not run far ahead of the monotonic clock.
//!
//! Source: threshold.md §2.6 "Beacons and log time".

use std::time::Duration;

use dstack_protocol::UnixMillis;
use dstack_protocol::limits::{BEACON_EVERY_MS, CLOCK_SKEW_MS_MAX};
use tokio::time::Instant;

/// Log time that goes as fast as the monotonic clock for this long is running, not being caught up with.
const STEADY: Duration = Duration::from_secs(60);
/// Tolerance between two beacons, in addition to an eighth of their distance: clocks differ, and readings take time.
const SLACK: Duration = Duration::from_secs(5);
/// Two beacons that were seen as far apart as they were made, within this, were both seen when they were new.
const TIMELY: Duration = Duration::from_secs(2);
/// Without a beacon for this long nothing is known of log time any more.
const STALLED: Duration = Duration::from_secs(300);

/// How far log time may run ahead of the monotonic clock while a clock that is off is signed: a day, and three times what passed since, as in
/// `apply`.
const AHEAD: (Duration, u32) = (Duration::from_secs(86_400), 3);

#[derive(Debug, Clone, Copy)]
struct Mark {
    pos: u64,
    log_time: UnixMillis,
    at: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct ClockReference {
    latest: Option<Mark>,
    /// Whether the latest beacon was new when it was first seen.
    is_timely: bool,
    /// The beacon from which log time has advanced steadily.
    run: Option<Mark>,
    /// A beacon on the line.
    line: Option<Mark>,
    /// The latest beacon when a clock that is off was first signed for want of a line. Forgotten once the clock is right.
    lenient: Option<Mark>,
}

impl ClockReference {
    /// Records the latest beacon. `wall` is this node's wall clock at that moment.
    pub(super) fn note(&mut self, pos: u64, log_time: UnixMillis, wall: UnixMillis, at: Instant) {
        let mark = Mark { pos, log_time, at };
        if let Some(latest) = self.latest.filter(|latest| latest.pos != pos) {
            self.is_timely = Duration::from_millis(log_time.since(latest.log_time)).abs_diff(at.duration_since(latest.at)) <= TIMELY;
        }
        match self.latest.replace(mark) {
            Some(latest) if latest.pos == pos => {
                self.latest = Some(latest);
                return;
            }
            Some(latest) if at.duration_since(latest.at) > STALLED => (self.run, self.line) = (None, None),
            _ => {}
        }
        // A clock that is right at first sight stays the measure; later ones are taken from a steady run alone, else log time and the wall
        // clocks of several hosts could creep ahead together.
        if self.line.is_none() && log_time.0.abs_diff(wall.0) <= CLOCK_SKEW_MS_MAX / 2 {
            self.line = Some(mark);
        }
        let Some(run) = self.run else {
            self.run = Some(mark);
            return;
        };
        let (logged, passed) = (Duration::from_millis(log_time.since(run.log_time)), at.duration_since(run.at));
        if logged.abs_diff(passed) > SLACK + passed / 8 {
            self.run = Some(mark);
        } else if passed >= STEADY {
            (self.run, self.line) = (Some(mark), Some(mark));
        }
    }

    /// The extrapolated log time at `at`, or `None` without a line.
    pub(super) fn expected(&self, at: Instant) -> Option<UnixMillis> {
        self.latest.filter(|latest| at.duration_since(latest.at) <= STALLED)?;
        let line = self.line?;
        Some(line.log_time.plus_ms(millis(at.duration_since(line.at))))
    }

    /// `wall` minus log time, without the age of the latest beacon. Where that age is unknown, the clock gets the benefit of the doubt.
    pub(super) fn skew_ms(&self, wall: UnixMillis, at: Instant) -> Option<i64> {
        let latest = self.latest?;
        let skew = wall.0.checked_signed_diff(latest.log_time.plus_ms(millis(at.duration_since(latest.at))).0)?;
        Some(if self.is_timely { skew } else { skew - skew.clamp(0, BEACON_EVERY_MS.cast_signed()) })
    }

    /// Returns the expected time if `wall` must not be signed for the next beacon.
    pub(super) fn deviates(&mut self, wall: UnixMillis, at: Instant) -> Option<UnixMillis> {
        let is_off = |expected: UnixMillis| expected.0.abs_diff(wall.0) > CLOCK_SKEW_MS_MAX;
        if let Some(expected) = self.expected(at) {
            return Some(expected).filter(|expected| is_off(*expected));
        }
        let latest = self.latest?;
        let running = latest.log_time.plus_ms(millis(at.duration_since(latest.at)));
        if !is_off(running) {
            self.lenient = None;
            return None;
        }
        let since = *self.lenient.get_or_insert(latest);
        let may_run = AHEAD.0 + at.duration_since(since.at) * AHEAD.1;
        (latest.log_time.since(since.log_time) > millis(may_run)).then_some(running)
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: UnixMillis = UnixMillis(1_800_000_000_000);
    const HOUR_MS: u64 = 3_600_000;

    /// Beacons each 30 s, from `from_s` to `to_s` by the monotonic clock; log time and wall clock are ahead of it by as much.
    fn run(clock_reference: &mut ClockReference, start: Instant, (from_s, to_s): (u64, u64), log_ahead_ms: u64, wall_ahead_ms: u64) {
        for s in (from_s..=to_s).step_by(30) {
            let at = |ahead_ms| T0.plus_ms(s * 1000 + ahead_ms);
            clock_reference.note(s, at(log_ahead_ms), at(wall_ahead_ms), start + Duration::from_secs(s));
        }
    }

    fn ahead_ms(clock_reference: &ClockReference, start: Instant, s: u64) -> Option<u64> {
        clock_reference.expected(start + Duration::from_secs(s)).map(|expected| expected.since(T0.plus_ms(s * 1000)))
    }

    #[test]
    fn a_right_clock_is_a_measure_at_once_and_a_wrong_one_learns_from_a_running_log() {
        let start = Instant::now();
        let mut right = ClockReference::default();
        assert_eq!(ahead_ms(&right, start, 0), None);
        run(&mut right, start, (0, 0), 0, 20_000);
        assert_eq!(ahead_ms(&right, start, 17), Some(0));
        let mut wrong = ClockReference::default();
        run(&mut wrong, start, (0, 30), 0, HOUR_MS);
        assert_eq!(ahead_ms(&wrong, start, 31), None, "log time may be old, and this clock right");
        run(&mut wrong, start, (60, 60), 0, HOUR_MS);
        assert_eq!(ahead_ms(&wrong, start, 61), Some(0));
    }

    #[test]
    fn skew_does_not_contain_the_age_of_the_beacon() {
        let start = Instant::now();
        let skew =
            |reference: &ClockReference, s: u64, wall_ms: u64| reference.skew_ms(T0.plus_ms(wall_ms), start + Duration::from_secs(s));
        let mut reference = ClockReference::default();
        assert_eq!(skew(&reference, 0, 0), None);
        // The node starts 20 s after a beacon.
        reference.note(0, T0, T0.plus_ms(20_000), start + Duration::from_secs(20));
        assert_eq!([25_000, 225_000, 0].map(|wall_ms| skew(&reference, 25, wall_ms)), [Some(0), Some(190_000), Some(-5000)]);
        run(&mut reference, start, (30, 60), 0, 0);
        assert_eq!([89_000, 99_000, 69_000].map(|wall_ms| skew(&reference, 89, wall_ms)), [Some(0), Some(10_000), Some(-20_000)]);
    }

    #[test]
    fn a_log_that_is_caught_up_with_is_no_measure() {
        let start = Instant::now();
        let mut clock_reference = ClockReference::default();
        // A day of beacons within a second, then the present.
        for number in 0..100u64 {
            clock_reference.note(
                number,
                T0.plus_ms(number * 900_000),
                T0.plus_ms(200 * 900_000),
                start + Duration::from_millis(number * 10),
            );
        }
        assert_eq!(clock_reference.expected(start + Duration::from_secs(1)), None);
    }

    #[test]
    fn clocks_that_were_all_wrong_and_are_set_right_are_signed_again_after_a_while() {
        let start = Instant::now();
        let mut clock_reference = ClockReference::default();
        run(&mut clock_reference, start, (0, 600), 0, 0);
        // All clocks of the cluster were an hour slow. Set right, none of them is on the line, so no beacon is made.
        assert_eq!(ahead_ms(&clock_reference, start, 890), Some(0));
        assert_eq!(ahead_ms(&clock_reference, start, 901), None);
        run(&mut clock_reference, start, (930, 930), HOUR_MS, HOUR_MS);
        assert_eq!(ahead_ms(&clock_reference, start, 931), Some(HOUR_MS), "the old line is forgotten");
    }

    #[test]
    fn log_time_and_wall_clocks_cannot_creep_ahead_together() {
        let start = Instant::now();
        let mut clock_reference = ClockReference::default();
        run(&mut clock_reference, start, (0, 120), 0, 0);
        // Every second a beacon, a minute later than the one before, with the wall clock beside it.
        for step in 1..=120u64 {
            let at = T0.plus_ms(120_000 + step * 60_000);
            clock_reference.note(1000 + step, at, at, start + Duration::from_secs(120 + step));
        }
        assert_eq!(ahead_ms(&clock_reference, start, 240), Some(0));
    }

    /// The clock of a node that restarted is years ahead, and the leader makes a beacon each second, ten minutes after the one before: a step that
    /// costs nothing in `apply`, and no line to be seen.
    #[test]
    fn s7_small_steps_without_end_get_no_signature_of_a_clock_that_is_off() {
        let start = Instant::now();
        let mut clock_reference = ClockReference::default();
        let wrong = T0.plus_ms(10 * 365 * 24 * HOUR_MS);
        let mut signed = 0;
        for step in 0..5000u64 {
            let at = start + Duration::from_secs(step);
            clock_reference.note(step, T0.plus_ms(step * 600_000), wrong, at);
            signed += u64::from(clock_reference.deviates(wrong, at).is_none());
        }
        // A day, and three seconds more for each that passed.
        assert!((140..=150).contains(&signed), "{signed}");
        // Set right, the clock is signed again.
        let (at, now) = (start + Duration::from_secs(5000), T0.plus_ms(4999 * 600_000 + 1000));
        assert_eq!(clock_reference.deviates(now, at), None);
    }

    #[test]
    fn after_a_week_without_the_cluster_right_clocks_are_signed() {
        let start = Instant::now();
        let mut clock_reference = ClockReference::default();
        let now = T0.plus_ms(7 * 24 * HOUR_MS);
        clock_reference.note(1, T0, now, start);
        // Until operators allowed the step, however long that takes.
        for minute in 0..600 {
            assert_eq!(clock_reference.deviates(now, start + Duration::from_secs(minute * 60)), None);
        }
        let at = start + Duration::from_secs(36_000);
        clock_reference.note(2, now, now, at);
        assert_eq!(clock_reference.deviates(now, at), None);
        assert!(clock_reference.deviates(T0, at).is_some());
    }
}
