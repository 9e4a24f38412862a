//! Tests of key generation and resharing by ceremony tasks over one log.

use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ceremony::{ATTEMPTS_UNATTENDED_MAX, ShareFiles as _};
use dstack_emulator::Machine;
use dstack_ledger::commands::ceremony::opening;
use dstack_ledger::runs::run_of;
use dstack_protocol::ceremony::{CeremonyKind, MessageKind};
use dstack_protocol::command::Command;
use dstack_protocol::limits::CEREMONY_ROUND_MS_MAX;
use dstack_protocol::{Epoch, Generation, NodeIndex, RootTag};
use dstack_test_cluster::client::{Client, combine};
use dstack_test_cluster::cluster::Cluster;
use dstack_test_cluster::holders::Node;
use dstack_test_cluster::members::{Member, Net, Sealed, holds, holds_nothing, roots_in_force};
use dstack_test_cluster::peers::{InProcess, PeerBehaviour};
use dstack_test_cluster::{run, until};
use dstack_threshold::dkg::Stage;
use dstack_threshold::share_file::ShareName;

async fn stage(cluster: &Cluster, attempt: u32, wanted: Stage) {
    until("a stage of the run", || {
        cluster.log.read(|state| {
            let row = state.attempt.as_ref().filter(|row| row.open.attempt == attempt)?;
            cluster.root_tags.iter().try_for_each(|root| (run_of(state, &cluster.id, row, *root)?.stage() == wanted).then_some(()))
        })
    })
    .await;
}

/// Advances log time past the end of the round.
fn time_passes(cluster: &Cluster) {
    assert_eq!(cluster.beacon(cluster.log_time().plus_ms(CEREMONY_ROUND_MS_MAX + 1)), None);
}

/// Two sets of the members' shares give the same key.
async fn release_agrees(cluster: &Cluster, members: &[Member]) {
    assert_eq!(cluster.set_policy(dstack_test_cluster::cluster::APP), None);
    let client = Client::new(cluster, "guest");
    let nodes: Vec<Node> =
        (1..).zip(members).map(|(seat, member)| Node::with(cluster, seat, member.shares.clone(), cluster.verifier(), 8)).collect();
    let peers = || InProcess::new(nodes.iter().skip(1).map(|node| (node.seat.0, PeerBehaviour::Honest(Arc::clone(&node.holder)))));
    let (request, recipient) = client.request(cluster, client.key_requests());
    let mut keys = Vec::new();
    for excluded in 1..=3 {
        let coordinator = nodes[0].coordinator(peers(), 8);
        let answer = coordinator.release(client.ask(&request), &[NodeIndex(excluded)]).await.unwrap();
        keys.push(combine(cluster, &request, &recipient, &answer).unwrap());
    }
    assert!(keys.windows(2).all(|pair| pair[0] == pair[1]));
}

