//! Tests of custodians and their packages, with real shares of root `prf`.

use dstack_protocol::RootTag;
use dstack_protocol::ceremony::{CeremonyKind, ComplainBody, JoinBody};
use dstack_protocol::custodians::{Custodian, Custodians, ProveBody};
use dstack_protocol::limits::PROOF_EVERY_MS;
use dstack_protocol::state::PackageRow;
use dstack_test_ledger::custodians::{back_up, key, name, verdict};
use dstack_threshold::dkg::EncryptionKey;
use dstack_threshold::prf::PrfShare;

use super::*;
use crate::commands::{backup, ceremony, epochs};
use crate::custodian;
use crate::health::{Alarm, Attendance};
use crate::runs::run_of;

const FIRST: NodeIndex = NodeIndex::FIRST_CUSTODIAN;

/// A cluster with the custodians 1, 2 and 3, and a package from nodes 1 and 2.
fn backed_up(alter: fn(u16, &mut [u8])) -> (World, Vec<PrfShare>) {
    let mut w = World::new();
    w.form();
    assert_eq!(w.beacon(&[T0, T0]), None);
    let shares = w.dkg();
    assert!(!backup::is_due(w.state()));
    name(&mut w, &[1, 2, 3]);
    back_up(&mut w, &shares[..2], alter);
    assert!(!backup::is_due(w.state()));
    (w, shares)
}

/// Applies a message, and returns the outcome of the check that precedes a proposal. The two must agree on whether it is valid.
fn submit(w: &mut World, message: &Message) -> Option<RefusalCode> {
    let predicted = backup::check(w.state(), &w.cluster_id, message).err();
    assert_eq!(w.code(&Command::Ceremony(message.clone())).is_none(), predicted.is_none(), "{predicted:?}");
    predicted
}

fn prove(w: &mut World, seeds: &[u8]) {
    for seed in seeds {
        let proof = verdict(w, *seed);
        assert_eq!((proof.kind, submit(w, &proof)), (MessageKind::Prove, None));
    }
}

fn signed_by(w: &World, seed: u8, message: Message) -> Message {
    key(seed).signing.sign_message(&w.cluster_id, message.kind, message.index, message.inst, message.body)
}

/// The numbers of the kept packages, and that of the one that counts.
fn kept(w: &World) -> (Vec<u32>, Option<u32>) {
    (w.state().packages.keys().copied().collect(), backup::newest_counting(w.state()).map(|package| package.attempt.open.attempt))
}

#[test]
fn custodians_need_k_operators_new_indices_and_distinct_valid_keys() {
    let (mut w, _) = backed_up(|_, _| {});
    let (a, b, before) = (key(4).public(), key(5).public(), view::custodians(w.state()));
    let list = |version, threshold, second| Custodians::numbered(version, threshold, [a, second]).unwrap();
    for bad in [
        list(1, 1, b),
        list(1, 3, b),
        list(0, 2, b),
        list(2, 2, b),
        list(1, 2, Custodian { ek: a.ek, ..b }),
        list(1, 2, Custodian { sign_key: a.sign_key, ..b }),
        list(1, 2, Custodian { ek: [0; 32], ..b }),
        list(1, 2, Custodian { ek: [0xff; 32], ..b }),
        list(1, 2, Custodian { sign_key: [0; 32], ..b }),
        Custodians { threshold: 2, members: [(NodeIndex(1), a), (NodeIndex(2), b)].into() },
    ] {
        assert_eq!(
            w.govern(ActionKind::SetCustodians, Object::Custodians, 1, bad.encode(), 0),
            Some(RefusalCode::BadActionBody),
            "{bad:?}"
        );
    }
    assert_eq!((Custodians::numbered(4096, 2, [a, b]), Custodians::numbered(4095, 2, [a; 9])), (None, None));
    assert_eq!(w.govern(ActionKind::Revoke, Object::Custodians, 1, vec![], 0), Some(RefusalCode::Malformed));
    let action = w.action(ActionKind::SetCustodians, Object::Custodians, list(1, 2, b).encode());
    assert_eq!((w.propose(action.clone(), 1), view::custodians(w.state())), (None, before));
    assert_eq!((w.propose(action, 2), view::custodians(w.state())), (None, Some(list(1, 2, b))));
}

