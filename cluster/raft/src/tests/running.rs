//! Clusters without faults, and nodes that stop and start.

use std::{collections::BTreeSet, sync::atomic::Ordering::SeqCst, time::Duration};

use dstack_protocol::Seat;
use dstack_storage::EngineKind;

use super::{Cluster, Fault, PATIENCE, eventually};
use crate::{Abstention, MembersError, ProposeError, RpcKind, Voting, tests::toy::Toy};

#[tokio::test(start_paused = true)]
async fn one_node_elects_itself_and_applies() {
    let cluster = Cluster::formed(1, EngineKind::Memory).await;
    assert_eq!(cluster.set(1, "a", "1").await.unwrap().response, b"was nothing");
    assert_eq!(cluster.set(1, "a", "2").await.unwrap().response, b"was 1");
    assert_eq!(cluster.node(1).initialize(&BTreeSet::from([Seat(1)])).await, Err(MembersError::AlreadyFormed));
}

#[tokio::test(start_paused = true)]
async fn a_follower_flushes_deferred_leaves_on_demand_and_every_node_in_the_end() {
    let cluster = Cluster::formed(3, EngineKind::Memory).await;
    cluster.nodes.values().for_each(|node| node.leaf_sink.1.is_on.store(true, SeqCst));
    for node in cluster.nodes.values() {
        let (raft, done) = (cluster.node(node.seat.0), cluster.set(node.seat.0, "a", "1").await.unwrap());
        assert!(raft.wait_applied(done.index, PATIENCE).await.unwrap());
        let was_leader = raft.watch_leadership().borrow().is_leader;
        raft.secure_leaves().await.unwrap();
        assert!(was_leader || !node.leaf_sink.1.is_unflushed.load(SeqCst), "seat {}", node.seat);
    }
    let is_flushed = || cluster.nodes.values().all(|node| !node.leaf_sink.1.is_unflushed.load(SeqCst));
    eventually("flush of the deferred leaves", || is_flushed().then_some(())).await;
}

async fn every_node_proposes(count: u16, engine: EngineKind) {
    let cluster = Cluster::formed(count, engine).await;
    let seats: Vec<u16> = (1..=count).collect();
    for seat in &seats {
        let done = cluster.set(*seat, &format!("k{seat}"), "v").await.unwrap();
        assert_eq!(done.response, b"was nothing");
    }
    // A read on any node sees what was acknowledged on any other.
    for seat in &seats {
        cluster.node(*seat).linearizable_read(PATIENCE).await.unwrap();
        assert_eq!(cluster.node(*seat).with_state(|toy| toy.map.len()).unwrap(), usize::from(count));
    }
    let state = cluster.assert_equal(&seats).await;
    assert_eq!(state.size, u64::from(count));
    for node in cluster.nodes.values() {
        let leaves = node.leaf_sink.0.lock().unwrap();
        assert_eq!(leaves.keys().copied().collect::<Vec<_>>(), (0..state.size).collect::<Vec<_>>());
        assert_eq!(node.watcher.told.lock().unwrap().len() as u64, state.size);
    }
    let proposes = cluster.network.delivered(RpcKind::Propose);
    assert!(proposes >= u64::from(count) - 1, "followers did not forward: {proposes}");
}

#[tokio::test(start_paused = true)]
async fn three_nodes_propose_through_any_of_them_in_memory() {
    every_node_proposes(3, EngineKind::Memory).await;
}

#[tokio::test(start_paused = true)]
async fn three_nodes_propose_through_any_of_them_on_sled() {
    every_node_proposes(3, EngineKind::Sled).await;
}

#[tokio::test(start_paused = true)]
async fn five_nodes_propose_through_any_of_them_on_redb() {
    every_node_proposes(5, EngineKind::Redb).await;
}

