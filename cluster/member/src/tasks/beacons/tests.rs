//! Tests of beacons with wrong clocks and invalid readings.

use std::sync::Mutex;

use dstack_protocol::UnixMillis;
use dstack_protocol::governance::{ActionKind, Object};

use super::*;
use dstack_test_cluster::cluster::Cluster;
use dstack_test_cluster::peers::{InProcess, PeerBehaviour};
use dstack_test_cluster::{TestNow, until};

const TEN_YEARS_MS: u64 = 315_360_000_000;

/// A node that answers the leader with the reading of the clock `now`.
fn honest(cluster: &Cluster, seat: u16, now: &TestNow) -> (u16, PeerBehaviour) {
    (seat, answering(node(cluster, seat, now, Arc::default())))
}

fn answering(node: Beacons) -> PeerBehaviour {
    let answer = move |body: &[u8]| node.reading(ClockAsk::decode(body).unwrap()).map(|reading| reading.encode(&node.cluster_id));
    PeerBehaviour::Answers(Arc::new(answer))
}

fn node(cluster: &Cluster, seat: u16, now: &TestNow, peers: Arc<InProcess>) -> Beacons {
    Beacons {
        cluster_id: cluster.id,
        seat: Seat(seat),
        node_key: Arc::clone(&cluster.keys[usize::from(seat) - 1]),
        log: cluster.log.node(seat == 1),
        peers,
        now: now.port(),
        clock_reference: Mutex::default(),
    }
}

fn ask(cluster: &Cluster) -> ClockAsk {
    let (prev_beacon_pos, prev_beacon) = cluster.latest_beacon();
    ClockAsk { prev_beacon_pos, prev_beacon }
}

async fn propose(leader: &Beacons, cluster: &Cluster) -> Result<(), Refusal> {
    let due = cluster.log.read(|state| leader.due(state)).unwrap();
    leader.propose(&due).await
}

/// A reading that is ten years ahead and has a wrong signature.
fn forged(cluster: &Cluster, index: u16) -> Vec<u8> {
    let ask = ask(cluster);
    let reading = Reading {
        prev_beacon_pos: ask.prev_beacon_pos,
        prev_beacon: ask.prev_beacon,
        index: NodeIndex(index),
        unix_ms: cluster.born.plus_ms(TEN_YEARS_MS),
        rand: [3; 32],
        sig: [4; 64],
    };
    reading.encode(&cluster.id)
}

#[test]
fn a_clock_is_read_for_the_latest_beacon_only() {
    let cluster = Cluster::new(3, 0);
    let now = TestNow::at(cluster.born.plus_ms(77));
    let second = node(&cluster, 2, &now, Arc::default());
    let reading = second.reading(ask(&cluster)).unwrap();
    assert_eq!((reading.index, reading.unix_ms), (NodeIndex(2), cluster.born.plus_ms(77)));
    assert!(verify(&cluster.keys[1].public(), &reading.signed_bytes(&cluster.id), &reading.sig));
    assert_ne!(second.reading(ask(&cluster)).unwrap().rand, reading.rand, "fresh randomness");

    let old = ask(&cluster);
    assert_eq!(cluster.beacon(cluster.born.plus_ms(1000)), None);
    let mut ahead = ask(&cluster);
    ahead.prev_beacon_pos += 1;
    let mut forked = ask(&cluster);
    forked.prev_beacon[0] ^= 1;
    for wrong in [old, ahead, forked, ClockAsk { prev_beacon_pos: 0, prev_beacon: cluster.id.0 }] {
        let refusal = second.reading(wrong).unwrap_err();
        assert_eq!(refusal.code, RefusalCode::NotYet);
        assert!(refusal.retry_after_ms > 0);
    }
    assert!(second.reading(ask(&cluster)).is_ok());
}

#[test]
fn a_key_that_is_not_admitted_reads_nothing() {
    let cluster = Cluster::new(3, 0);
    let now = TestNow::at(cluster.born);
    let mut restarted = node(&cluster, 2, &now, Arc::default());
    restarted.node_key = Arc::new(NodeKey::new(dstack_secret::Secret::from_fn(|seed| seed.fill(99))));
    assert_eq!(restarted.reading(ask(&cluster)).unwrap_err().code, RefusalCode::NotAdmitted);
}