#[test]
fn a_package_that_counts_is_kept_until_a_newer_one_counts() {
    let (mut w, shares) = backed_up(|_, _| {});
    let alarms = |w: &World| Alarm::BackupUnproved.is_raised(w.state(), &Attendance::default());
    prove(&mut w, &[1]);
    assert_eq!((kept(&w), alarms(&w)), ((vec![2], None), true));
    prove(&mut w, &[3]);
    assert_eq!((kept(&w), alarms(&w)), ((vec![2], Some(2)), false));
    for (seeds, newest) in [([1, 4], 3), ([1, 5], 4)] {
        name(&mut w, &seeds);
        back_up(&mut w, &shares[1..], |_, _| {});
        prove(&mut w, &[1]);
        assert_eq!((kept(&w), alarms(&w)), ((vec![2, newest], Some(2)), true));
    }
    prove(&mut w, &[5]);
    assert_eq!((kept(&w), alarms(&w)), ((vec![4], Some(4)), false));
    assert_eq!(w.leap(T0 + 90 * 86_400_000), None);
    for (seed, is_overdue) in [(1, true), (5, false)] {
        prove(&mut w, &[seed]);
        assert_eq!(alarms(&w), is_overdue);
    }
}

#[test]
fn a_proof_is_bound_to_its_author_package_and_beacon_and_counts_once_an_hour() {
    let (mut w, _) = backed_up(|_, _| {});
    let (good, withheld) = (verdict(&w, 1), verdict(&w, 2));
    let body = ProveBody::decode(&good.body).unwrap();
    let with = |body: ProveBody| Message { body: body.encode(), ..good.clone() };
    for (signer, message, code) in [
        (2, good.clone(), RefusalCode::BadMessageSignature),
        (4, Message { index: NodeIndex(FIRST.0 + 3), ..good.clone() }, RefusalCode::NotAdmitted),
        (1, Message { inst: [1; 32], ..good.clone() }, RefusalCode::UnknownInstance),
        (1, Message { kind: MessageKind::Ready, ..good.clone() }, RefusalCode::Malformed),
        (1, with(ProveBody { beacon: [1; 32], ..body }), RefusalCode::UnknownBeacon),
        (1, with(ProveBody { log_time: UnixMillis(u64::MAX), ..body }), RefusalCode::UnknownBeacon),
    ] {
        let message = signed_by(&w, signer, message);
        assert_eq!(submit(&mut w, &message), Some(code));
    }
    let of_node = messages::ceremony(&w.cluster_id, &node_key(1), MessageKind::Prove, 1, good.inst, good.body.clone());
    assert_eq!(
        [&of_node, &good, &good].map(|message| submit(&mut w, message)),
        [Some(RefusalCode::NotAHolder), None, Some(RefusalCode::Duplicate)]
    );
    for (later, outcome) in [(PROOF_EVERY_MS - 1, Some(RefusalCode::Duplicate)), (PROOF_EVERY_MS, None)] {
        assert_eq!(w.leap(T0 + later), None);
        assert_eq!([&verdict(&w, 1), &good].map(|message| submit(&mut w, message)), [outcome, Some(RefusalCode::Duplicate)]);
    }
    assert_eq!((w.leap(T0 + 2 * PROOF_EVERY_MS), submit(&mut w, &withheld)), (None, Some(RefusalCode::UnknownBeacon)));
}

#[test]
fn only_a_true_complaint_convicts_the_dealer_and_makes_a_package_due() {
    let (mut w, shares) = backed_up(|dealer, deal| *deal.last_mut().unwrap() ^= u8::from(dealer == 1));
    let (complaint, before) = (verdict(&w, 3), w.state().clone());
    let of_honest_dealer = ComplainBody { dealer: NodeIndex(2), ..ComplainBody::decode(&complaint.body).unwrap() }.encode();
    for (signer, message, code) in [
        (3, Message { body: of_honest_dealer, ..complaint.clone() }, RefusalCode::BadProof),
        (3, Message { body: vec![], ..complaint.clone() }, RefusalCode::BadProof),
        (1, Message { index: FIRST, ..complaint.clone() }, RefusalCode::BadProof),
        (1, complaint.clone(), RefusalCode::BadMessageSignature),
    ] {
        let message = signed_by(&w, signer, message);
        assert_eq!(submit(&mut w, &message), Some(code));
    }
    // The same seeds give the same ephemeral keys, so there the complaint has a valid proof and opens a correct sub-share.
    assert_eq!(submit(&mut backed_up(|_, _| {}).0, &complaint), Some(RefusalCode::BadProof));
    assert_eq!((&w.state().packages, &w.state().resharing), (&before.packages, &before.resharing));

    prove(&mut w, &[1, 2]);
    assert_eq!([submit(&mut w, &complaint), submit(&mut w, &complaint)], [None, Some(RefusalCode::Duplicate)]);
    assert!(backup::is_due(w.state()) && w.state().resharing.convicted.keys().eq(&[NodeIndex(1)]));
    let same_dealers = Open { attempt: 3, ..before.packages[&2].attempt.open.clone() };
    assert_eq!(w.code(&Command::Open(same_dealers)), Some(RefusalCode::OutOfOrder));
    back_up(&mut w, &shares[1..], |_, _| {});
    prove(&mut w, &[3]);
    assert_eq!(kept(&w), (vec![2, 3], Some(2)));
}

