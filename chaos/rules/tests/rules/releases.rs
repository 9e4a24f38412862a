//! Tests of rules 4 to 7, and of the order of releases in rule 8.

use dstack_protocol::ceremony::MessageKind;
use dstack_protocol::governance::ActionKind::{Revoke, SetAppPolicy, Unrevoke};
use dstack_protocol::log::RecordKind;
use dstack_protocol::release::Intent;
use dstack_protocol::release::Mode::{Client, Legacy};
use dstack_protocol::{AppId, Epoch, Generation, NodeIndex, RootTag, Seat, Wire};
use dstack_rules::{Answer, Event, Key, Receipt};

use crate::run::{NODE, Run, contrast, intent, keys, message, propose, release};

fn partial() -> Event {
    Event::Partial { node: NODE, intent_id: intent(Client).id() }
}

pub(crate) fn root(key: u8, threshold: u16, holders: u16) -> Event {
    root_of(Generation(0), key, threshold, holders)
}

pub(crate) fn root_of(generation: Generation, key: u8, threshold: u16, holders: u16) -> Event {
    let holders = (1..=holders).map(NodeIndex).collect();
    Event::Root { node: NODE, generation, root: RootTag::Prf, epoch: Epoch(1), threshold, public_key: vec![key], holders }
}

#[test]
fn a_partial_needs_an_accepted_intent() {
    contrast(4, "partial", [0, 30], |run, outcome| {
        run.push([partial()]);
        run.leaf(RecordKind::Intent, outcome, intent(Client).encode());
    });
}

#[test]
fn after_an_equivocation_any_honest_log_may_have_the_intent() {
    contrast(4, "partial", [Client, Legacy], |run, mode| {
        run.advance(0);
        run.leaves.pop();
        run.push([Event::Equivocation, partial()]);
        let receipt = run.record(&intent(mode));
        run.ask(release(mode), keys(Some(receipt)));
    });
}

#[test]
fn a_receipt_proves_the_intent_of_its_release() {
    let changes: [fn(&mut Receipt); 4] = [|r| r.pos = 0, |r| r.intent_id = [0; 32], |r| r.log_root = [0; 32], |r| r.size = 9];
    for change in changes {
        contrast::<fn(&mut Receipt)>(4, "receipt", [|_| (), change], |run, change| {
            let mut receipt = run.record(&intent(Client));
            change(&mut receipt);
            run.ask(release(Client), keys(Some(receipt)));
        });
    }
    for other in [intent(Legacy), Intent { app_id: AppId([8; 20]), ..intent(Client) }] {
        contrast(4, "does not accept", [intent(Client), other], |run, intent| {
            let receipt = run.record(&intent);
            run.ask(release(Client), keys(Some(receipt)));
        });
    }
}

#[test]
fn each_release_without_a_receipt_has_a_legacy_intent() {
    for (detail, bad) in [("no receipt", (Client, 1)), ("more legacy-mode releases", (Legacy, 2))] {
        contrast(4, detail, [(Legacy, 1), bad], |run, (mode, count)| {
            run.record(&intent(mode));
            (0..count).for_each(|_| run.ask(release(mode), keys(None)));
        });
    }
}

/// Records an intent, revokes its app and sends the intent. Returns keys for a repeated request, or a partial for a first one.
fn serve(run: &mut Run, is_repeated: bool, has_returned: bool) -> [Event; 1] {
    if is_repeated {
        run.call(release(Client));
    }
    let receipt = run.record(&intent(Client));
    let returned = run.begin(RecordKind::Governance, propose(Revoke, 0, &[1]).encode());
    run.push(has_returned.then_some(returned));
    let op = run.call(release(Client));
    // This partial may belong to the first request.
    run.push(is_repeated.then(partial));
    [if is_repeated { Event::Returned { op, answer: keys(Some(receipt)) } } else { partial() }]
}

#[test]
fn a_revocation_binds_from_its_answer_until_the_call_that_undoes_it() {
    for (is_repeated, detail) in [(true, "got keys"), (false, "gave a partial")] {
        contrast(5, detail, [false, true], |run, has_returned| {
            let served = serve(run, is_repeated, has_returned);
            run.push(served);
        });
        contrast(5, detail, [Unrevoke, SetAppPolicy], |run, kind| {
            let served = serve(run, is_repeated, true);
            run.begin(RecordKind::Governance, propose(kind, 1, &[1, 2]).encode());
            run.push(served);
            run.govern(&propose(Unrevoke, 2, &[1, 2]));
        });
    }
}

#[test]
fn the_log_refuses_exactly_the_intents_of_revoked_apps() {
    for (rule, kinds, outcome) in [(5, [SetAppPolicy, Revoke], 0), (8, [Revoke, SetAppPolicy], 31)] {
        contrast(rule, "leaf 2", kinds, |run, kind| {
            run.govern(&propose(kind, 0, &[1, 2]));
            run.leaf(RecordKind::Intent, outcome, intent(Client).encode());
        });
    }
}

#[test]
fn only_a_repeated_intent_has_an_old_position() {
    contrast(8, "before its call", [Client, Legacy], |run, earlier| {
        run.call(release(earlier));
        let receipt = run.record(&intent(Client));
        run.govern(&propose(SetAppPolicy, 0, &[1, 2]));
        run.ask(release(Client), keys(Some(receipt)));
    });
}

#[test]
fn names_and_keys_correspond() {
    for (detail, values) in [("differs", [("a", 1), ("a", 2)]), ("equals", [("b", 2), ("b", 1)])] {
        contrast(6, detail, values, |run, second| {
            let receipt = Some(run.record(&intent(Client)));
            for (name, byte) in [("a", 1), second] {
                let keys = vec![Key { name: name.into(), digest: [byte; 32] }];
                run.ask(release(Client), Answer::Keys { keys, receipt: receipt.clone() });
            }
        });
    }
    contrast(6, "public key", [1, 2], |run, key| run.push([root(1, 2, 3), root(key, 2, 3)]));
}

#[test]
fn a_root_has_threshold_t_and_its_shares() {
    for bad in [root(1, 1, 3), root(1, 3, 3), root(1, 2, 1), Event::ShareMissing { node: NODE, root: RootTag::Prf }] {
        contrast(7, "root prf", [root(1, 2, 2), bad], |run, event| run.push([event]));
    }
}

#[test]
fn partials_are_of_t_holders_of_one_epoch() {
    for (detail, bad) in [("2 epochs", (2, 2)), ("1 holders", (1, 1)), ("no holder", (4, 1))] {
        contrast(7, detail, [(2, 1), bad], |run, (holder, epoch)| {
            let partials = vec![(NodeIndex(1), Epoch(1)), (NodeIndex(holder), Epoch(epoch))];
            let receipt = Receipt { partials, ..run.record(&intent(Client)) };
            run.ask(release(Client), keys(Some(receipt)));
            run.push([root(1, 2, 3)]);
        });
    }
}

#[test]
fn a_deal_of_another_degree_is_a_liars_and_ends_its_instance() {
    for values in [[(None, 2, 0), (None, 3, 98)], [(Some(Seat(3)), 3, 98), (Some(Seat(3)), 3, 0)]] {
        contrast(7, "coefficients", values, |run, (liar, count, ready_outcome)| {
            run.history.liar = liar;
            run.leaf(RecordKind::Ceremony, 0, message(MessageKind::Deal, 3, &[0, count]));
            run.leaf(RecordKind::Ceremony, ready_outcome, message(MessageKind::Ready, 1, &[]));
        });
    }
}