#[tokio::test(start_paused = true)]
async fn proposals_side_by_side_are_all_applied_in_one_order() {
    let cluster = Cluster::formed(3, EngineKind::Memory).await;
    let proposals = (0..300u32).map(|number| {
        let handle = cluster.node(1 + (number % 3) as u16).clone();
        tokio::spawn(async move { handle.propose(format!("set k{number} {number}").into_bytes(), PATIENCE).await })
    });
    let indices: BTreeSet<u64> = futures::future::join_all(proposals).await.into_iter().map(|done| done.unwrap().unwrap().index).collect();
    assert_eq!(indices.len(), 300);
    assert_eq!(cluster.assert_equal(&[1, 2, 3]).await.map.len(), 300);
}

async fn comes_back_from_disk(engine: EngineKind) {
    let mut cluster = Cluster::formed(3, engine).await;
    for number in 0..20 {
        cluster.set(1, &format!("k{number}"), "v").await.unwrap();
    }
    let before = cluster.assert_equal(&[1, 2, 3]).await;
    for seat in 1..=3 {
        cluster.kill(seat).await;
    }
    for seat in 1..=3 {
        cluster.restart(seat).await;
    }
    cluster.leader(&[1, 2, 3]).await;
    cluster.set(2, "after", "restart").await.unwrap();
    let after = cluster.assert_equal(&[1, 2, 3]).await;
    assert_eq!(after.size, before.size + 1);
    assert!(before.map.iter().all(|(key, value)| after.map.get(key) == Some(value)));
    // The entries were replayed and flagged as such. Their leaves were the same, or the sink would have refused them.
    let replays = |seat: u16| cluster.nodes[&seat].watcher.told.lock().unwrap().iter().filter(|(at, _)| at.replayed).count();
    assert!((1..=3).any(|seat| replays(seat) > 0), "nothing was replayed");
}

