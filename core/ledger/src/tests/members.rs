//! Tests of node revocation at every membership check.

use dstack_protocol::governance::Mono;

use super::*;
use crate::commands::{admission::next_incarnation, intents::above_rate, removal::Removal};

/// A node that shares neither platform nor measurement with the others.
fn third() -> AllowedNode {
    AllowedNode { platform: Platform::Nitro, measurement: vec![3; 48] }
}

/// A formed cluster whose third node is another build on another platform, with a root `ca` by name.
fn mixed() -> World {
    let mut w = World::new();
    w.kinds[2] = third();
    let mut w = w.with_root_and_app(Rate { per_second: 100, burst: 100 });
    signing_roots::insert(w.machine.state.as_mut().unwrap());
    w
}

/// Whether revoking `object` excludes exactly the third node. A new kind of object must be classified here.
fn takes_third_out(object: &Object) -> bool {
    match object {
        Object::Seat(seat) => *seat == Seat(3),
        Object::Platform(platform) => *platform == third().platform,
        Object::Measurement(measurement) => *measurement == third().measurement,
        Object::App(_) | Object::Generation(_) | Object::Delegation => false,
        Object::Operators
        | Object::Chain
        | Object::Settings
        | Object::Custodians
        | Object::Shares
        | Object::AuditLog
        | Object::Roster
        | Object::Apps => {
            panic!("{object:?} cannot be revoked")
        }
    }
}

fn revocable() -> Vec<Object> {
    vec![
        Object::App(APP),
        Object::Measurement(third().measurement),
        Object::Measurement(vec![4; 32]),
        Object::Platform(third().platform),
        Object::Seat(Seat(3)),
        Object::Generation(GENERATION),
        Object::Delegation,
    ]
}

impl World {
    fn revoke(&mut self, object: &Object, approvals: usize) -> Option<RefusalCode> {
        // Every node runs, and signs.
        let entry = self.entry(ActionKind::Revoke, object.clone(), approvals);
        let proof = self.removal_proof(&entry, &[1, 2, 3]);
        let is_proved = Removal::of(self.state(), object).is_some_and(|removal| removal.remaining.len() >= removal.needed);
        self.code(&if is_proved { Command::Removal(entry, proof) } else { Command::Governance(entry) })
    }

    /// An Admit for that seat with a new key, and the hash that vouches name.
    fn newcomer(&self, seat: u16, key: u8) -> (Command, [u8; 32]) {
        let (admit, hash) = self.admit(&genesis::key(key), seat, next_incarnation(self.state(), Seat(seat)));
        (Command::Ceremony(admit), hash)
    }
}

