//! Regression tests for attacks on the state machine.
//!
//! A security review found these attacks; all tests but the controls failed at commit f4f5f67.

use dstack_protocol::governance::{Mono, policy_hash};
use dstack_protocol::state::{AdmitRow, Blob, Members, ProofRow, SeatRow};
use dstack_test_keys::genesis::key as stranger;

use super::*;

/// Offers a tampered snapshot to a node with the same history.
fn installed(w: &World, change: impl FnOnce(&mut State)) -> Result<(), String> {
    let mut state = w.state().clone();
    change(&mut state);
    w.machine.restored(&state.to_bytes()).map(drop)
}

#[test]
fn k1_control_the_honest_snapshot_is_accepted() {
    assert_eq!(installed(&World::formed(Rate::DEFAULT), |_| {}), Ok(()));
}

#[test]
fn k1_a_snapshot_cannot_reduce_the_signers_to_one() {
    let w = World::formed(Rate::DEFAULT);
    let verdict = installed(&w, |s| s.members.get_mut(&s.members_version).unwrap().signers.retain(|index, _| index.0 == 3));
    assert!(verdict.is_err(), "accepted: node 3 alone is a quorum of heads from now on");
}

#[test]
fn k1_a_snapshot_cannot_bring_its_own_operators() {
    let w = World::formed(Rate::DEFAULT);
    let verdict = installed(&w, |s| {
        s.governance.operators.keys = [stranger(99).verifying_key().to_bytes()].into();
        s.governance.operators.k = 1;
    });
    assert!(verdict.is_err(), "accepted: a stranger is the only operator, and no SetOperators was ever signed");
}

#[test]
fn k1_a_snapshot_cannot_bring_a_policy_that_a_stranger_signed() {
    let w = World::formed(Rate::DEFAULT);
    let verdict = installed(&w, |s| {
        let mut policy = World::policy(Rate::DEFAULT);
        policy.compose_hashes = vec![[0xee; 32]];
        let proof = &s.governance.proofs[&Object::App(APP)];
        let action = Action { body: policy.encode(), ..proof.action.clone() };
        let approvals = messages::approvals(&action, &[stranger(99)]);
        let hash = policy_hash(&action.body);
        s.policies.insert(hash, Blob(action.body.clone()));
        s.apps.get_mut(&APP).unwrap().policy_hash = hash;
        s.governance.proofs.insert(Object::App(APP), ProofRow { action, operators: 0, approvals, monos: vec![] });
    });
    assert!(verdict.is_err(), "accepted: the app admits the stranger's code, approved by nobody but the stranger");
}

/// Adds admissions of strangers with the vouches that `vouchers` names, and makes seats and signers follow from them as `apply` would.
fn forge_admissions(w: &World, state: &mut State, strangers: &[(u16, SigningKey)], vouchers: &dyn Fn(usize) -> Vec<(u16, SigningKey)>) {
    for (number, (seat, key)) in strangers.iter().enumerate() {
        let (admit, hash) = w.admit(key, *seat, 2);
        let vouches = vouchers(number).into_iter();
        let vouches = vouches.map(|(index, key)| (NodeIndex(index), messages::vouch(&w.cluster_id, &key, index, hash))).collect();
        let index = state.next_index;
        state.next_index = NodeIndex(index.0 + 1);
        state.admissions.insert(index, AdmitRow { admit, since: state.log_time, vouches });
        state.seats.insert(Seat(*seat), SeatRow { index, node_key: key.verifying_key().to_bytes(), incarnation: 2 });
        state.members_version += 1;
        let signers = state.seats.values().map(|row| (row.index, row.node_key)).collect();
        state.members.insert(state.members_version, Members { from_size: state.size, signers });
    }
}