#[test]
fn three_nodes_make_a_root_and_release_from_it() {
    run(async {
        let cluster = Cluster::new(3, 0);
        let net = Net::new();
        let members: Vec<Member> = (1..=3).map(|seat| Member::honest(&cluster, &net, seat)).collect();
        assert_eq!(roots_in_force(&cluster).await, 1);
        for (index, member) in (1..).zip(&members) {
            holds(member, index).await;
        }
        release_agrees(&cluster, &members).await;
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

/// Posts the challenge of a dealer that does not run.
async fn challenge_for(cluster: &Cluster, dealer: u16) {
    let join_id = until("an attempt", || cluster.log.read(|state| Some(state.attempt.as_ref()?.open.join_id(&cluster.id)))).await;
    let key = &cluster.keys[usize::from(dealer) - 1];
    let challenge = key.sign_message(&cluster.id, MessageKind::Challenge, NodeIndex(dealer), join_id, vec![0; 32]);
    assert_eq!(cluster.log.code(&Command::Ceremony(challenge)), None);
}

#[test]
fn a_restart_in_the_middle_ends_the_attempt_and_the_next_one_succeeds() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        let net = Net::new();
        let first = Member::honest(&cluster, &net, 1);
        let third = Member::honest(&cluster, &net, 3);
        challenge_for(&cluster, 2).await;
        until("node 3 to join", || {
            cluster.log.read(|state| state.attempt.as_ref().filter(|row| row.joins.contains_key(&NodeIndex(3))).map(|_| ()))
        })
        .await;
        let files = third.kill();
        let third = Member::start(&cluster, &net, 3, Arc::clone(&cluster.machines[2]), files);
        until("the next attempt", || cluster.log.read(|state| (state.attempts == 2).then_some(()))).await;
        let second = Member::honest(&cluster, &net, 2);
        assert_eq!(roots_in_force(&cluster).await, 2);
        let members = [first, second, third];
        for (index, member) in (1..).zip(&members) {
            holds(member, index).await;
        }
        release_agrees(&cluster, &members).await;
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_node_that_restarts_later_opens_its_sealed_share() {
    run(async {
        let cluster = Cluster::new(3, 0);
        let net = Net::new();
        let mut members: Vec<Member> = (1..=3).map(|seat| Member::honest(&cluster, &net, seat)).collect();
        assert_eq!(roots_in_force(&cluster).await, 1);
        for (index, member) in (1..).zip(&members) {
            holds(member, index).await;
        }
        let files = members.pop().unwrap().kill();
        assert_eq!(files.count(), 4, "one sealed share of each root");
        members.push(Member::start(&cluster, &net, 3, Arc::clone(&cluster.machines[2]), files));
        holds(&members[2], 3).await;
        release_agrees(&cluster, &members).await;

        // Another machine's key does not open it, and the repair that the thief asks for deals nothing to that machine.
        let files = members.pop().unwrap().kill();
        let stolen = Sealed::on(&cluster, &cluster.machines[0]);
        stolen.copy(&files);
        let thief = Member::start(&cluster, &net, 3, Arc::clone(&cluster.machines[0]), stolen);
        until("the thief to be blamed", || cluster.log.read(|state| state.resharing.failures.get(&NodeIndex(3)).copied())).await;
        assert!(holds_nothing(&thief));
        drop(thief.kill());
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_join_with_anothers_evidence_gets_no_ready() {
    run(async {
        let cluster = Cluster::new(3, 0).without_identity();
        let net = Net::new();
        let first = Member::honest(&cluster, &net, 1);
        let second = Member::honest(&cluster, &net, 2);
        // A genuine machine that runs the allowed binary, but not the one that the seat was granted to.
        let impostor = Arc::new(Machine::tdx("impostor", &cluster.roots).unwrap());
        let files = Sealed::on(&cluster, &impostor);
        let third = Member::start(&cluster, &net, 3, impostor, files);
        stage(&cluster, 1, Stage::AwaitingReady).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let (ready, roots) = cluster.log.read(|state| {
            let messages = &state.attempt.as_ref().unwrap().messages;
            (messages.iter().filter(|message| message.kind == MessageKind::Ready).count(), state.roots.len())
        });
        assert_eq!((ready, roots), (0, 0));
        time_passes(&cluster);
        until("the next attempt", || cluster.log.read(|state| (state.attempts == 2).then_some(()))).await;
        assert!([&first, &second, &third].into_iter().all(holds_nothing));
        // With the right machine on the seat, the cluster gets its root.
        drop(third.kill());
        let third = Member::honest(&cluster, &net, 3);
        tokio::time::sleep(Duration::from_millis(500)).await;
        time_passes(&cluster);
        assert!(roots_in_force(&cluster).await >= 2);
        let members = [first, second, third];
        for (index, member) in (1..).zip(&members) {
            holds(member, index).await;
        }
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_dealer_verifies_and_deals_anew_when_a_fork_replaces_a_join() {
    run(async {
        let ((cluster, shares), net) = (Cluster::with_root(5), Net::new());
        let (dealers, holders) = ([1, 2, 3].map(NodeIndex).to_vec(), [2, 3, 4, 5].map(NodeIndex).to_vec());
        let open = cluster.log.read(|state| opening(state, CeremonyKind::Reshare, dealers, holders));
        assert_eq!(cluster.log.code(&Command::Open(open)), None);
        // No leader runs, and only node 2 has a share to deal.
        let files = Sealed::on(&cluster, &cluster.machines[1]);
        files.save(&ShareName::share(cluster.id, RootTag::Prf, Generation(0), Epoch(1), NodeIndex(2)), shares[1].scalar()).unwrap();
        let dealer = Member::start(&cluster, &net, 2, Arc::clone(&cluster.machines[1]), files);
        let members = [dealer, Member::honest(&cluster, &net, 3), Member::honest(&cluster, &net, 4)];
        let attempt = || cluster.log.read(|state| state.attempt.clone().unwrap());
        challenge_for(&cluster, 1).await;
        until("three Joins", || (attempt().joins.len() == 3).then_some(())).await;

        let fork_point = cluster.log.machine();
        for is_genuine in [true, false, true] {
            cluster.log.install(fork_point.clone());
            let machine = &cluster.machines[if is_genuine { 4 } else { 0 }];
            let last = Member::start(&cluster, &net, 5, Arc::clone(machine), Sealed::on(&cluster, machine));
            until("the last Join", || (attempt().joins.len() == 4).then_some(())).await;
            if is_genuine {
                until("a Deal", || attempt().messages.pop()).await;
            } else {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            assert_eq!((attempt().messages.len(), attempt().ended), (usize::from(is_genuine), false));
            drop(last.kill());
        }
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}

#[test]
fn a_leader_alone_gives_up_after_its_attempts() {
    run(async {
        let cluster = Cluster::new(3, 0);
        let net = Net::new();
        let leader = Member::honest(&cluster, &net, 1);
        for attempt in 1..=ATTEMPTS_UNATTENDED_MAX {
            until("an attempt", || cluster.log.read(|state| state.attempt.as_ref().filter(|row| row.open.attempt == attempt).map(|_| ())))
                .await;
            time_passes(&cluster);
        }
        until("the last abort", || cluster.log.read(|state| state.attempt.is_none().then_some(()))).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.log.read(|state| (state.attempts, state.attempt.is_none())), (ATTEMPTS_UNATTENDED_MAX, true));
        drop(leader.kill());
    });
}

#[test]
fn a_restart_after_ready_costs_nothing_where_the_share_was_sealed() {
    run(async {
        let cluster = Cluster::new(3, 0);
        let net = Net::new();
        let mut members: Vec<Member> = (1..=3).map(|seat| Member::honest(&cluster, &net, seat)).collect();
        // Without a leader the attempt stays open, so the restart falls between the node's Ready and the switch.
        until("the attempt", || cluster.log.read(|state| state.attempt.as_ref().map(|_| ()))).await;
        members[0].log.set_leads(false);
        until("node 3 to be ready for all roots", || {
            cluster.log.read(|state| {
                let row = state.attempt.as_ref()?;
                let ready = row.messages.iter().filter(|m| m.kind == MessageKind::Ready && m.index == NodeIndex(3)).count();
                (ready == 4).then_some(())
            })
        })
        .await;
        let files = members.pop().unwrap().kill();
        members.push(Member::start(&cluster, &net, 3, Arc::clone(&cluster.machines[2]), files));
        tokio::time::sleep(Duration::from_secs(1)).await;
        members[0].log.set_leads(true);
        assert_eq!(roots_in_force(&cluster).await, 1);
        for (index, member) in (1..).zip(&members) {
            holds(member, index).await;
        }
        release_agrees(&cluster, &members).await;
        members.into_iter().for_each(|member| drop(member.kill()));
    });
}