#[tokio::test(start_paused = true)]
async fn log_time_is_the_earliest_of_the_latest_t_clocks_that_agree() {
    let cluster = Cluster::new(5, 0);
    let offsets = [5_000, 6_000, 1_000, TEN_YEARS_MS, 7_000];
    let others = (1..).zip(offsets).skip(1);
    let peers = InProcess::new(others.map(|(seat, offset)| honest(&cluster, seat, &TestNow::at(cluster.born.plus_ms(offset)))));
    let leader = node(&cluster, 1, &TestNow::at(cluster.born.plus_ms(offsets[0])), peers);
    propose(&leader, &cluster).await.unwrap();
    assert_eq!(cluster.log_time(), cluster.born.plus_ms(5_000), "neither the slow clock nor the one ten years ahead decides");
}

#[tokio::test(start_paused = true)]
async fn one_bad_answer_does_not_stop_a_beacon() {
    let cluster = Cluster::new(3, 0);
    let now = TestNow::at(cluster.born.plus_ms(5_000));
    let stale = {
        // Genuine, but over the beacon before.
        let reading = node(&cluster, 3, &now, Arc::default()).reading(ask(&cluster)).unwrap().encode(&cluster.id);
        assert_eq!(cluster.beacon(cluster.born.plus_ms(1)), None);
        reading
    };
    let long = || {
        let mut bytes = node(&cluster, 3, &now, Arc::default()).reading(ask(&cluster)).unwrap().encode(&cluster.id);
        bytes.push(0);
        bytes
    };
    let bad: [&dyn Fn() -> Vec<u8>; 7] = [
        &|| forged(&cluster, 3),
        &|| forged(&cluster, 1),
        &|| forged(&cluster, 9),
        &|| stale.clone(),
        &long,
        &|| b"noise".to_vec(),
        &Vec::new,
    ];
    for bad in bad {
        let before = cluster.latest_beacon();
        let peers = InProcess::new([honest(&cluster, 2, &now), (3, PeerBehaviour::Replies(bad()))]);
        propose(&node(&cluster, 1, &now, peers), &cluster).await.unwrap();
        assert_ne!(cluster.latest_beacon(), before);
        assert!(cluster.log_time() <= now.get());
    }
}