/// A named operation that only members may perform, tried by node `n` (from 0).
type Gate = (&'static str, fn(&mut World, usize) -> bool);

const GATES: [Gate; 11] = [
    ("is answered by others, and sends Raft RPCs", |w, n| view::node_in_force(w.state(), NodeIndex(n as u16 + 1))),
    ("is listed for clients and asked for partials", |w, n| view::seats_in_force(w.state()).any(|(seat, _)| seat.0 == n as u16 + 1)),
    ("signs heads", |w, n| view::signers(w.state()).unwrap().keys.contains_key(&NodeIndex(n as u16 + 1))),
    ("ends timelocks", |w, n| view::timekeepers(w.state()).contains_key(&NodeIndex(n as u16 + 1))),
    ("moves log time", |w, n| {
        let Command::Beacon(mut body) = w.beacon_command(&[T0 + 9; 3]) else { unreachable!() };
        body.readings.retain(|reading| reading.index.0 == 1 || usize::from(reading.index.0) == n + 1);
        w.code(&Command::Beacon(body)).is_none()
    }),
    ("records releases in its own name", |w, n| {
        let intent = legacy(w, 40, n as u16 + 1, 7);
        let command = w.recorded(vec![intent]);
        w.code(&command).is_none()
    }),
    ("asks for a server certificate", |w, n| w.code(&w.sign_ask(n, &sign::server(n as u16 + 1, 3), Basis::State)).is_none()),
    ("computes an env key", |w, n| {
        let attempt = EnvAttempt { app_id: APP, generation: GENERATION, app_epoch: 0, attempt: 1, operator: None };
        w.code(&Command::Env(attempt));
        let rows = &mut w.machine.state.as_mut().unwrap().env_keys;
        let Some(row) = rows.get_mut(&(GENERATION, APP)) else { return false };
        row.combiner = NodeIndex(n as u16 + 1);
        let body =
            EnvPubBody { app_id: APP, generation: GENERATION, app_epoch: 0, attempt: 1, envpub: [9; 32], sealed_envpub: [10; 32] }.encode();
        let published = w.message(n as u16 + 1, MessageKind::EnvPub, [0; 32], body);
        w.code(&published).is_none()
    }),
    ("adopts apps", |w, n| {
        let adopt = w.adoption(n as u16 + 1, n as u16 + 1, AppId([8; 20]), AdoptBasis::Booted);
        // Nothing is delegated, so a member is refused too, but with another code than a non-member.
        w.code(&Command::Adopt(adopt)) != Some(RefusalCode::NotAdmitted)
    }),
    ("vouches", |w, n| {
        let (admit, hash) = w.newcomer(1, 60);
        assert_eq!(w.code(&admit), None);
        w.vouch(n as u16 + 1, hash).is_none()
    }),
    ("takes its seat again after a restart", |w, n| {
        let (admit, _) = w.newcomer(n as u16 + 1, 61);
        w.code(&admit).is_none()
    }),
];

#[test]
fn s6_each_revocation_reaches_each_gate() {
    let mut w = mixed();
    let formed = w.machine.clone();
    for (name, gate) in GATES {
        for node in [1, 2] {
            w.machine = formed.clone();
            assert!(gate(&mut w, node), "control: node {} {name}", node + 1);
        }
    }
    for object in revocable() {
        w.machine = formed.clone();
        assert_eq!(w.revoke(&object, 1), None);
        assert!(w.state().governance.revoked.contains(&object), "{object:?}");
        let revoked = w.machine.clone();
        for (name, gate) in GATES {
            let [second, third] = [1, 2].map(|node| {
                w.machine = revoked.clone();
                gate(&mut w, node)
            });
            // Some revocations stop everybody there; then the third node is treated as the second.
            assert_eq!(third, second && !takes_third_out(&object), "{object:?} is revoked, and node 3 {name}: {third}, node 2: {second}");
        }
    }
}

#[test]
fn what_nothing_enforces_cannot_be_revoked() {
    for object in [Object::Operators, Object::Settings, Object::Shares] {
        let action = Action {
            cluster_id: ClusterId([1; 32]),
            kind: ActionKind::Revoke,
            object,
            base_version: 0,
            body: vec![],
            not_after: UnixMillis(T0),
        };
        assert!(Action::decode(&action.encode()).is_err(), "{:?}", action.object);
    }
}

#[test]
fn s6_the_emergency_brake_is_no_switch_that_turns_the_cluster_off() {
    let mut w = mixed();
    assert_eq!(Removal::of(w.state(), &Object::App(APP)), None);
    let of_most = Removal::of(w.state(), &Object::Platform(Platform::Tdx)).unwrap();
    assert_eq!((of_most.remaining.len(), of_most.needed), (1, 2));
    // One operator can revoke one node. A second revocation would leave a single node, so it needs k.
    assert_eq!(w.revoke(&Object::Seat(Seat(3)), 1), None);
    let second = Object::Seat(Seat(2));
    assert_eq!(w.revoke(&second, 1), None);
    let (action_id, row) = w.state().governance.pending.iter().next().map(|(id, row)| (*id, row.clone())).unwrap();
    assert!(!w.state().governance.revoked.contains(&second), "one operator stopped the cluster");
    let approvals = messages::approvals(&row.action, &operators()[..2]);
    assert_eq!(w.code(&Command::Governance(Entry::Approve { action_id, approvals })), None);
    assert!(w.state().governance.revoked.contains(&second), "k operators may");
    // The cluster has stopped.
    assert!(w.beacon(&[T0 + 9, T0 + 9]).is_some());
}

#[test]
fn s6_a_platform_that_most_nodes_run_on_is_not_revoked_by_one_operator() {
    let mut w = mixed();
    for object in [Object::Platform(Platform::Tdx), Object::Measurement(node_kind().measurement)] {
        assert_eq!(w.revoke(&object, 1), None);
        assert!(!w.state().governance.revoked.contains(&object), "{object:?}");
    }
    assert_eq!(w.revoke(&Object::Platform(third().platform), 1), None);
    assert!(w.state().governance.revoked.contains(&Object::Platform(third().platform)), "that of one node is");
}

#[test]
fn s6_a_revocation_ends_what_the_node_takes_part_in() {
    let mut w = World::new();
    w.form();
    assert_eq!(w.beacon(&[T0, T0]), None);
    w.join_all(1);
    let (admit, hash) = w.newcomer(1, 60);
    assert_eq!((w.code(&admit), w.vouch(3, hash)), (None, None));
    assert_eq!(w.revoke(&Object::Seat(Seat(3)), 1), None);
    assert!(w.state().attempt.as_ref().unwrap().ended, "it would have got a share");
    assert_eq!(w.vouch(2, hash), Some(RefusalCode::UnknownInstance), "the revoked node's vouch still counts");
    assert_eq!(w.end_attempt(1, StepKind::Aborted), None);
    // The next attempt is among those who are left.
    let members = vec![NodeIndex(1), NodeIndex(2)];
    let next = Open { dealers: members.clone(), holders: members, ..messages::open(3, 2) };
    assert_eq!(w.code(&Command::Open(messages::open(3, 2))), Some(RefusalCode::OutOfOrder));
    assert_eq!(w.code(&Command::Open(next)), None);
}

/// dstack-audit knows no revocations, and must count the same signers all the same.
#[test]
fn s6_the_whole_log_verifies_with_revocations_between_admissions() {
    let mut w = mixed();
    let (admit, hash) = w.newcomer(2, 60);
    assert_eq!((w.code(&admit), w.vouch(3, hash)), (None, None));
    assert_eq!(w.revoke(&Object::Seat(Seat(3)), 1), None);
    // After a new Admit, two vouches of nodes in force fill the seat. The revoked node's does not count.
    let (admit, hash) = w.newcomer(2, 61);
    assert_eq!((w.code(&admit), w.vouch(3, hash), w.vouch(1, hash)), (None, Some(RefusalCode::NotAdmitted), None));
    assert_eq!(w.state().members_version, 0);
    assert_eq!(w.vouch(2, hash), None);
    assert_eq!(w.state().members_version, 1);
    let signers = view::signers(w.state()).unwrap();
    assert_eq!((signers.keys.keys().map(|index| index.0).collect::<Vec<_>>(), signers.quorum), (vec![1, 4], 2));
    let records = w.leaves.iter().map(|leaf| (leaf.record.clone(), Some(leaf.body.clone())));
    let report = verify_log(w.cluster_id, [], records).unwrap();
    assert_eq!((report.size, report.members_version), (w.machine.size(), Some(1)));
}

#[test]
fn c6_a_timelock_needs_clocks_of_a_majority_and_none_of_a_revoked_node() {
    let mut w = mixed();
    w.machine.state.as_mut().unwrap().governance.timelock_s = 10;
    assert_eq!(w.revoke(&Object::Seat(Seat(3)), 1), None);
    assert_eq!(w.govern(ActionKind::SetAppPolicy, Object::App(AppId([2; 20])), 0, World::policy(Rate::DEFAULT).encode(), 5), None);
    let action_id = *w.state().governance.pending.keys().next().unwrap();
    assert_eq!(w.beacon(&[T0 + 20_000, T0 + 20_000]), None);
    let activated = |w: &mut World, nodes: &[usize]| {
        let monos = nodes.iter().map(|node| {
            let mut mono = Mono { index: NodeIndex(*node as u16 + 1), elapsed_ms: 20_000, sig: [0; 64] };
            mono.sig = w.nodes[*node].sign(&mono.signed_bytes(&w.cluster_id, &action_id)).to_bytes();
            mono
        });
        let monos = monos.collect();
        w.code(&Command::Governance(Entry::Activate { action_id, monos }))
    };
    assert_eq!(activated(&mut w, &[0]), Some(RefusalCode::TimelockRunning), "one clock of three seats");
    assert_eq!(activated(&mut w, &[0, 2]), Some(RefusalCode::BadReading));
    assert_eq!(activated(&mut w, &[0, 1]), None);
}

#[test]
fn m11_what_is_above_a_rate_is_known_before_it_is_proposed() {
    let mut w = World::formed(Rate { per_second: 1, burst: 2 });
    for number in 1..=2 {
        let intent = legacy(&w, number, 1, 7);
        assert_eq!(above_rate(w.state(), &intent, NodeIndex(1)), None);
        let command = w.recorded(vec![intent]);
        assert_eq!(w.code(&command), None);
    }
    let size = w.machine.size();
    for intent in [legacy(&w, 3, 1, 7), w.intent(9)] {
        assert_eq!(above_rate(w.state(), &intent, NodeIndex(1)), Some(1000));
        let command = w.recorded(vec![intent]);
        let outcome = w.apply(&command).outcomes[0];
        assert_eq!((RefusalCode::from_number(outcome.code), outcome.retry_after_ms), (Some(RefusalCode::RateLimited), 1000));
    }
    assert_eq!(w.machine.size(), size, "leaves for refused intents");
    assert_eq!(above_rate(w.state(), &legacy(&w, 1, 1, 7), NodeIndex(1)), None, "a repetition is no second release");
    // Other refusals are still recorded, because operators may want to see them.
    let stranger = Intent { app_id: AppId([9; 20]), ..w.intent(1) };
    let command = w.recorded(vec![stranger]);
    assert_eq!(w.code(&command), Some(RefusalCode::AppUnknown));
    assert_eq!(w.machine.size(), size + 1);
    let records = w.leaves.iter().map(|leaf| (leaf.record.clone(), Some(leaf.body.clone())));
    assert_eq!(verify_log(w.cluster_id, [], records).unwrap().size, w.machine.size());
}