#[test]
fn k1_admissions_of_a_snapshot_need_vouches_of_signers_before_them() {
    let w = World::formed(Rate::DEFAULT);
    let (liar, sybil, second) = (w.nodes[2].clone(), stranger(41), stranger(42));
    let honest = [(1, w.nodes[0].clone()), (3, liar.clone())];
    let control = installed(&w, |s| forge_admissions(&w, s, &[(2, sybil.clone())], &|_| honest.to_vec()));
    assert_eq!(control, Ok(()), "control: with the vouches of a quorum it is an admission like any other");
    // The vouches are the attacker's alone, the attacker's and the candidate's own, or one vouch under two indices.
    for vouchers in [vec![(3, liar.clone())], vec![(3, liar.clone()), (4, sybil.clone())], vec![(3, liar.clone()), (1, liar.clone())]] {
        let verdict = installed(&w, |s| forge_admissions(&w, s, &[(2, sybil.clone())], &|_| vouchers.clone()));
        assert!(verdict.is_err_and(|why| why.contains("1 vouches")), "{} vouchers", vouchers.len());
    }
    // Two strangers who vouch for each other.
    let circle = |number: usize| vec![(3, liar.clone()), if number == 0 { (5, second.clone()) } else { (4, sybil.clone()) }];
    assert!(installed(&w, |s| forge_admissions(&w, s, &[(2, sybil.clone()), (1, second.clone())], &circle)).is_err());
}

#[test]
fn k1_signers_and_seats_of_a_snapshot_follow_from_its_admissions() {
    let w = World::formed(Rate::DEFAULT);
    let key = stranger(43).verifying_key().to_bytes();
    assert!(installed(&w, |s| s.members.get_mut(&0).unwrap().signers.insert(NodeIndex(2), key).map_or((), drop)).is_err());
    assert!(installed(&w, |s| s.seats.get_mut(&Seat(2)).unwrap().index = NodeIndex(3)).is_err());
    assert!(installed(&w, |s| s.members_version = 7).is_err());
    assert!(installed(&w, |s| s.next_index = NodeIndex(2)).is_err(), "an index would be given twice");
}

#[test]
fn k1_operators_of_a_snapshot_follow_from_the_genesis_document() {
    let mut w = World::formed(Rate::DEFAULT);
    let body = |keys: &[SigningKey], k| {
        let mut operators: Vec<[u8; 32]> = keys.iter().map(|key| key.verifying_key().to_bytes()).collect();
        operators.sort_unstable();
        dstack_protocol::governance::OperatorsBody { k, r: 1, operators }.encode()
    };
    let next = [stranger(51), stranger(52)];
    assert_eq!(w.govern(ActionKind::SetOperators, Object::Operators, 0, body(&next, 2), 7), None);
    assert_eq!(installed(&w, |_| {}), Ok(()), "control: they were approved by those before them");
    // A change of the operators that strangers, or one of the two, approved.
    for approving in [vec![stranger(99)], vec![next[0].clone()]] {
        let verdict = installed(&w, |s| {
            let (cluster_id, body) = (w.cluster_id, body(&[stranger(99)], 1));
            let not_after = UnixMillis(T0 + 1_000);
            let action = Action { cluster_id, kind: ActionKind::SetOperators, object: Object::Operators, base_version: 1, body, not_after };
            let approvals = messages::approvals(&action, &approving);
            let proof = ProofRow { action, operators: 1, approvals, monos: vec![] };
            s.governance.operators =
                dstack_protocol::state::Operators { k: 1, r: 1, keys: [stranger(99).verifying_key().to_bytes()].into() };
            s.governance.versions.insert(Object::Operators, 2);
            s.governance.operator_changes.push(proof.clone());
            s.governance.proofs.insert(Object::Operators, proof);
        });
        assert!(verdict.is_err(), "{} approvals by the wrong keys made new operators", approving.len());
    }
    // The snapshot omits the approved change.
    assert!(installed(&w, |s| s.governance.operator_changes.clear()).is_err());
}

#[test]
fn k1_a_snapshot_takes_nothing_back_that_this_node_applied() {
    let mut w = World::formed(Rate::DEFAULT);
    let before = w.state().clone();
    assert_eq!(w.govern(ActionKind::Revoke, Object::App(APP), 1, vec![], 8), None);
    let without = |s: &mut State| {
        s.governance.revoked.clear();
        s.governance.revocations.clear();
    };
    assert!(
        installed(&w, |s| {
            without(s);
            s.governance.versions.insert(Object::App(APP), 1);
        })
        .is_err(),
        "the revocation is gone"
    );
    assert!(installed(&w, without).is_err_and(|why| why.contains("no later action")), "the revocation is gone, its version is not");
    assert!(installed(&w, |s| drop(s.governance.proofs.remove(&Object::App(APP)))).is_err());
    let older = w.machine.restored(&before.to_bytes()).map(drop);
    assert!(older.is_err_and(|why| why.contains("older")), "a state from before it");
    // A node without state cannot detect this, so the other seats must confirm its tree head.
    assert!(KmsMachine::new(definition()).restored(&before.to_bytes()).is_ok());
}

