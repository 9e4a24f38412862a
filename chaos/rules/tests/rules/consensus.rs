//! Tests of rules 1, 2, 3 and 11, and of the order of reads and writes in rule 8.

use dstack_protocol::log::RecordKind::{Checkpoint, Env};
use dstack_protocol::log::{CosignedTreeHead, Head};
use dstack_protocol::release::Mode;
use dstack_protocol::{NodeIndex, Seat};
use dstack_rules::{Answer, Call, Event, StopCause, Timed};

use crate::run::{NODE, contrast, intent, leads, root, write};

#[test]
fn leaves_and_states_agree_until_an_equivocation() {
    for good in [(1, None), (2, Some(Event::Equivocation))] {
        contrast(1, "leaf 1", [good.clone(), (2, None)], |run, (byte, between)| {
            run.leaf(Env, 0, vec![1]);
            run.leaves.pop();
            run.push(between);
            run.leaf(Env, 0, vec![byte]);
        });
        contrast(1, "state", [good, (2, None)], |run, (byte, between)| {
            run.push(between);
            run.push([(1, 1), (2, byte)].map(|(node, byte)| Event::State { node: Seat(node), index: 5, digest: [byte; 32] }));
        });
    }
    contrast(1, "body", [1, 2], |run, byte| {
        run.leaf(Env, 0, vec![1]);
        if let Some(Timed { event: Event::Leaf { body, .. }, .. }) = run.history.events.last_mut() {
            *body = vec![byte];
        }
    });
}

#[test]
fn an_acknowledged_write_is_at_its_position_with_its_outcome() {
    for (rule, detail, bad) in [(1, "acknowledged", (2, 0)), (1, "acknowledged", (3, 0)), (8, "outcome", (1, 92))] {
        contrast(rule, detail, [(1, 0), bad], |run, (pos, outcome)| {
            run.ask(write(Env, &[1]), Answer::Written { pos, outcome });
            run.leaf(Env, 0, vec![1]);
            run.leaf(Env, 0, vec![2]);
        });
    }
}

#[test]
fn a_gap_in_the_observed_leaves_is_no_loss() {
    contrast(1, "acknowledged", [Some([0; 32]), None], |run, missed| {
        run.ask(write(Env, &[1]), Answer::Written { pos: 1, outcome: 0 });
        run.leaves.extend(missed);
        run.leaf(Env, 0, vec![2]);
    });
}

#[test]
fn nothing_is_recorded_twice() {
    for good in [(Env, 2), (Checkpoint, 1)] {
        contrast(1, "more often", [good, (Env, 1)], |run, (kind, calls)| {
            for _ in 0..calls {
                run.call(write(kind, &[]));
            }
            run.leaf(kind, 0, vec![]);
            run.leaf(kind, 92, vec![]);
        });
    }
    contrast(1, "again", [240_001, 240_000], |run, later_ms| {
        run.record(&intent(Mode::Client));
        run.advance(later_ms);
        run.record(&intent(Mode::Client));
    });
}

#[test]
fn a_cosigned_head_has_the_root_of_the_log_and_distinct_signers() {
    for size in 2..=17 {
        for (detail, bad) in [("root", (size - 1, 2)), ("1 distinct", (size, 1))] {
            contrast(1, detail, [(size, 2), bad], |run, (hashed, signer)| {
                (0..16).for_each(|ms| run.advance(ms));
                let head = Head { members_version: 0, size: size as u64, log_root: root(&run.leaves[..hashed]), state_root: [0; 32] };
                let signatures = vec![(NodeIndex(1), [0; 64]), (NodeIndex(signer), [0; 64])];
                run.push([Event::Cosigned { node: NODE, head: CosignedTreeHead { head, signatures } }]);
            });
        }
    }
}

#[test]
fn one_leader_of_a_term_commits() {
    for good in [(2, 6), (1, 5)] {
        contrast(2, "both", [good, (1, 6)], |run, (term, committed)| {
            run.push([leads(1, 1, 5), leads(2, term, 5), leads(1, 1, 6), leads(2, term, committed)]);
        });
    }
}

#[test]
fn only_a_restart_sets_a_status_back() {
    let status = |[term, committed, applied]: [u64; 3]| Event::Status { node: NODE, term, is_leader: false, committed, applied };
    for (detail, lower) in [("term", [4, 5, 5]), ("commit", [5, 4, 5]), ("applied", [5, 5, 4])] {
        contrast(2, detail, [NODE, Seat(2)], |run, node| {
            run.push([status([5; 3]), Event::Started { node, kept_records: true }, status(lower)])
        });
    }
}

#[test]
fn a_vote_survives_a_restart_with_the_records() {
    let voted = |term, leader| Event::Voted { node: NODE, term, leader: Seat(leader) };
    let loaded = |term, leader| Event::VoteLoaded { node: NODE, term, leader: Seat(leader) };
    for values in [[(true, loaded(5, 2)), (true, loaded(4, 3))], [(false, voted(5, 1)), (true, voted(5, 1))]] {
        contrast(2, "vote", values, |run, (kept_records, later)| {
            run.push([voted(5, 2), voted(4, 3), Event::Started { node: NODE, kept_records }, later]);
        });
    }
}

#[test]
fn a_node_stops_only_for_a_fault() {
    let stopped = |cause| Event::Stopped { node: NODE, cause };
    contrast(3, "panic", [StopCause::BadDisk, StopCause::Itself("panic".into())], |run, cause| {
        run.push([Event::Equivocation, stopped(cause)])
    });
    let fork = || stopped(StopCause::Fork(String::new()));
    contrast(3, "fork", [[Event::Equivocation, fork()], [fork(), Event::Equivocation]], |run, events| run.push(events));
}

#[test]
fn a_breach_is_reported() {
    contrast(11, "forgery", [None, Some(Event::Breach { attack: "forgery", detail: String::new() })], |run, breach| run.push(breach));
}

#[test]
fn only_concurrent_writes_change_places() {
    contrast(8, "before its call", [true, false], |run, is_concurrent| {
        let early = is_concurrent.then(|| run.call(write(Env, &[1])));
        run.ask(write(Env, &[2]), Answer::Written { pos: 2, outcome: 0 });
        let op = early.unwrap_or_else(|| run.call(write(Env, &[1])));
        run.answer(op, Answer::Written { pos: 1, outcome: 0 });
        run.leaf(Env, 0, vec![1]);
        run.leaf(Env, 0, vec![2]);
    });
}

#[test]
fn a_read_sees_every_earlier_answer_and_no_later_call() {
    for (detail, bad) in [("had 2", [1, 3]), ("had 3", [3, 2]), ("after its answer", [2, 4])] {
        contrast(8, detail, [[2, 3], bad], |run, sizes| {
            let returned = run.begin(Env, vec![1]);
            run.push([returned]);
            run.begin(Env, vec![2]);
            sizes.into_iter().for_each(|size| run.ask(Call::Read, Answer::Size(size)));
            run.begin(Env, vec![3]);
        });
    }
}
