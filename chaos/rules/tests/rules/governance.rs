//! Tests of the models of governance and admission in rule 8.

use dstack_protocol::ceremony::{AdmitBody, MessageKind};
use dstack_protocol::genesis::AllowedNode;
use dstack_protocol::governance::ActionKind::{Revoke, SetAppPolicy, SetOperators, Unrevoke};
use dstack_protocol::governance::{Action, Entry, Mono, Object, OperatorsBody};
use dstack_protocol::log::RecordKind::{Admission, Governance};
use dstack_protocol::release::Mode;
use dstack_protocol::{NodeIndex, Platform, RefusalCode, Wire};
use dstack_rules::{Answer, Call};

use crate::run::{APP, NODE, Run, action, approvals, contrast, failed, message, propose, release};

fn read(run: &mut Run, version: u64, revoked: bool) {
    run.ask(Call::Read, Answer::Policy { app: APP, version, revoked });
}

#[test]
fn a_policy_is_read_in_a_version_between_call_and_answer() {
    for bad in [[(0, false), (2, true)], [(1, false), (2, false)], [(2, true), (1, false)], [(1, false), (3, false)]] {
        contrast(8, "replay allows", [[(1, false), (2, true)], bad], |run, reads| {
            run.govern(&propose(SetAppPolicy, 0, &[1, 2]));
            run.begin(Governance, propose(Revoke, 1, &[1]).encode());
            reads.into_iter().for_each(|(version, revoked)| read(run, version, revoked));
            run.govern(&propose(Unrevoke, 2, &[1, 2]));
        });
    }
}

#[test]
fn a_refusal_as_revoked_follows_some_revocation() {
    contrast(8, "before any revocation", [Revoke, SetAppPolicy], |run, kind| {
        run.govern(&propose(kind, 0, &[1, 2]));
        run.govern(&propose(Unrevoke, 1, &[1, 2]));
        run.ask(release(Mode::Client), failed("APP_REVOKED"));
        run.govern(&propose(Revoke, 2, &[1]));
    });
}

#[test]
fn an_action_builds_on_the_current_version() {
    for (detail, bases, outcome) in [("has version 1", [1, 0], 0), ("as stale", [0, 1], RefusalCode::StaleVersion.number())] {
        contrast(8, detail, bases, |run, base| {
            run.govern(&propose(Revoke, 0, &[1]));
            run.leaf(Governance, outcome, propose(SetAppPolicy, base, &[1, 2]).encode());
        });
    }
}

#[test]
fn a_revocation_of_a_node_may_wait_for_further_approvals() {
    contrast(8, "not pending", [Object::Seat(NODE), Object::App(APP)], |run, object| {
        let action = Action { object, ..action(Revoke, 0) };
        run.govern(&Entry::Propose { action: action.clone(), approvals: approvals(&[1]) });
        run.govern(&Entry::Approve { action_id: action.id(), approvals: approvals(&[2]) });
    });
}

#[test]
fn an_action_takes_distinct_operators_in_force() {
    for bad in [1, 2] {
        contrast(8, "replay allows", [4, bad], |run, second| {
            let body = OperatorsBody { k: 2, r: 1, operators: vec![[1; 32], [4; 32]] }.encode();
            let change = Action { object: Object::Operators, body, ..action(SetOperators, 0) };
            run.govern(&Entry::Propose { action: change, approvals: approvals(&[1, 2]) });
            run.govern(&propose(SetAppPolicy, 0, &[1]));
            run.govern(&Entry::Approve { action_id: action(SetAppPolicy, 0).id(), approvals: approvals(&[second]) });
            read(run, 1, false);
        });
    }
}

#[test]
fn a_timelock_takes_log_time_and_t_monotonic_clocks() {
    for (detail, bad) in [
        ("1 operators", (1, 1000, (2, 1000))),
        ("999 ms", (2, 999, (2, 1000))),
        ("1 nodes", (2, 1000, (1, 1000))),
        ("1 nodes", (2, 1000, (2, 999))),
    ] {
        contrast(8, detail, [(2, 1000, (2, 1000)), bad], |run, (operator, log_time_ms, second)| {
            *run = Run::new(1);
            run.govern(&propose(SetAppPolicy, 0, &[1, operator]));
            run.advance(log_time_ms);
            read(run, 0, false);
            let monos = [(1, 1000), second].map(|(index, elapsed_ms)| Mono { index: NodeIndex(index), elapsed_ms, sig: [0; 64] });
            run.govern(&Entry::Activate { action_id: action(SetAppPolicy, 0).id(), monos: monos.to_vec() });
            read(run, 1, false);
        });
    }
}

fn admit(run: &mut Run, key: u8) -> [u8; 32] {
    let node = AllowedNode { platform: Platform::Tdx, measurement: vec![1] };
    let body = AdmitBody {
        seat: NODE,
        node_key: [key; 32],
        incarnation: 1,
        node,
        host: [1; 32],
        beacon_pos: 0,
        beacon: [0; 32],
        evidence: vec![],
    };
    run.leaf(Admission, 0, message(MessageKind::Admit, 0, &body.encode()));
    AdmitBody::digest(&body.encode())
}

#[test]
fn a_vouch_is_repeated_only_after_it_was_withdrawn() {
    contrast(8, "second Vouch", [2, 3], |run, between| {
        let (first, other) = (admit(run, 1), admit(run, 2));
        for (signer, digest) in [(2, first), (between, other), (2, first)] {
            run.leaf(Admission, 0, message(MessageKind::Vouch, signer, &digest));
        }
    });
}

#[test]
fn a_new_signer_has_the_vouches_of_a_quorum() {
    contrast(8, "index 4 signs", [2, 1], |run, last| {
        for (key, vouches) in (1..).zip([3, 3, 3, last]) {
            let digest = admit(run, key);
            for signer in 1..=vouches {
                run.leaf(Admission, 0, message(MessageKind::Vouch, signer, &digest));
            }
        }
        run.beacon(1, &[(2, 1), (4, 1)]);
    });
}
