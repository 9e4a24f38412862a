//! Tests of rule 13, and of rules 6 and 7 across generations.

use dstack_protocol::generation::{Move, Pace};
use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::log::RecordKind;
use dstack_protocol::release::Intent;
use dstack_protocol::release::Mode::{Client, Legacy};
use dstack_protocol::{AppId, Generation, RefusalCode, Wire};

use crate::releases::{root, root_of};
use crate::run::{APP, action, approvals, contrast, intent, keys, release};

const NEW: Generation = Generation(1);

fn entry(kind: ActionKind, object: Object, body: Vec<u8>) -> Entry {
    Entry::Propose { action: Action { object, body, ..action(kind, 0) }, approvals: approvals(&[1, 2]) }
}

fn moved(pinned: &[AppId]) -> Entry {
    let moved = Move { generation: NEW, pk_prf: None, pace: Pace::NextBoot, pinned: pinned.iter().copied().collect() };
    entry(ActionKind::MoveApps, Object::Apps, moved.encode())
}

fn destruction() -> Entry {
    entry(ActionKind::DestroyGeneration, Object::Generation(Generation(0)), vec![])
}

#[test]
fn each_generation_has_one_public_key_of_its_own() {
    for (detail, values) in [("equals", [[2, 2], [1, 1]]), ("another public key", [[2, 2], [2, 3]])] {
        contrast(6, detail, values, |run, keys| {
            run.push([root(1, 2, 3)]);
            run.push(keys.map(|key| root_of(NEW, key, 2, 3)));
        });
    }
}

#[test]
fn generations_share_the_holders_of_an_epoch() {
    contrast(7, "shared differently", [3, 2], |run, holders| run.push([root(1, 2, 3), root_of(NEW, 2, 2, holders)]));
}

#[test]
fn keys_of_a_new_generation_follow_the_move_of_their_app() {
    for bad in [(None, Some(moved(&[]))), (Some(moved(&[APP])), None)] {
        contrast(13, "moved to it", [(Some(moved(&[])), None), bad], |run, (before, after)| {
            before.iter().for_each(|entry| run.govern(entry));
            let op = run.call(release(Legacy));
            let receipt = run.record(&Intent { generation: NEW, ..intent(Legacy) });
            run.answer(op, keys(Some(receipt)));
            after.iter().for_each(|entry| run.govern(entry));
        });
    }
}

#[test]
fn a_destruction_binds_from_its_answer() {
    contrast(13, "got keys", [false, true], |run, has_returned| {
        run.call(release(Client));
        let receipt = run.record(&intent(Client));
        let returned = run.begin(RecordKind::Governance, destruction().encode());
        run.push(has_returned.then_some(returned));
        run.ask(release(Client), keys(Some(receipt)));
    });
}

#[test]
fn the_log_refuses_the_intents_of_a_destroyed_generation() {
    contrast(13, "leaf 2", [RefusalCode::GenerationRetired.number(), 0], |run, outcome| {
        run.govern(&destruction());
        run.leaf(RecordKind::Intent, outcome, intent(Client).encode());
    });
}
