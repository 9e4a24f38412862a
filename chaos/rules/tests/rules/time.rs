//! Tests of rules 9 and 10.

use dstack_protocol::Seat;
use dstack_protocol::governance::ActionKind::{Revoke, SetAppPolicy, Unrevoke};
use dstack_protocol::log::RecordKind;
use dstack_protocol::release::Mode;
use dstack_rules::{Answer, Call, Event};

use crate::run::{BEGAN_MS, contrast, failed, propose, release};

#[test]
fn log_time_moves_forwards_by_the_readings_of_t_nodes() {
    contrast(9, "back", [5, 4], |run, ms| {
        run.advance(5);
        run.beacon(ms, &[(1, 4), (2, 4)]);
    });
    contrast(9, "1 readings", [5, 6], |run, ms| run.beacon(ms, &[(1, 4), (2, 6), (3, 5)]));
    contrast(9, "0 readings", [0, 1], |run, ms| {
        run.log_time_ms = ms;
        run.leaf(RecordKind::Checkpoint, 0, vec![]);
    });
}

#[test]
fn t_clocks_have_shown_each_log_time() {
    for values in [[(None, 2), (None, 1)], [(Some(Seat(3)), 1), (Some(Seat(3)), 0)]] {
        contrast(9, "1 clocks", values, |run, (liar, fast)| {
            run.history.liar = liar;
            for offset_ms in [60_000, 0] {
                run.now_ms += 1000;
                run.push((1..=fast).map(|seat| Event::Clock { node: Seat(seat), offset_ms }));
            }
            run.advance(BEGAN_MS + 62_000);
        });
    }
}

#[test]
fn operations_after_the_grace_period_are_served() {
    let served = || Some(Answer::Size(1));
    for (detail, bad) in [("no operation", (9, served())), ("never", (10, None)), ("NO_QUORUM", (10, Some(failed("NO_QUORUM"))))] {
        for good in [((10, served()), None), (bad.clone(), Some(Event::Equivocation))] {
            contrast(10, detail, [good, (bad.clone(), None)], |run, ((at_ms, answer), meanwhile)| {
                run.push([Event::Calm { grace_ms: 10 }]);
                run.ask(Call::Read, failed("NO_LEADER"));
                run.now_ms = at_ms;
                let op = run.call(Call::Read);
                run.push(meanwhile.into_iter().chain(answer.map(|answer| Event::Returned { op, answer })));
            });
        }
    }
}

#[test]
fn only_a_revocation_in_force_excuses_a_refusal() {
    contrast(10, "APP_REVOKED", [SetAppPolicy, Unrevoke], |run, kind| {
        run.govern(&propose(Revoke, 0, &[1]));
        run.govern(&propose(kind, 1, &[1, 2]));
        run.push([Event::Calm { grace_ms: 0 }]);
        run.ask(release(Mode::Client), failed("APP_REVOKED"));
    });
}
