//! Tests of leaps of log time.

use dstack_protocol::limits::LOG_STEP_FREE_MS_MAX;

use super::*;
use crate::commands::beacon::{approved_until, leap};

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

impl World {
    fn log_time(&self) -> u64 {
        self.state().log_time.0 - T0
    }

    fn clocks(&mut self, at: u64) -> Option<RefusalCode> {
        self.beacon(&[T0 + at, T0 + at])
    }
}

#[test]
fn s7_clocks_of_a_majority_cannot_throw_log_time_years_ahead() {
    let mut w = World::formed(Rate::DEFAULT);
    for ahead in [DAY + 1000, 365 * DAY, 100 * 365 * DAY, u64::MAX / 4 - T0] {
        assert_eq!(w.clocks(ahead), Some(RefusalCode::ClockStep), "{ahead} ms");
        assert_eq!(w.log_time(), 0);
    }
    // Once corrected, the same clocks are accepted at once.
    assert_eq!(w.clocks(30_000), None);
    assert_eq!(w.log_time(), 30_000);
}

#[test]
fn s7_many_small_leaps_are_one_large_one() {
    let mut w = World::formed(Rate::DEFAULT);
    let mut now = 0;
    // Clocks that go on leaping get a day, and three seconds for each that log time takes in between.
    while w.clocks(now + 2 * HOUR).is_none() {
        now += 2 * HOUR;
    }
    assert_eq!(now, DAY);
    // Beacons as usual, for an hour.
    for _ in 0..120 {
        now += 30_000;
        assert_eq!(w.clocks(now), None);
    }
    assert_eq!(w.clocks(now + 4 * HOUR), Some(RefusalCode::ClockStep));
    assert_eq!(w.clocks(now + 3 * HOUR), None, "off for three hours after one");
    assert_eq!(w.clocks(now + 3 * HOUR + LOG_STEP_FREE_MS_MAX), None, "a missing leader is no leap");
}

#[test]
fn s7_a_cluster_that_was_off_for_a_year_goes_on_when_k_operators_say_so() {
    let mut w = World::formed(Rate::DEFAULT);
    let year = 365 * DAY;
    assert_eq!(w.clocks(year), Some(RefusalCode::ClockStep));
    let until = T0 + year + HOUR;
    let action = w.action(ActionKind::Resume, Object::Settings, until.to_be_bytes().to_vec());
    let action_id = action.id();
    assert_eq!(w.propose(action.clone(), 1), None);
    assert_eq!(w.clocks(year), Some(RefusalCode::ClockStep), "one operator is not k");
    let both = messages::approvals(&action, &operators()[..2]);
    assert_eq!(w.code(&Command::Governance(Entry::Approve { action_id, approvals: both })), None);
    assert_eq!(approved_until(w.state()), UnixMillis(until));
    assert_eq!(w.clocks(2 * year), Some(RefusalCode::ClockStep), "not further than they said");
    assert_eq!(w.clocks(year), None);
    assert_eq!(w.log_time(), year);
    assert!(leap(w.state(), UnixMillis(T0 + year + 2 * DAY)).is_err(), "the approval is used up");
    // A body that is not a timestamp is refused.
    let short = w.govern(ActionKind::Resume, Object::Settings, 1, vec![1; 7], 9);
    assert!(matches!(short, Some(RefusalCode::BadActionBody | RefusalCode::ActionExpired)), "{short:?}");
}
