//! Tests of the coordination of one key request.

use dstack_protocol::log::{Record, RecordKind};
use dstack_protocol::release::{Intent, KeyClass, Mode};
use dstack_protocol::{AppId, Generation};
use proptest::prelude::*;

use super::*;

const HEDGE_MS: u64 = 20;

fn plan(holders: u16, threshold: usize) -> Plan {
    Plan {
        threshold,
        holders: (1..=holders).map(NodeIndex).collect(),
        hedge_after: Duration::from_millis(HEDGE_MS),
        deadline: UnixMillis(100),
    }
}

fn receipt() -> Receipt {
    let intent = Intent {
        req_hash: [1; 32],
        evidence_hash: [2; 32],
        generation: Generation(0),
        mode: Mode::Client,
        coordinator: NodeIndex(0),
        beacon_pos: 0,
        app_id: AppId([3; 20]),
        key_requests: vec![(KeyClass::K256, [0; 32])],
    };
    let record = Record { pos: 7, log_time: UnixMillis(1), epoch: Epoch(1), kind: RecordKind::Intent, outcome: 0, body_hash: [0; 32] };
    Receipt { generation: Generation(0), intent, record, size: 8, log_root: [0; 32], path: vec![] }
}

fn partial(index: u16) -> Out {
    Out { index: NodeIndex(index), epoch: Epoch(1), kem: [0; 32], ct: vec![] }
}

fn refusal(code: RefusalCode) -> Refusal {
    Refusal::new(code, "a", "b")
}

fn run(plan: Plan, inputs: Vec<Input>) -> (Coordination, Vec<Effect>) {
    timed(plan, inputs.into_iter().map(|input| (1, input)))
}

/// Steps through `inputs`, each at its time.
fn timed(plan: Plan, inputs: impl IntoIterator<Item = (u64, Input)>) -> (Coordination, Vec<Effect>) {
    let mut out = Vec::new();
    let mut c = Coordination::begin(plan, &mut out);
    for (at, input) in inputs {
        c = c.step(UnixMillis(at), input, &mut out);
    }
    (c, out)
}

fn asks(out: &[Effect]) -> Vec<u16> {
    out.iter().filter_map(|effect| if let Effect::Ask(index) = effect { Some(index.0) } else { None }).collect()
}

fn goes(out: &[Effect]) -> Vec<u16> {
    out.iter().filter_map(|effect| if let Effect::Go(index, 7) = effect { Some(index.0) } else { None }).collect()
}

fn taken(index: u16) -> Input {
    Input::AskTaken(NodeIndex(index))
}

#[test]
fn asks_no_more_than_the_threshold_and_answers_with_it() {
    let (c, out) = timed(
        plan(5, 3),
        vec![
            (1, taken(2)),
            (1, taken(3)),
            (2, Input::Recorded(receipt())),
            (3, taken(1)),
            (4, Input::PartialArrived(partial(2))),
            (9, Input::Tick),
            (20, Input::PartialArrived(partial(1))),
            (21, Input::PartialArrived(partial(3))),
        ],
    );
    assert!(c.is_done());
    assert_eq!((asks(&out), goes(&out)), (vec![1, 2, 3], vec![2, 3, 1]), "who took the ask late is told to go late");
    assert!(matches!(out.last(), Some(Effect::Answer(answer)) if answer.outs.len() == 3));
}

#[test]
fn a_partial_that_stays_here_counts_and_is_not_in_the_answer() {
    let asked = vec![(1, taken(1)), (1, taken(2)), (2, Input::Recorded(receipt()))];
    for (first, second) in [
        (Input::PartialKept(NodeIndex(1), Epoch(1)), Input::PartialArrived(partial(2))),
        (Input::PartialArrived(partial(2)), Input::PartialKept(NodeIndex(1), Epoch(1))),
    ] {
        let inputs = asked.clone().into_iter().chain([(3, first), (4, second)]);
        let (c, out) = timed(plan(3, 2), inputs);
        assert!(c.is_done());
        assert!(matches!(out.last(), Some(Effect::Answer(answer)) if answer.outs == [partial(2)]));
    }
    // Inputs from a holder that was not asked are ignored, and so are duplicates.
    let strange = asked.into_iter().chain([
        (3, Input::PartialKept(NodeIndex(3), Epoch(1))),
        (4, Input::PartialKept(NodeIndex(1), Epoch(1))),
        (4, Input::PartialKept(NodeIndex(1), Epoch(1))),
    ]);
    assert!(!timed(plan(3, 2), strange).0.is_done());
}