#[tokio::test(start_paused = true)]
async fn a_cluster_comes_back_from_sled() {
    comes_back_from_disk(EngineKind::Sled).await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_comes_back_from_redb() {
    comes_back_from_disk(EngineKind::Redb).await;
}

async fn snapshot_and_restart(engine: EngineKind) {
    let mut cluster = Cluster::formed(1, engine).await;
    for number in 0..10 {
        cluster.set(1, &format!("k{number}"), "v").await.unwrap();
    }
    let checkpoint = cluster.node(1).propose(b"checkpoint".to_vec(), PATIENCE).await.unwrap();
    cluster.set(1, "late", "v").await.unwrap();
    let status = eventually("a purged log", || {
        let status = cluster.node(1).status();
        (status.purged_index == Some(checkpoint.index)).then_some(status)
    })
    .await;
    // The snapshot is the state at the checkpoint and nothing else.
    assert_eq!(status.snapshot_index, Some(checkpoint.index));
    let before = cluster.node(1).with_state(Toy::clone).unwrap();
    cluster.kill(1).await;
    cluster.restart(1).await;
    eventually("the state before the stop", || {
        let state = cluster.node(1).with_state(Toy::clone).unwrap();
        (state.map == before.map && state.size == before.size).then_some(())
    })
    .await;
    assert_eq!(cluster.nodes[&1].watcher.restored.lock().unwrap().as_slice(), [checkpoint.index]);
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_is_stored_the_log_purged_and_both_used_at_start_on_sled() {
    snapshot_and_restart(EngineKind::Sled).await;
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_is_stored_the_log_purged_and_both_used_at_start_on_redb() {
    snapshot_and_restart(EngineKind::Redb).await;
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_without_a_checkpoint() {
    let cluster = Cluster::formed(1, EngineKind::Memory).await;
    for number in 0..50 {
        cluster.set(1, &format!("k{number}"), "v").await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(cluster.node(1).status().snapshot_index, None);
}

#[tokio::test(start_paused = true)]
async fn a_learner_becomes_a_voter_only_with_an_admitted_seat() {
    let cluster = Cluster::start(4, EngineKind::Memory).await;
    let three: BTreeSet<Seat> = (1..=3).map(Seat).collect();
    cluster.node(1).initialize(&three).await.unwrap();
    let leader = cluster.leader(&[1, 2, 3]).await;
    let handle = cluster.node(leader);
    handle.propose(b"seats 1,2,3".to_vec(), PATIENCE).await.unwrap();
    handle.add_learner(Seat(4), PATIENCE).await.unwrap();
    let four: BTreeSet<Seat> = (1..=4).map(Seat).collect();
    assert_eq!(handle.change_voters(&four, PATIENCE).await, Err(MembersError::NotAdmitted { seats: vec![4] }));
    handle.propose(b"seats 1,2,3,4".to_vec(), PATIENCE).await.unwrap();
    handle.change_voters(&four, PATIENCE).await.unwrap();
    eventually("four voters everywhere", || (1..=4).all(|seat| cluster.node(seat).status().voters == four).then_some(())).await;
    assert_eq!(cluster.assert_equal(&[1, 2, 3, 4]).await.size, 2);
    // And out again.
    let leader = cluster.leader(&[1, 2, 3, 4]).await;
    let rest: BTreeSet<Seat> = four.iter().copied().filter(|seat| seat.0 != leader).collect();
    let list: Vec<String> = rest.iter().map(Seat::to_string).collect();
    cluster.node(leader).propose(format!("seats {}", list.join(",")).into_bytes(), PATIENCE).await.unwrap();
    cluster.node(leader).change_voters(&rest, PATIENCE).await.unwrap();
    let rest: Vec<u16> = rest.iter().map(|seat| seat.0).collect();
    assert!(rest.contains(&cluster.leader(&rest).await));
}

#[tokio::test(start_paused = true)]
async fn a_leader_hands_over_before_it_shuts_down() {
    let config = crate::RaftConfig { election_min_ms: 3_000, election_max_ms: 4_000, ..Default::default() };
    let mut cluster = Cluster::start_with(3, EngineKind::Memory, config).await;
    cluster.node(1).initialize(&(1..=3).map(Seat).collect()).await.unwrap();
    let leader = cluster.leader(&[1, 2, 3]).await;
    eventually("the published leadership", || cluster.node(leader).watch_leadership().borrow().is_leader.then_some(())).await;
    let term = cluster.node(leader).status().leadership.term;
    let started = tokio::time::Instant::now();
    cluster.node(leader).shutdown(PATIENCE).await;
    cluster.kill(leader).await;
    let rest: Vec<u16> = (1..=3).filter(|seat| *seat != leader).collect();
    let next = cluster.leader(&rest).await;
    // Faster than any election timeout: the others did not have to notice a silence.
    assert!(started.elapsed() < Duration::from_millis(cluster.config.election_min_ms), "took {:?}", started.elapsed());
    assert!(cluster.node(next).status().leadership.term > term);
    cluster.set(rest[0], "a", "1").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_that_lost_its_disk_votes_after_its_peers_confirm_a_position() {
    let mut cluster = Cluster::formed(3, EngineKind::Memory).await;
    for number in 0..5 {
        cluster.set(1, &format!("k{number}"), "v").await.unwrap();
    }
    let leader = cluster.leader(&[1, 2, 3]).await;
    let rest: Vec<u16> = (1..=3).filter(|seat| *seat != leader).collect();
    let (stays, lost) = (rest[0], rest[1]);
    let electorate = || crate::Electorate::fixed((1..=3).map(Seat));
    cluster.kill(lost).await;
    cluster.nodes.get_mut(&lost).unwrap().wipe();
    // With one more node away, too few reports remain to establish what the wiped node acknowledged.
    cluster.network.cut(&[stays], &[leader, lost], Some(Fault::Down));
    cluster.restart_abstaining(lost).await;
    let node = cluster.node(lost).clone();
    let alone = tokio::time::timeout(Duration::from_secs(2), node.confirm(electorate, false)).await;
    assert!(alone.is_err(), "confirmed by one: {alone:?}");
    assert_eq!(node.status().voting, Voting::AwaitingConfirmation);
    cluster.network.heal();
    let reached = cluster.node(leader).status().last_index.unwrap();
    let confirmation = tokio::time::timeout(PATIENCE, node.confirm(electorate, false)).await.unwrap().unwrap();
    assert!(!confirmation.forming && confirmation.abstention.until_index >= reached, "{confirmation:?}");
    assert!(confirmation.abstention.terms_to >= cluster.node(leader).status().leadership.term);
    node.vote_again(confirmation.abstention);
    cluster.assert_equal(&[1, 2, 3]).await;
    eventually("its vote", || (node.status().voting == Voting::Votes).then_some(())).await;
    // And its vote counts: the leader goes, and the two elect one of them.
    cluster.kill(leader).await;
    cluster.set(lost, "after", "v").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn new_nodes_form_a_cluster_by_telling_each_other_that_they_are_new() {
    let mut cluster = Cluster::start(3, EngineKind::Memory).await;
    for seat in 1..=3 {
        cluster.kill(seat).await;
        cluster.restart_abstaining(seat).await;
    }
    let all: BTreeSet<Seat> = (1..=3).map(Seat).collect();
    let joins: Vec<_> = (1..=3)
        .map(|seat| {
            let (node, all) = (cluster.node(seat).clone(), all.clone());
            tokio::spawn(async move {
                let confirmation = node.confirm(|| crate::Electorate::fixed(all.clone()), true).await.unwrap();
                node.vote_again(confirmation.abstention);
                if confirmation.forming {
                    let _may_be_formed_by_now = node.initialize(&all).await;
                }
            })
        })
        .collect();
    for join in joins {
        tokio::time::timeout(PATIENCE, join).await.unwrap().unwrap();
    }
    cluster.set(2, "a", "1").await.unwrap();
    assert_eq!(cluster.assert_equal(&[1, 2, 3]).await.size, 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_not_confirmed_gives_no_vote() {
    let mut cluster = Cluster::formed(3, EngineKind::Memory).await;
    cluster.set(1, "a", "1").await.unwrap();
    let leader = cluster.leader(&[1, 2, 3]).await;
    let rest: Vec<u16> = (1..=3).filter(|seat| *seat != leader).collect();
    cluster.kill(rest[1]).await;
    cluster.restart_abstaining(rest[1]).await;
    cluster.kill(leader).await;
    // Two of three run, but one abstains: nobody can be elected.
    let candidate = cluster.node(rest[0]);
    let failed = candidate.propose(b"set b 2".to_vec(), Duration::from_secs(4)).await;
    assert!(matches!(failed, Err(ProposeError::NoLeader { .. } | ProposeError::Unknown { .. })), "{failed:?}");
    let status = cluster.node(rest[1]).status();
    assert_ne!(status.leadership.leader, Some(Seat(rest[1])));
    // Confirmed by the others: it votes again, above the highest term that they reported.
    let terms_to = candidate.status().voted_term.max(status.voted_term);
    cluster.node(rest[1]).vote_again(Abstention { terms_to, until_index: status.applied_index.unwrap_or(0) });
    candidate.propose(b"set c 3".to_vec(), PATIENCE).await.unwrap();
    assert!(cluster.node(rest[0]).status().leadership.term > terms_to);
}

/// The leader has named a high term to a restarted node, and is gone before reads through it could disprove that.
async fn elects_beyond_a_claimed_term(is_victim_ahead: bool) {
    let mut cluster = Cluster::formed(3, EngineKind::Redb).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    let (victim, other, claimed) = (leader % 3 + 1, (leader + 1) % 3 + 1, 100_000);
    let behind = if is_victim_ahead { other } else { victim };
    cluster.kill(behind).await;
    cluster.set(leader, "a", "1").await.unwrap();
    cluster.kill(leader).await;
    if is_victim_ahead {
        cluster.kill(victim).await;
        cluster.restart(other).await;
    }
    cluster.restart_abstaining(victim).await;
    cluster.node(victim).vote_again(Abstention { terms_to: claimed, until_index: 0 });
    let elected = cluster.leader(&[victim, other]).await;
    assert!(elected != behind && cluster.node(elected).status().voted_term > claimed);
}

#[tokio::test(start_paused = true)]
async fn a_node_names_a_claimed_term_to_the_candidates_that_it_refuses() {
    elects_beyond_a_claimed_term(false).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_the_longest_log_stands_despite_a_claimed_term() {
    elects_beyond_a_claimed_term(true).await;
}
