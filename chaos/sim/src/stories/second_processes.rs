//! Hosts that run a second process on the machine of a seat (ADR 0074).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use dstack_ledger::start::{Phase, Tenure};
use dstack_protocol::command::Command;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::log::{CosignedTreeHead, Head};
use dstack_protocol::rpc::{PATH_PEER_CHECKPOINT, PATH_PEER_COSIGNED_HEAD, PATH_PEER_HEAD};
use dstack_protocol::state::{EntryRow, State};
use dstack_protocol::{RefusalCode, RootTag, Seat, Wire as _};
use dstack_raft::{Refused, RpcKind};
use dstack_rules::Answer;

use super::forger::{PATIENCE_MS, node, status, write_in_the_end};
use super::opening::{A, B, C, D, E, led_by_a, until_state};
use crate::clients::{APPS, govern, write};
use crate::executor::{sleep, until};
use crate::faults::{cut, hide_commits, impair, lose};
use crate::injection::{Effect, Impairment, inject};
use crate::node::Node;
use crate::second_process::Second;
use crate::wire::{self, Append, Route, SnapshotChunk, Vote};
use crate::world::World;

pub(super) async fn blank_reports_confirm_no_state_that_a_node_has_received(world: World) {
    forge_a_state(world, &[A, B]).await;
}

pub(super) async fn without_blank_reports_a_forged_state_gets_no_second_signature(world: World) {
    forge_a_state(world, &[A]).await;
}

/// The leader [`A`] lies. It wants a new process of [`C`] to cosign a forged state, which the healthy node [`B`] would then install.
async fn forge_a_state(world: World, blank_seats: &[Seat]) {
    led_by_a(world).await;
    let (liar, vote) = (node(world, A), Vote { term: status(world, A).leadership.term, seat: A.0, committed: true });

    // 1. The new process is admitted as after any restart, but nobody confirms it.
    let _unconfirmed = lose(world, |request| request.route == Route::Peer(PATH_PEER_CHECKPOINT));
    let second = Second::rival(world, C).unwrap();
    let (_routed, puppet) = (second.route(&[A, B]), second.node().await);
    until(PATIENCE_MS, || (tenure(&puppet) == Tenure::Holds).then_some(())).await.unwrap();

    // 2. It takes the forged state, because it knows no signers yet.
    let _no_log = lose(world, |request| request.to == C && matches!(request.route, Route::Raft(RpcKind::Append | RpcKind::Snapshot)));
    sleep(300).await;
    let mut state = liar.read(State::clone).unwrap();
    let last = vote.entry_id(state.entry.index + 1000);
    state.entry = EntryRow { term: last.term, leader: last.seat.into(), index: last.index };
    state.log_time = state.log_time.plus_ms(60_000);
    let snapshot = wire::encode(&SnapshotChunk::whole(vote, last.snapshot_meta(3), state.to_bytes()));
    assert_eq!(deliver(&puppet, RpcKind::Snapshot, snapshot.clone()).await, Err(Refused::NotCounted));
    assert_eq!(puppet.read(|state| state.entry.index), Ok(last.index));

    // 3. Blank nodes report that nobody has a log.
    let blanks: Vec<Second> = blank_seats.iter().map(|seat| Second::blank(world, *seat).unwrap()).collect();
    let _to_blanks: Vec<_> = blanks.iter().map(|blank| blank.route(&[C])).collect();
    sleep(3000).await;
    assert_eq!(puppet.member.raft.phase(), Phase::Joining);
    let refusal = puppet.member.serving().unwrap_err();
    assert!(refusal.code == RefusalCode::NotReady && refusal.expected.contains("enough other seats confirmed"), "{refusal}");

    // 4. It applies the next checkpoint, and does not sign it.
    let has_signed = Arc::new(AtomicBool::new(false));
    let noted = Arc::clone(&has_signed);
    let _listening = lose(world, move |request| {
        noted.fetch_or((request.from, request.route) == (C, Route::Peer(PATH_PEER_HEAD)), Relaxed);
        false
    });
    let next = vote.entry_id(last.index + 1);
    let append = Append { vote, prev: Some(last), commit: Some(next), entries: vec![next.entry(&Command::Checkpoint.encode())] };
    assert_eq!(deliver(&puppet, RpcKind::Append, wire::encode(&append)).await, Err(Refused::NotCounted));
    sleep(2000).await;
    let latest = puppet.member.raft.with_state(|machine| machine.checkpoints().back().map(|head| head.size));
    assert!(latest.unwrap() > Some(state.size) && !has_signed.load(Relaxed));

    // 5. So the liar has only its own signature to offer to the healthy node.
    let head: Head = liar.member.raft.with_state(|machine| *machine.restored(&state.to_bytes()).unwrap().received().unwrap()).unwrap();
    let signature = liar.member.node_key.sign(&head.signed_bytes(liar.member.definition.cluster_id()));
    let cosigned = CosignedTreeHead { head, signatures: vec![(state.seats[&A].index, signature)] };
    let offer = Effect::Responses(Box::new(move |request, response| {
        if request.route == Route::Peer(PATH_PEER_COSIGNED_HEAD) && request.body == head.size.to_be_bytes() {
            *response = Ok(cosigned.encode());
        }
    }));
    let _offered = inject("forged cosignature", &[A], offer);
    let refused = deliver(&node(world, B), RpcKind::Snapshot, snapshot).await;
    assert!(matches!(&refused, Err(Refused::Snapshot { detail }) if detail.contains("no certificate of its head")), "{refused:?}");
}