#[test]
fn late_partials_are_hedged_once_the_delay_is_over_by_as_many_holders_as_are_missing() {
    let recorded =
        vec![(1, taken(1)), (1, taken(2)), (1, taken(3)), (10, Input::Recorded(receipt())), (12, Input::PartialArrived(partial(1)))];
    let (c, out) = timed(plan(7, 3), recorded);
    assert!(out.contains(&Effect::WakeAt(UnixMillis(10 + HEDGE_MS))));
    let mut out = Vec::new();
    let c = c.step(UnixMillis(10 + HEDGE_MS - 1), Input::Tick, &mut out);
    assert_eq!(out, vec![], "not yet");
    let c = c.step(UnixMillis(10 + HEDGE_MS), Input::Tick, &mut out);
    // Two partials are missing, so two more holders are asked at once: two silent holders cost one delay.
    let again = Effect::WakeAt(UnixMillis(10 + 2 * HEDGE_MS));
    assert_eq!(out, vec![Effect::Ask(NodeIndex(4)), Effect::Ask(NodeIndex(5)), again]);
    out.clear();
    let c = c.step(UnixMillis(31), taken(4), &mut out);
    let c = c.step(UnixMillis(31), taken(5), &mut out);
    assert_eq!(out, vec![Effect::Go(NodeIndex(4), 7), Effect::Go(NodeIndex(5), 7)]);
    // A slow holder's partial still counts. After each further delay more holders are asked, until none is left.
    let c = c.step(UnixMillis(32), Input::PartialArrived(partial(2)), &mut out);
    out.clear();
    let c = c.step(UnixMillis(50), Input::Tick, &mut out);
    assert_eq!(out, vec![Effect::Ask(NodeIndex(6)), Effect::WakeAt(UnixMillis(70))]);
    out.clear();
    let c = c.step(UnixMillis(70), Input::Tick, &mut out);
    assert_eq!(out, vec![Effect::Ask(NodeIndex(7))], "the last one: no further hedge");
    let c = c.step(UnixMillis(71), Input::PartialArrived(partial(5)), &mut out);
    assert!(c.is_done());
}

#[test]
fn a_holder_silent_since_the_ask_is_hedged_too() {
    let mut inputs = vec![(1, taken(1)), (1, Input::Recorded(receipt())), (2, Input::PartialArrived(partial(1)))];
    inputs.extend([(1 + HEDGE_MS, Input::Tick), (22, taken(3)), (23, Input::PartialArrived(partial(3)))]);
    let (c, out) = timed(plan(3, 2), inputs);
    assert!(c.is_done());
    assert_eq!((asks(&out), goes(&out)), (vec![1, 2, 3], vec![1, 3]));
}

#[test]
fn time_before_the_record_is_no_reason_to_hedge() {
    let (_, out) = timed(plan(5, 3), vec![(1, taken(1)), (90, Input::Tick)]);
    assert_eq!(asks(&out), vec![1, 2, 3]);
}

#[test]
fn no_go_before_the_intent_is_recorded() {
    let (_, out) = run(
        plan(5, 3),
        vec![taken(2), Input::AskRefused(NodeIndex(1), refusal(RefusalCode::Overloaded)), taken(4), Input::PartialArrived(partial(2))],
    );
    assert!(!out.iter().any(|e| matches!(e, Effect::Go(..) | Effect::Answer(_))));
    assert_eq!(asks(&out), vec![1, 2, 3, 4], "the next one takes the place of who refused, at once");
}

#[test]
fn a_holder_that_forgot_the_ask_is_asked_again() {
    let forgot = || Input::PartialRefused(NodeIndex(1), refusal(RefusalCode::IntentUnknown));
    let (c, out) = run(plan(3, 2), vec![taken(1), Input::Recorded(receipt()), forgot(), taken(1), taken(1)]);
    assert_eq!((asks(&out), goes(&out)), (vec![1, 2, 1], vec![1, 1]));
    let mut out = Vec::new();
    let _ = (0..GO_TRIES_MAX).fold(c, |c, _| c.step(UnixMillis(2), forgot(), &mut out).step(UnixMillis(2), taken(1), &mut out));
    assert_eq!(asks(&out).last(), Some(&3), "but not for ever");
}