#[tokio::test(start_paused = true)]
async fn too_few_readings_make_no_beacon() {
    let cluster = Cluster::new(3, 0);
    let now = TestNow::at(cluster.born.plus_ms(5_000));
    let before = cluster.log.size();
    let peers = InProcess::new([(3, PeerBehaviour::Replies(forged(&cluster, 2)))]);
    let refusal = propose(&node(&cluster, 1, &now, peers), &cluster).await.unwrap_err();
    assert_eq!(refusal.code, RefusalCode::TooFewReadings);
    assert!(refusal.retry_after_ms > 0);
    assert_eq!(cluster.log.size(), before, "nothing is proposed that must fail");
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_makes_a_beacon_at_once_and_a_follower_none() {
    let cluster = Cluster::new(3, 0);
    let now = TestNow::at(cluster.born.plus_ms(2_000));
    let follower = tokio::spawn(Arc::new(node(&cluster, 2, &now, Arc::default())).run());
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert_eq!(cluster.log_time(), cluster.born);
    let peers = InProcess::new([honest(&cluster, 3, &now)]);
    let leader = tokio::spawn(Arc::new(node(&cluster, 1, &now, peers)).run());
    let wanted: UnixMillis = now.get();
    let made = until("a beacon", || (cluster.log_time() == wanted).then_some(()));
    tokio::time::timeout(Duration::from_secs(10), made).await.unwrap();
    follower.abort();
    leader.abort();
}

/// Two of three clocks are ten years ahead for one beacon, then right again.
#[tokio::test(start_paused = true)]
async fn s7_wrong_clocks_that_are_set_right_leave_a_cluster_that_serves() {
    let cluster = Cluster::new(3, 0);
    let clock = |ahead_ms| TestNow::at(cluster.born.plus_ms(5_000 + ahead_ms));
    for ahead_ms in [TEN_YEARS_MS, 0, 0] {
        let peers = InProcess::new([honest(&cluster, 2, &clock(ahead_ms)), honest(&cluster, 3, &clock(0))]);
        let _refused_or_not = propose(&node(&cluster, 1, &clock(ahead_ms), peers), &cluster).await;
    }
    let serves = dstack_release::clearance::check_clock(cluster.log_time(), clock(0).get());
    assert_eq!(serves.map_err(|refusal| refusal.to_string()), Ok(()), "every release is refused, for good");
}

/// The node saw log time go, then its host sets its clock.
#[tokio::test(start_paused = true)]
async fn s7_a_clock_that_leaves_log_time_is_not_signed_and_stops_no_beacon() {
    let cluster = Cluster::new(3, 0);
    let clocks = [1, 2, 3].map(|_| TestNow::at(cluster.born.plus_ms(1_000)));
    let peers = InProcess::new([2u16, 3].map(|seat| {
        let other = node(&cluster, seat, &clocks[usize::from(seat) - 1], Arc::default());
        assert!(other.reading(ask(&cluster)).is_ok());
        (seat, answering(other))
    }));
    let leader = node(&cluster, 1, &clocks[0], peers);
    assert!(leader.reading(ask(&cluster)).is_ok());
    // Its own clock, the leader's: an hour ahead, ten years ahead, an hour behind.
    for wrong in [cluster.born.plus_ms(3_600_000), cluster.born.plus_ms(TEN_YEARS_MS), UnixMillis(cluster.born.0 - 3_600_000)] {
        clocks[0].set(wrong);
        assert_eq!(leader.reading(ask(&cluster)).unwrap_err().code, RefusalCode::ClockSkew);
        let before = cluster.latest_beacon();
        propose(&leader, &cluster).await.unwrap();
        assert_ne!(cluster.latest_beacon(), before, "the others' clocks suffice");
        assert_eq!(cluster.log_time(), cluster.born.plus_ms(1_000));
    }
    // With a second one wrong there are too few.
    clocks[1].set(cluster.born.plus_ms(3_600_000));
    assert_eq!(propose(&leader, &cluster).await.unwrap_err().code, RefusalCode::ClockSkew);
    clocks[0].set(cluster.born.plus_ms(2_000));
    let before = cluster.latest_beacon();
    propose(&leader, &cluster).await.unwrap();
    assert_ne!(cluster.latest_beacon(), before, "set right, it counts again");
}

/// All nodes were off for a week: right clocks, and no beacon that any of them saw live.
#[tokio::test(start_paused = true)]
async fn s7_a_cluster_that_was_off_for_a_week_waits_for_its_operators_and_makes_no_leaves_meanwhile() {
    const WEEK_MS: u64 = 7 * 86_400_000;
    let cluster = Cluster::new(3, 0);
    let leader = |after_ms: u64| {
        let now = TestNow::at(cluster.born.plus_ms(after_ms));
        node(&cluster, 1, &now, InProcess::new([honest(&cluster, 2, &now)]))
    };
    let size = cluster.log.size();
    let refusal = propose(&leader(WEEK_MS), &cluster).await.unwrap_err();
    assert_eq!(refusal.code, RefusalCode::ClockStep);
    assert!(refusal.code.fix().contains("dstack policy resume"));
    assert_eq!(cluster.log.size(), size);
    let until = cluster.born.plus_ms(WEEK_MS + 3_600_000);
    assert_eq!(cluster.govern(ActionKind::Resume, Object::Settings, until.0.to_be_bytes().to_vec()), None);
    propose(&leader(WEEK_MS), &cluster).await.unwrap();
    assert_eq!(cluster.log_time(), cluster.born.plus_ms(WEEK_MS));
    // A night needs nobody.
    propose(&leader(WEEK_MS + 12 * 3_600_000), &cluster).await.unwrap();
    assert_eq!(cluster.log_time(), cluster.born.plus_ms(WEEK_MS + 12 * 3_600_000));
}
