//! Tests of the coordinator's signature over a batch of intents.

use dstack_audit::AuditError;
use dstack_protocol::command::CommandAnswer;
use dstack_protocol::intent_batch::BatchSignature;

use super::*;
use crate::commands::intents::above_rate;

const NAMED: u16 = 2;

fn codes(answer: &CommandAnswer) -> Vec<Option<RefusalCode>> {
    answer.outcomes.iter().map(|outcome| RefusalCode::from_number(outcome.code)).collect()
}

fn kinds(w: &World, from: usize) -> Vec<RecordKind> {
    w.leaves[from..].iter().map(|leaf| Record::decode(&leaf.record).unwrap().kind).collect()
}

fn verified(w: &World) -> Result<dstack_audit::LogReport, AuditError> {
    verify_log(w.cluster_id, [], w.leaves.iter().map(|leaf| (leaf.record.clone(), Some(leaf.body.clone()))))
}

/// A malicious leader can write any batch into the Raft log, so `apply` must refuse it.
#[test]
fn a_leader_that_names_another_node_spends_and_records_nothing() {
    let mut w = World::formed(Rate { per_second: 100, burst: 100 });
    let intent = legacy(&w, 1, NAMED, 7);
    let right = w.batch(1, NAMED, vec![intent.clone()]);
    let mut bent = right.clone();
    bent.sig[3] ^= 1;
    let other = legacy(&w, 2, NAMED, 7);
    let elsewhere = IntentBatch { statements: vec![[8; 32]], ..right.clone() };
    let lies = [
        ("unsigned", Command::Intents(IntentBatch { sig: [0; 64], ..right.clone() })),
        ("signed by the liar", Command::Intents(w.batch(0, NAMED, vec![intent.clone()]))),
        ("signed by the liar in its own name", Command::Intents(w.batch(0, 1, vec![intent.clone()]))),
        ("a bent signature", Command::Intents(bent)),
        ("another statement", Command::Intents(elsewhere)),
        ("the signature of another batch", Command::Intents(IntentBatch { intents: vec![other], ..right.clone() })),
        (
            "an intent smuggled into a signed batch",
            Command::Intents(IntentBatch { intents: vec![intent.clone(), legacy(&w, 3, NAMED, 8)], ..right.clone() }),
        ),
        ("an index without a seat", Command::Intents(w.batch(0, 9, vec![Intent { coordinator: NodeIndex(9), ..intent.clone() }]))),
    ];
    let before = w.state().clone();
    for (what, command) in lies {
        let from = w.leaves.len();
        let answer = w.apply(&command);
        assert!(codes(&answer).iter().all(|code| *code == Some(RefusalCode::NotTheCoordinator)), "{what}: {answer:?}");
        assert!(w.effects.contains(&Effect::Rejected { kind: RecordKind::Intent, code: RefusalCode::NotTheCoordinator }), "{what}");
        assert!(kinds(&w, from).iter().all(|kind| *kind == RecordKind::Intent), "{what}: no batch signature is recorded");
        let after = w.state();
        assert_eq!(
            (&after.intents, &after.node_rates, &after.sightings, &after.release_rates),
            (&before.intents, &before.node_rates, &before.sightings, &before.release_rates),
            "{what}"
        );
    }
    // The named node can still record the refused intent itself.
    assert_eq!(codes(&w.apply(&Command::Intents(right.clone()))), [None]);
    assert_eq!(w.state().node_rates.keys().copied().collect::<Vec<_>>(), [(NodeIndex(NAMED), Mode::Legacy)]);
    // A replay is a duplicate: it makes no leaf and spends nothing.
    let spent = w.state().node_rates.clone();
    let size = w.machine.size();
    let again = w.apply(&Command::Intents(right));
    assert_eq!(codes(&again), [None]);
    assert_eq!((again.outcomes[0].pos, w.machine.size()), (size - 1, size));
    assert_eq!(w.state().node_rates, spent);
    assert_eq!(verified(&w).unwrap().combined, BTreeMap::from([(NodeIndex(NAMED), 1)]));
}