#[test]
fn a_lost_holder_is_replaced_and_too_many_lost_explain_why() {
    let reason = |codes: [RefusalCode; 3]| {
        let refusals = (1..).zip(codes).map(|(index, code)| Input::PartialRefused(NodeIndex(index), refusal(code)));
        let (_, mut out) = run(plan(5, 3), [Input::Recorded(receipt())].into_iter().chain(refusals).collect());
        let Some(Effect::Refuse(reason)) = out.pop() else { panic!("{out:?}") };
        assert!(reason.expected.starts_with(RELAYED), "{reason}");
        reason
    };
    let (gone, revoked) = (RefusalCode::NotReady, RefusalCode::AppRevoked);
    assert_eq!(reason([gone, revoked, revoked]).code, revoked);
    assert_eq!(reason([RefusalCode::AppUnknown, revoked, revoked]).code, revoked);
    let doubted = reason([gone, revoked, gone]);
    assert!(doubted.code == RefusalCode::NotEnoughPartials && doubted.got.contains(revoked.text()), "{doubted}");
}

#[test]
fn a_holder_that_is_behind_is_asked_again_but_not_for_ever() {
    let behind = || Input::PartialRefused(NodeIndex(1), refusal(RefusalCode::NotYet));
    let inputs = [vec![taken(1), Input::Recorded(receipt())], (0..=GO_TRIES_MAX).map(|_| behind()).collect()].concat();
    let (_, out) = run(plan(3, 2), inputs);
    assert_eq!(out.iter().filter(|e| **e == Effect::Go(NodeIndex(1), 7)).count(), 1 + usize::from(GO_TRIES_MAX));
}

#[test]
fn the_deadline_ends_it_and_unknown_senders_do_not_count() {
    let mut out = Vec::new();
    let c = Coordination::begin(plan(3, 2), &mut out);
    let c = c.step(UnixMillis(1), Input::Recorded(receipt()), &mut out);
    let c = c.step(UnixMillis(1), Input::PartialArrived(partial(9)), &mut out);
    let c = c.step(UnixMillis(100), Input::Tick, &mut out);
    assert!(c.is_done());
    assert!(matches!(out.last(), Some(Effect::Refuse(r)) if r.code == RefusalCode::DeadlineExceeded));
}

#[test]
fn too_few_holders_are_refused_before_anything_is_recorded() {
    let (c, out) = run(plan(1, 2), vec![]);
    assert!(c.is_done());
    assert!(!out.contains(&Effect::Record));
}

fn of_epoch(index: u16, epoch: u64) -> Input {
    Input::PartialArrived(Out { epoch: Epoch(epoch), ..partial(index) })
}

/// The effects of `inputs` once holders 1 and 2 of three were told to go, and the holders and epochs in the answer.
fn across_a_switch(inputs: impl IntoIterator<Item = (u64, Input)>) -> (Vec<Effect>, Vec<(u16, u64)>) {
    let (_, out) = timed(plan(3, 2), [taken(1), taken(2), Input::Recorded(receipt())].map(|input| (1, input)).into_iter().chain(inputs));
    let Some(Effect::Answer(answer)) = out.last() else { panic!("{out:?}") };
    let partials = answer.outs.iter().map(|one| (one.index.0, one.epoch.0)).collect();
    (out, partials)
}

#[test]
fn a_holder_of_an_older_epoch_is_asked_again_after_growing_pauses() {
    let behind = [(2, of_epoch(1, 1)), (2, of_epoch(2, 2)), (3, Input::Tick), (4, Input::Tick), (5, of_epoch(1, 1)), (6, Input::Tick)];
    let (out, partials) = across_a_switch(behind.into_iter().chain([(7, Input::Tick), (8, of_epoch(1, 2))]));
    assert_eq!((partials, asks(&out), goes(&out)), (vec![(1, 2), (2, 2)], vec![1, 2], vec![1, 2, 1, 1]));
    assert!([3, 7].iter().all(|at| out.contains(&Effect::WakeAt(UnixMillis(*at)))));
}