impl World {
    /// A legacy-mode intent of class p256 that node `by` (from 0) records in its own name.
    fn invented(&mut self, by: usize, nonce: u8) -> (Option<RefusalCode>, Basis) {
        let mut intent = legacy(self, u32::from(nonce), by as u16 + 1, nonce);
        intent.key_requests = vec![(KeyClass::P256, [0; 32])];
        let command = self.recorded(vec![intent.clone()]);
        (self.code(&command), Basis::Release { intent_id: intent.id() })
    }
}

#[test]
fn s6_a_revoked_seat_records_no_release() {
    let mut w = World::formed(Rate { per_second: 100, burst: 100 });
    assert_eq!(w.invented(2, 1).0, None, "control: in force it may");
    assert_eq!(w.govern(ActionKind::Revoke, Object::Seat(Seat(3)), 0, vec![], 2), None);
    assert!(w.state().governance.revoked.contains(&Object::Seat(Seat(3))));
    assert!(w.invented(2, 2).0.is_some(), "accepted: the revoked node still records releases in its own name");
}

#[test]
fn s6_a_revoked_seat_gets_no_certificate() {
    let mut r = sign::Roots::new();
    assert_eq!(r.w.govern(ActionKind::Revoke, Object::Seat(Seat(3)), 0, vec![], 2), None);
    let ask = r.w.sign_ask(2, &sign::server(3, 3), Basis::State);
    assert!(r.w.code(&ask).is_some(), "accepted: the revoked node still asks for a server certificate");
}

#[test]
fn s8_a_seat_gets_no_certificate_for_hosts_that_nobody_granted_it() {
    let mut r = sign::Roots::new();
    let mut permitted = Vec::new();
    // A host of the tests' seat 1, the apps' gateway, a whole top-level domain: the genesis document grants seat 3 none of them.
    for host in ["kms-1.example", "gateway.example", "com"] {
        let ask = r.w.sign_ask(2, &sign::naming(3, 3, &[host]), Basis::State);
        if r.w.code(&ask).is_none() {
            permitted.push(host);
        }
    }
    assert!(permitted.is_empty(), "seat 3 gets certificates for {permitted:?}");
}

/// Two of three nodes restart on devices without a key: they come back under new indices, vouched for, and hold no share.
#[test]
fn c6_timelocks_still_end_after_two_restarts_without_a_disk() {
    let mut w = World::formed(Rate::DEFAULT);
    w.machine.state.as_mut().unwrap().governance.timelock_s = 10;
    let cluster_id = w.cluster_id;
    let mut nodes = vec![(1, w.nodes[0].clone()), (2, w.nodes[1].clone()), (3, w.nodes[2].clone())];
    for seat in [2u16, 3] {
        let key = stranger(50 + seat as u8);
        let (admit, hash) = w.admit(&key, seat, T0);
        assert_eq!(w.code(&Command::Ceremony(admit)), None);
        nodes.remove(1);
        for (index, voucher) in &nodes {
            assert_eq!(w.code(&Command::Ceremony(messages::vouch(&cluster_id, voucher, *index, hash))), None);
        }
        nodes.push((seat + 2, key));
    }
    let indices: Vec<u16> = view::signers(w.state()).unwrap().keys.keys().map(|index| index.0).collect();
    assert_eq!(indices, [1, 4, 5]);
    // A valid policy is approved, and ten seconds pass.
    assert_eq!(w.govern(ActionKind::SetAppPolicy, Object::App(AppId([2; 20])), 0, World::policy(Rate::DEFAULT).encode(), 5), None);
    let action_id = *w.state().governance.pending.keys().next().unwrap();
    let clocks = nodes.iter().map(|(index, key)| (*index, key.clone(), T0 + 20_000));
    assert_eq!(w.code(&Command::Beacon(messages::beacon(&cluster_id, w.latest_beacon(), clocks))), None);
    let mono = |(index, key): &(u16, SigningKey)| {
        let mut mono = Mono { index: NodeIndex(*index), elapsed_ms: 20_000, sig: [0; 64] };
        mono.sig = key.sign(&mono.signed_bytes(&cluster_id, &action_id)).to_bytes();
        mono
    };
    // Try the activation with all nodes in force, and with only those that still hold a share.
    let tries = [nodes.iter().map(mono).collect(), nodes.iter().take(1).map(mono).collect()];
    let outcomes = tries.map(|monos| w.code(&Command::Governance(Entry::Activate { action_id, monos })));
    assert!(outcomes.contains(&None), "all three nodes say that the time is over, and the policy is never activated: {outcomes:?}");
}