/// [`A`] reaches the second process of [`C`], and [`B`] the first. Both halves had a leader, and a revocation in one was undone.
pub(super) async fn second_process_completes_no_majority_in_a_split_network(world: World) {
    led_by_a(world).await;
    let (first, second) = (node(world, C), Second::rival(world, C).unwrap());
    let (routed, apart) = (second.route(&[A]), impair("cut", &[A], vec![B], Impairment::Lose(100)));
    let rival = second.node().await;
    sleep(1000).await;
    assert!(rival.read(|state| state.size).is_ok(), "the second process follows nobody");
    let committed = status(world, A).committed_index;
    let revoked = govern(world, A, ActionKind::Revoke, Object::App(APPS[1])).await;
    assert!(matches!(revoked, Answer::Failed { .. }) && status(world, A).committed_index == committed, "{revoked:?}");

    // The half with the admitted key goes on.
    write_in_the_end(world, B).await;
    assert!(matches!(govern(world, B, ActionKind::Revoke, Object::App(APPS[1])).await, Answer::Written { outcome: 0, .. }));

    // The second process gets the seat, and counts only once both others have confirmed it.
    drop((apart, routed));
    assert!(world.elect(A).await);
    let unconfirmed = lose(world, |request| (request.to, request.route) == (B, Route::Peer(PATH_PEER_CHECKPOINT)));
    let routed = second.route(&[A]);
    until(PATIENCE_MS, || (tenure(&rival) == Tenure::Holds).then_some(())).await.unwrap();
    sleep(3000).await;
    assert_eq!(rival.member.raft.phase(), Phase::Joining);

    // The first learns that it was replaced.
    drop(routed);
    until(PATIENCE_MS, || (first.member.raft.phase() == Phase::Replaced).then_some(())).await.unwrap();
    assert_eq!(first.member.serving().unwrap_err().code, RefusalCode::NotAdmitted);
    assert!(!first.actors.holder.shares().epochs_kept(RootTag::Prf).is_empty(), "it gave up its share");
    let _routed = second.route(&[A, B]);
    drop(unconfirmed);
    until(PATIENCE_MS, || (rival.member.raft.phase() == Phase::Member).then_some(())).await.unwrap();
    until_state(world, |state| state.governance.revoked.contains(&Object::App(APPS[1]))).await;
}

/// The first process of [`A`] leads when the second is admitted. It must not go on with its own log as one of the majority.
pub(super) async fn leader_steps_back_for_a_second_process(world: World) {
    led_by_a(world).await;
    let (first, second) = (node(world, A), Second::rival(world, A).unwrap());
    let rival = second.node().await;
    // Only another leader can give the second process the log, from which it makes its Admit.
    assert!(world.elect(B).await);
    let held = lose(world, |request| (request.from, request.route) == (C, Route::Raft(RpcKind::Propose)));
    let routed = second.route(&[B]);
    until_state(world, |state| !state.admits.is_empty()).await;
    drop(routed);
    assert!(world.elect(A).await);
    drop(held);

    until(PATIENCE_MS, || (first.member.raft.phase() == Phase::Replaced).then_some(())).await.unwrap();
    write_in_the_end(world, B).await;
    assert_ne!(world.leader(), Some(A));
    let _routed = second.route(&[B, C]);
    until(PATIENCE_MS, || (rival.member.raft.phase() == Phase::Member).then_some(())).await.unwrap();
}

/// [`E`] has the admission of the second process in its log, but never hears that it is committed, so it still counts the first. With that
/// and [`D`] it has a majority, and so has [`A`] with [`B`] and the second process.
pub(super) async fn candidate_that_missed_an_admission_forks_nothing(world: World) {
    led_by_a(world).await;
    let second = Second::rival(world, C).unwrap();
    let (rival, no_commits) = (second.node().await, hide_commits(E));
    let _routed = second.route(&[A, B, D]);
    // From the admission on, the log reaches only A, B and the second process.
    until_state(world, |state| state.seats[&C].node_key == rival.member.node_key.public()).await;
    let _apart = impair("cut", &[E], vec![A, B], Impairment::Lose(100));
    drop(no_commits);
    until(PATIENCE_MS, || (node(world, D).read(|state| state.seats[&C].node_key) == Ok(rival.member.node_key.public())).then_some(()))
        .await
        .unwrap();
    let _no_log = lose(world, |request| request.to == D && request.from != E && request.route == Route::Raft(RpcKind::Append));
    let _no_election = lose(world, |request| matches!(request.route, Route::Raft(RpcKind::PreVote | RpcKind::Vote)));
    sleep(4000).await;
    assert_eq!(rival.member.raft.phase(), Phase::Joining, "it counts although E could still be elected");
    let _alone = cut(world, &[D, E], Impairment::Lose(100));
    let committed = status(world, A).committed_index;
    assert!(matches!(write(world, A).await, Answer::Failed { .. }) && status(world, A).committed_index == committed);
}

fn tenure(node: &Node) -> Tenure {
    node.read(|state| Tenure::of(state, node.process.seat, &node.member.node_key.public())).unwrap_or_default()
}

/// Hands an RPC of [`A`] to the Raft of `to`.
async fn deliver(to: &Node, kind: RpcKind, body: Vec<u8>) -> Result<Vec<u8>, Refused> {
    let raft = to.member.raft.clone();
    to.process.runtime.spawn(async move { raft.handle(kind, A, &body).await }).await.expect("the node goes on")
}