#[test]
fn the_coordinators_own_partial_counts_for_its_epoch_only() {
    let own = |epoch| Input::PartialKept(NodeIndex(1), Epoch(epoch));
    let (out, partials) = across_a_switch([(2, own(1)), (2, of_epoch(2, 2)), (3, Input::Tick), (4, own(2))]);
    assert_eq!((partials, goes(&out)), (vec![(2, 2)], vec![1, 2, 1]));
}

#[test]
fn an_invented_epoch_costs_one_hedging_delay() {
    for lie in [0, u64::MAX] {
        let inputs = [(2, of_epoch(1, 1)), (2, of_epoch(2, lie)), (1 + HEDGE_MS, Input::Tick), (22, taken(3)), (23, of_epoch(3, 1))];
        assert_eq!(across_a_switch(inputs).1, [(1, 1), (3, 1)]);
    }
}

proptest! {
    /// For any inputs in any order there is at most one end, no effect after it, and no `go` before the record.
    #[test]
    fn ends_at_most_once(script in proptest::collection::vec((0u8..7, 1u16..6, 0u64..9), 0..40)) {
        let mut out = Vec::new();
        let mut c = Coordination::begin(plan(5, 3), &mut out);
        let mut recorded = false;
        let mut now = UnixMillis(1);
        for (what, who, passed) in script {
            now = now.plus_ms(passed);
            let before = out.len();
            let input = match what {
                0 => { recorded = true; Input::Recorded(receipt()) }
                1 => Input::AskRefused(NodeIndex(who), refusal(RefusalCode::Overloaded)),
                2 => of_epoch(who, passed % 2),
                3 => Input::PartialRefused(NodeIndex(who), refusal(RefusalCode::NotYet)),
                4 => Input::PartialRefused(NodeIndex(who), refusal(RefusalCode::AppRevoked)),
                5 => taken(who),
                _ => Input::Tick,
            };
            let was_done = c.is_done();
            c = c.step(now, input, &mut out);
            if was_done { prop_assert_eq!(out.len(), before); }
            if !recorded { prop_assert!(!out.iter().any(|e| matches!(e, Effect::Go(..)))); }
        }
        let ends = out.iter().filter(|e| matches!(e, Effect::Answer(_) | Effect::Refuse(_))).count();
        prop_assert!(ends <= 1);
        if let Some(Effect::Answer(answer)) = out.last() {
            prop_assert!(answer.outs.len() == 3 && answer.outs.iter().all(|one| one.epoch == answer.outs[0].epoch));
        }
        prop_assert_eq!(ends == 1, c.is_done());
    }

    /// If any `t` holders answer, the release is served after at most one hedging delay.
    #[test]
    fn enough_honest_holders_serve_after_at_most_one_delay(n in 2u16..8, t in 1usize..6, silent in proptest::collection::vec(any::<bool>(), 8)) {
        let honest = |index: &NodeIndex| !silent[usize::from(index.0)];
        let plan = Plan { deadline: UnixMillis(10_000), ..plan(n, t) };
        let answering = plan.holders.iter().filter(|index| honest(index)).count();
        // All holders of the first round may be silent, because the missing partials are requested together.
        let first_enough = plan.holders.iter().take(t).filter(|index| !honest(index)).count();
        let spare_honest = plan.holders.iter().skip(t).take(first_enough).all(honest);
        prop_assume!(answering >= t && spare_honest);
        let mut queue = Vec::new();
        let mut c = Coordination::begin(plan, &mut queue).step(UnixMillis(1), Input::Recorded(receipt()), &mut queue);
        let mut now = UnixMillis(1);
        while !c.is_done() {
            let effects = std::mem::take(&mut queue);
            let idle = !effects.iter().any(|effect| matches!(effect, Effect::Ask(who) | Effect::Go(who, _) if honest(who)));
            for effect in effects {
                c = match effect {
                    Effect::Ask(who) if honest(&who) => c.step(now, Input::AskTaken(who), &mut queue),
                    Effect::Go(who, _) if honest(&who) => c.step(now, Input::PartialArrived(partial(who.0)), &mut queue),
                    _ => c,
                };
            }
            if idle && !c.is_done() {
                now = now.plus_ms(HEDGE_MS);
                prop_assert!(now <= UnixMillis(1 + HEDGE_MS), "a second delay");
                c = c.step(now, Input::Tick, &mut queue);
            }
        }
        prop_assert!(matches!(queue.last(), Some(Effect::Answer(_))));
    }
}
