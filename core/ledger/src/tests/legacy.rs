//! Tests of quotas and first sightings in legacy mode.

use super::*;

#[test]
fn a_sighting_is_of_the_statement_and_not_of_its_encoding() {
    let mut w = World::formed(Rate { per_second: 100, burst: 100 });
    let over = |w: &World, number: u32, encoding: u8| {
        let intents = vec![legacy(w, number, 1, encoding)];
        let unsigned = IntentBatch { coordinator: NodeIndex(1), sig: [0; 64], intents, statements: vec![[7; 32]] };
        Command::Intents(w.signed_batch(0, unsigned))
    };
    for (at, expected) in [(0, None), (86_400_000, None), (86_400_001, Some(RefusalCode::EvidenceSeen))] {
        if at > 0 {
            assert_eq!(w.leap(T0 + at), None);
        }
        for encoding in [1, 2] {
            let command = over(&w, u32::from(encoding), encoding);
            assert_eq!(w.code(&command), expected, "encoding {encoding} after {at} ms");
        }
    }
    let sightings = &w.state().sightings;
    assert_eq!(sightings[&APP].iter().map(|(name, at)| (*name, at.0)).collect::<Vec<_>>(), [([7; 32], T0)]);
}

#[test]
fn a_serving_node_spends_thirty_seconds_worth_and_waits_for_log_time() {
    let mut w = World::formed(Rate { per_second: 100_000, burst: 10_000_000 });
    let burst = Rate::LEGACY_NODE.burst;
    let numbers: Vec<u32> = (0..burst).collect();
    for batch in numbers.chunks(256) {
        let command = w.recorded(batch.iter().map(|number| legacy(&w, *number, 1, 7)).collect());
        assert!(w.apply(&command).outcomes.iter().all(|outcome| outcome.code == 0));
    }
    let next = legacy(&w, burst, 1, 7);
    assert_eq!(outcome(&mut w, next), (Some(RefusalCode::RateLimited), 2), "a token comes in 5/3 ms");
    let other = legacy(&w, burst, 2, 7);
    assert_eq!(outcome(&mut w, other).0, None, "another node has its own");
    let native = w.intent(5);
    assert_eq!(outcome(&mut w, native).0, None, "client mode has no such quota");
    assert_eq!(w.beacon(&[T0 + 10, T0 + 10]), None);
    let later = legacy(&w, burst + 1, 1, 7);
    assert_eq!(outcome(&mut w, later).0, None);
    assert_eq!(w.beacon(&[T0 + 30_100, T0 + 30_100]), None);
    assert!(w.state().node_rates.is_empty(), "full buckets have no rows");
}

#[test]
fn first_sightings_are_noted_by_accepted_intents_and_kept_for_400_days() {
    let day = 86_400_000;
    let mut w = World::formed(Rate { per_second: 1, burst: 2 });
    let seen = |w: &World| -> Vec<(u8, u64)> {
        w.state().sightings.get(&APP).into_iter().flat_map(|seen| seen.iter()).map(|(hash, at)| (hash[0], at.0 - T0)).collect()
    };
    let stranger = legacy(&w, 0, 9, 1);
    assert_eq!(outcome(&mut w, stranger).0, Some(RefusalCode::NotTheCoordinator), "no node of that index");
    for number in [1, 2] {
        let intent = legacy(&w, number, 1, 1);
        assert_eq!(outcome(&mut w, intent).0, None);
    }
    let refused = legacy(&w, 3, 1, 2);
    assert_eq!(outcome(&mut w, refused).0, Some(RefusalCode::RateLimited));
    assert_eq!(seen(&w), [(1, 0)], "what is refused leaves nothing");
    for (at, evidence, expected) in [
        (day, 1, None),
        (day + 1, 1, Some(RefusalCode::EvidenceSeen)),
        (day + 5, 2, None),
        (400 * day, 1, Some(RefusalCode::EvidenceSeen)),
        (400 * day + 1, 1, None),
    ] {
        assert_eq!(w.leap(T0 + at), None);
        let intent = legacy(&w, 9, 2, evidence);
        assert_eq!(outcome(&mut w, intent).0, expected, "evidence {evidence} at {at}");
    }
    assert_eq!(seen(&w), [(1, 400 * day + 1), (2, day + 5)]);
    // The rows are part of the state that a snapshot carries.
    assert_eq!(w.apply(&Command::Checkpoint).outcomes[0].code, 0);
    let restored = w.machine.restored(&w.machine.snapshot()).unwrap();
    assert_eq!(restored.state(), w.machine.state());
}