#[test]
fn a_snapshot_cannot_fake_a_backup() {
    let (mut w, _) = backed_up(|_, _| {});
    prove(&mut w, &[1]);
    let (at, proof) = w.state().packages[&2].proofs[&FIRST].clone();
    let (second, of_node) =
        (NodeIndex(FIRST.0 + 1), messages::ceremony(&w.cluster_id, &node_key(1), proof.kind, 1, proof.inst, proof.body.clone()));
    let is_accepted = |forge: &dyn Fn(&mut PackageRow)| {
        let mut state = w.state().clone();
        forge(state.packages.get_mut(&2).unwrap());
        w.machine.restored(&state.to_bytes()).is_ok()
    };
    assert!(is_accepted(&|_| {}));
    assert!(!is_accepted(&|package| _ = package.proofs.insert(second, (at, proof.clone()))));
    assert!(!is_accepted(&|package| _ = package.proofs.insert(second, (at, Message { index: second, ..proof.clone() }))));
    assert!(!is_accepted(&|package| _ = package.proofs.insert(NodeIndex(1), (at, of_node.clone()))));
    assert!(!is_accepted(&|package| _ = package.proofs.insert(FIRST, (at.plus_ms(1), proof.clone()))));
    assert!(!is_accepted(&|package| {
        package.proofs.clear();
        package.attempt.messages.pop();
    }));
    let mut other_root = w.state().clone();
    other_root.roots.values_mut().for_each(|row| row.public_key = row.vks[&NodeIndex(1)].clone());
    assert_eq!(backup::check_snapshot(&other_root, &w.cluster_id), Err(RefusalCode::BadTranscript));
}

#[test]
fn the_first_deals_of_custodians_restore_the_root_and_none_is_proposed_twice() {
    let (mut w, _) = backed_up(|_, _| {});
    epochs::await_recovery(w.machine.state.as_mut().unwrap(), 2);
    let open = ceremony::opening(
        w.state(),
        CeremonyKind::Recovery,
        ceremony::recovery_dealers(w.state()).unwrap(),
        (1..=3).map(NodeIndex).collect(),
    );
    let (join_id, (beacon_pos, beacon)) = (open.join_id(&w.cluster_id), w.latest_beacon());
    assert_eq!(w.code(&Command::Open(open)), None);
    for index in 1..=3 {
        let join = JoinBody {
            beacon_pos,
            beacon,
            keys: vec![(RootTag::Prf, EncryptionKey::new(w.dealer_seed(index)).public())],
            evidence: vec![5],
        };
        assert_eq!(w.code(&w.message(index, MessageKind::Join, join_id, join.encode())), None);
    }
    let state = custodian::extract(w.machine.definition(), w.state());
    let deal = |seed| {
        custodian::deal(
            &state,
            &w.cluster_id,
            &state.packages[&2],
            state.attempt.as_ref().unwrap(),
            &key(seed),
            &w.dealer_seed(seed.into()),
        )
    };
    assert_eq!(deal(4), Err(RefusalCode::NotAHolder));
    let [one, two, three] = [1, 2, 3].map(|seed| deal(seed).unwrap().remove(0));

    let (mut lied_to, lie) = (w.clone(), signed_by(&w, 1, Message { body: two.body.clone(), ..one.clone() }));
    assert_eq!([&lie, &two].map(|deal| submit(&mut lied_to, deal)), [None, Some(RefusalCode::UnknownInstance)]);
    assert!(epochs::is_convicted(lied_to.state(), FIRST));

    let outcomes = [&signed_by(&w, 2, one.clone()), &one, &one, &three, &two].map(|deal| submit(&mut w, deal));
    assert_eq!(outcomes, [Some(RefusalCode::BadMessageSignature), None, Some(RefusalCode::Duplicate), None, Some(RefusalCode::Duplicate)]);
    let run = run_of(w.state(), &w.cluster_id, w.state().attempt.as_ref().unwrap(), RootTag::Prf).unwrap();
    assert_eq!(run.dealt().unwrap().public_key, state.root_key(GENERATION, RootTag::Prf).unwrap());
    assert!(run.receive(NodeIndex(2), &EncryptionKey::new(w.dealer_seed(2)), w.dealer_seed(2)).unwrap().1.is_some());
}