#[test]
fn m10_an_admit_of_the_last_incarnation_locks_nobody_out() {
    let mut w = World::formed(Rate::DEFAULT);
    let admit = |w: &World, key: &SigningKey, incarnation| Command::Ceremony(w.admit(key, 2, incarnation).0);
    // Node 3 proposes it, nobody vouches for it.
    let lie = admit(&w, &stranger(66), u64::MAX);
    let _refused_or_not = w.code(&lie);
    for beat in 1..=10 {
        assert_eq!(w.beacon(&[T0 + beat * 30_000, T0 + beat * 30_000]), None);
    }
    // Seat 2 restarts without its key, five minutes later. Its incarnation is its clock.
    let honest = admit(&w, &stranger(22), T0 + 300_000);
    assert_eq!(w.code(&honest), None, "an honest node can never have its seat again");
}

/// Otherwise sixteen forged Admits could evict the honest one before its evidence is verified.
#[test]
fn m10_an_admit_is_proposed_by_the_node_that_it_is_about() {
    let w = World::formed(Rate::DEFAULT);
    let admit = Command::Ceremony(w.admit(&stranger(67), 2, 1).0);
    assert_eq!(KmsMachine::proposer(&admit.encode()), Some(Seat(2)));
    for other in [Command::Checkpoint, w.recorded(vec![w.intent(1)])] {
        assert_eq!(KmsMachine::proposer(&other.encode()), None, "any node may");
    }
    assert_eq!(KmsMachine::proposer(&[]), None);
}

#[test]
fn m11_intents_above_the_rate_do_not_fill_the_log() {
    let mut w = World::formed(Rate { per_second: 1, burst: 1 });
    let first = w.intent(0);
    let first = w.recorded(vec![first]);
    assert_eq!(w.code(&first), None);
    let before = w.machine.size();
    let tries = 10_000u32;
    let numbers: Vec<u32> = (0..tries).collect();
    for batch in numbers.chunks(250) {
        let intents = batch.iter().map(|number| {
            let mut intent = w.intent(7);
            intent.req_hash[..4].copy_from_slice(&number.to_be_bytes());
            intent
        });
        let command = w.recorded(intents.collect());
        let answer = w.apply(&command);
        assert!(answer.outcomes.iter().all(|outcome| RefusalCode::from_number(outcome.code) == Some(RefusalCode::RateLimited)));
    }
    let grown = w.machine.size() - before;
    let bytes: usize = w.leaves[w.leaves.len() - grown as usize..].iter().map(|leaf| leaf.record.len() + leaf.body.len()).sum();
    assert!(grown <= 100, "{tries} refused intents made {grown} leaves, {bytes} bytes on every node for ever");
}

#[test]
fn m10_a_node_that_comes_back_without_end_does_not_fill_the_state() {
    let mut w = World::formed(Rate::DEFAULT);
    let vouchers = [(1, w.nodes[0].clone()), (2, w.nodes[1].clone())];
    let mut admitted = 0;
    for number in 0..60u8 {
        let (admit, hash) = w.admit(&stranger(100 + number), 3, u64::MAX);
        if w.code(&Command::Ceremony(admit)).is_some() {
            continue;
        }
        admitted += 1;
        for (index, key) in &vouchers {
            let vouch = messages::vouch(&w.cluster_id, key, *index, hash);
            assert_eq!(w.code(&Command::Ceremony(vouch)), None);
        }
    }
    assert_eq!(admitted, dstack_protocol::limits::ADMISSIONS_PER_HOUR_MAX);
    // An hour later a machine that restarts has its seat again.
    for beat in 1..=130 {
        assert_eq!(w.beacon(&[T0 + beat * 30_000, T0 + beat * 30_000]), None);
    }
    let honest = w.admit(&stranger(99), 3, u64::MAX).0;
    assert_eq!(w.code(&Command::Ceremony(honest)), None);
}