#[test]
fn one_signature_stands_for_the_batch_of_all_modes() {
    let mut w = World::formed(Rate { per_second: 100, burst: 100 });
    let from = w.leaves.len();
    let batch = vec![w.intent(1), legacy(&w, 1, NAMED, 7), w.intent(2), legacy(&w, 2, NAMED, 7), legacy(&w, 1, NAMED, 7)];
    let answer = w.apply(&Command::Intents(w.batch(1, NAMED, batch.clone())));
    assert_eq!(codes(&answer), [None; 5]);
    let first = from as u64;
    let positions: Vec<u64> = answer.outcomes.iter().map(|outcome| outcome.pos).collect();
    assert_eq!(positions, [first + 1, first + 2, first + 3, first + 4, first + 2], "the signature has the first leaf, the copy none");
    assert_eq!(kinds(&w, from), [RecordKind::Coordinator, RecordKind::Intent, RecordKind::Intent, RecordKind::Intent, RecordKind::Intent]);
    let batch_signature = BatchSignature::decode(&w.leaves[from].body).unwrap();
    let named: Vec<_> = batch_signature.named.iter().map(|named| (named.intent_id, named.statement_id)).collect();
    assert_eq!(named, [1, 3, 1].map(|at: usize| (batch[at].id(), [7; 32])));
    let Some(Effect::IntentsRecorded(receipts)) = w.effects.pop() else { panic!("receipts") };
    for (receipt, intent) in receipts.iter().zip(&batch) {
        verify_receipt(receipt, intent).unwrap();
    }
    // Neither a wrong signature nor a client-mode intent that the signature does not cover spends any rate.
    let mixed = vec![w.intent(3), legacy(&w, 5, NAMED, 7)];
    let smuggled = IntentBatch { intents: vec![w.intent(4), w.intent(3), legacy(&w, 5, NAMED, 7)], ..w.batch(1, NAMED, mixed.clone()) };
    for lie in [w.batch(0, NAMED, mixed), smuggled] {
        let answer = w.apply(&Command::Intents(lie));
        assert!(codes(&answer).iter().all(|code| *code == Some(RefusalCode::NotTheCoordinator)), "{answer:?}");
    }
    let report = verified(&w).unwrap();
    assert_eq!(report.combined, BTreeMap::from([(NodeIndex(NAMED), 2)]));
    assert_eq!(report.intents["legacy"], (2, 2));
}

#[test]
fn m11_a_node_that_makes_up_releases_spends_its_own_rate() {
    let mut w = World::formed(Rate { per_second: 1, burst: 2 });
    let by = |w: &mut World, node: u16, nonces: &[u8]| {
        let command = w.recorded_by(node, nonces.iter().map(|nonce| w.intent(*nonce)).collect());
        codes(&w.apply(&command))
    };
    let limited = Some(RefusalCode::RateLimited);
    assert_eq!(by(&mut w, 3, &[1, 2, 3, 4]), [None, None, limited, limited]);
    assert_eq!(by(&mut w, 1, &[5, 6]), [None, None], "guests of another node have theirs");
    assert_eq!(by(&mut w, 2, &[1]), [None], "recorded already: nothing is spent");
    assert_eq!(above_rate(w.state(), &w.intent(7), NodeIndex(1)), Some(1000));
    assert_eq!(above_rate(w.state(), &w.intent(7), NodeIndex(2)), None);
    assert_eq!(w.state().release_rates.len(), 2);
    assert_eq!(w.beacon(&[T0 + 2000, T0 + 2000]), None);
    assert!(w.state().release_rates.is_empty(), "full buckets have no rows");
}

#[test]
fn a_log_that_names_a_node_without_its_signature_is_found_offline() {
    let mut w = World::formed(Rate { per_second: 100, burst: 100 });
    let from = w.leaves.len();
    let command = w.recorded(vec![legacy(&w, 1, NAMED, 7)]);
    assert_eq!(w.code(&command), None);
    assert_eq!(verified(&w).unwrap().combined, BTreeMap::from([(NodeIndex(NAMED), 1)]));
    // Forge the log: replace the leaf after the batch signature, replace the signature, or omit it.
    let entry = |w: &World, at: usize, kind: RecordKind, body: Vec<u8>| {
        let record = Record { pos: at as u64, body_hash: body_hash(kind, &body), ..Record::decode(&w.leaves[at].record).unwrap() };
        Leaf { pos: at as u64, record: Record { kind, ..record }.encode(), body }
    };
    let rule = |outcome: Result<dstack_audit::LogReport, AuditError>| match outcome {
        Err(AuditError::LogRule { pos, rule }) => (pos as usize, rule),
        other => panic!("{other:?}"),
    };
    let stands = "an applied intent of legacy and env-key mode stands behind its coordinator's signature";
    let honest = w.leaves.clone();
    w.leaves[from + 1] = entry(&w, from + 1, RecordKind::Intent, legacy(&w, 2, NAMED, 7).encode());
    assert_eq!(rule(verified(&w)), (from + 1, stands));
    w.leaves = honest.clone();
    let liars = w.batch(0, NAMED, vec![legacy(&w, 1, NAMED, 7)]).signature().encode();
    w.leaves[from] = entry(&w, from, RecordKind::Coordinator, liars);
    assert_eq!(verified(&w).unwrap_err(), AuditError::BadSignature { index: NodeIndex(NAMED) });
    w.leaves = honest;
    let intent = w.leaves[from + 1].body.clone();
    w.leaves[from] = entry(&w, from, RecordKind::Intent, intent);
    w.leaves.truncate(from + 1);
    assert_eq!(rule(verified(&w)), (from, stands));
}
