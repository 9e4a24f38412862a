//! Stories of what Raft's interface promises to its callers, beyond the rules that every run is checked against.

use std::collections::BTreeSet;
use std::time::Duration;

use dstack_protocol::command::Command;
use dstack_protocol::{Seat, Wire as _};
use dstack_raft::{Abstention, Committed, Electorate, MembersError, ProposeError, ReadError, RpcKind, Voting};
use dstack_rules::{Answer, StopCause};
use futures::future::join_all;

use super::forger::{PATIENCE_MS, converge, node, on_raft, status, write_in_the_end};
use super::opening::{A, B, C, D, led_by_a};
use crate::clients::{marker, write};
use crate::executor::{sleep, until};
use crate::faults::{cut, lose, lose_disk};
use crate::injection::{Effect, Impairment, inject};
use crate::system::elapsed_ms;
use crate::wire::{Failure, Route};
use crate::world::World;

const PATIENCE: Duration = Duration::from_millis(PATIENCE_MS);

async fn propose(world: World, seat: Seat, patience: Duration) -> Result<Committed, ProposeError> {
    on_raft(world, seat, async move |raft| raft.propose(marker().encode(), patience).await).await
}

/// An encoded marker, and the body of the leaf that it makes.
fn marker_and_body() -> (Vec<u8>, Vec<u8>) {
    let marker = marker();
    let Command::Ceremony(message) = &marker else { unreachable!() };
    (marker.encode(), message.encode())
}

/// Waits for a leader other than [`A`].
async fn successor(world: World) -> Seat {
    until(PATIENCE_MS, || world.leader().filter(|leader| *leader != A)).await.expect("no other leader is elected")
}

pub(super) async fn proposals_side_by_side_get_one_order(world: World) {
    led_by_a(world).await;
    let proposals = [A, B, C].into_iter().cycle().take(300).map(|seat| propose(world, seat, PATIENCE));
    let indices: BTreeSet<u64> = join_all(proposals).await.into_iter().map(|done| done.unwrap().index).collect();
    assert_eq!(indices.len(), 300);
    converge(world).await;
}

/// The caller need not know that the leader has died. Afterwards the old leader follows, and causes no election.
pub(super) async fn proposal_finds_the_next_leader(world: World) {
    led_by_a(world).await;
    let (term, down, died_ms) = (status(world, A).leadership.term, inject("kill", &[A], Effect::Down), elapsed_ms());
    assert!(propose(world, B, PATIENCE).await.unwrap().term > term);
    assert!(elapsed_ms() - died_ms < 3000, "after {} ms", elapsed_ms() - died_ms);

    let leader = successor(world).await;
    drop(down);
    until(PATIENCE_MS, || world.takes_part(A).then_some(())).await.unwrap();
    converge(world).await;
    assert_eq!(world.leader(), Some(leader));
}

pub(super) async fn leader_of_a_minority_acknowledges_nothing(world: World) {
    led_by_a(world).await;
    let apart = cut(world, &[A, B], Impairment::Lose(100));
    let ((command, body), second) = (marker_and_body(), Duration::from_secs(1));
    let lost = on_raft(world, A, async move |raft| raft.propose(command, 2 * second).await).await;
    assert!(matches!(lost, Err(ProposeError::Unknown { .. } | ProposeError::NoLeader { .. })), "{lost:?}");
    let read = on_raft(world, A, async move |raft| raft.linearizable_read(second).await).await;
    assert!(matches!(read, Err(ReadError::NoLeader { .. })), "{read:?}");

    let leader = successor(world).await;
    let written = propose(world, C, PATIENCE).await.unwrap();
    drop(apart);
    assert!(on_raft(world, A, async |raft| raft.linearizable_read(PATIENCE).await).await.unwrap() >= written.index);
    converge(world).await;
    assert!(!world.disk(A, |disk| disk.has_leaf_with(&body)), "the entry of the minority was applied");
    assert_eq!(world.leader(), Some(leader));
}

pub(super) async fn calls_to_a_silent_leader_end_soon_after_it_is_replaced(world: World) {
    led_by_a(world).await;
    let (_silent, began_ms, patience) = (cut(world, &[A], Impairment::Lose(100)), elapsed_ms(), Duration::from_secs(600));
    let read = on_raft(world, B, async move |raft| raft.linearizable_read(patience).await);
    let (proposed, read) = tokio::join!(propose(world, B, patience), read);

    assert!(matches!(proposed, Err(ProposeError::Unknown { .. }) | Ok(_)) && read.is_ok(), "{proposed:?} {read:?}");
    assert!(elapsed_ms() - began_ms < 10_000, "they waited {} ms for the old leader", elapsed_ms() - began_ms);
}

/// Its pre-votes were refused, so its return causes no election.
pub(super) async fn node_that_was_cut_off_raises_no_term(world: World) {
    led_by_a(world).await;
    let term = status(world, A).leadership.term;
    cut(world, &[B], Impairment::Refuse).lasting(10_000).await;
    write_in_the_end(world, B).await;
    assert_eq!((world.leader(), status(world, A).leadership.term), (Some(A), term));
}

/// The command is applied all the same. Rule 1 checks that a write in the history is applied only once.
pub(super) async fn lost_answer_leaves_the_outcome_unknown(world: World) {
    led_by_a(world).await;
    let reset = Effect::Responses(Box::new(|request, response| {
        if request.route == Route::Raft(RpcKind::Propose) {
            *response = Err(Failure::Broken);
        }
    }));
    let _reset = inject("lost answers", &[A], reset);
    let (command, body) = marker_and_body();
    let lost = on_raft(world, B, async move |raft| raft.propose(command, PATIENCE).await).await;
    assert!(matches!(lost, Err(ProposeError::Unknown { .. })), "{lost:?}");
    converge(world).await;
    assert!(world.disk(B, |disk| disk.has_leaf_with(&body)));
    assert!(matches!(write(world, B).await, Answer::Failed { .. }));
}

/// The successor leads before any election timeout has passed.
pub(super) async fn leader_hands_over_before_it_shuts_down(world: World) {
    led_by_a(world).await;
    let (term, began_ms) = (status(world, A).leadership.term, elapsed_ms());
    // Without pre-votes nobody can win an ordinary election.
    let _no_election = lose(world, |request| request.route == Route::Raft(RpcKind::PreVote));
    let leaving = node(world, A);
    on_raft(world, A, async move |raft| {
        raft.shutdown(PATIENCE).await;
        leaving.process.stop(StopCause::Killed);
    })
    .await;

    let leader = successor(world).await;
    assert!(elapsed_ms() - began_ms < 1000 && status(world, leader).leadership.term > term);
}

/// Nobody has to elect anyone, and the leader does not stop over a follower that lost what it had acknowledged.
pub(super) async fn same_leader_sends_everything_again_to_a_node_that_lost_its_disk(world: World) {
    led_by_a(world).await;
    let (term, old_key) = (status(world, A).leadership.term, node(world, B).member.node_key.public());
    lose_disk(world, B, false).await;
    until(PATIENCE_MS, || (world.takes_part(B) && node(world, B).member.serving().is_ok()).then_some(())).await.unwrap();
    converge(world).await;

    assert_eq!((world.leader(), status(world, A).leadership.term), (Some(A), term));
    let is_admitted = |key| node(world, A).member.is_admitted(B, &key);
    assert!(is_admitted(node(world, B).member.node_key.public()) && !is_admitted(old_key));
}

pub(super) async fn node_that_lost_its_disk_votes_only_after_its_peers_confirm_a_position(world: World) {
    led_by_a(world).await;
    // With C away, too few reports remain to establish what B had acknowledged.
    let away = cut(world, &[C], Impairment::Refuse);
    lose_disk(world, B, false).await;
    sleep(3000).await;
    assert_eq!(status(world, B).voting, Voting::AwaitingConfirmation);

    // Now two of three reach each other, but one of them abstains.
    let no_leader = cut(world, &[A], Impairment::Refuse);
    drop(away);
    let failed = propose(world, C, Duration::from_secs(4)).await;
    assert!(matches!(failed, Err(ProposeError::NoLeader { .. } | ProposeError::Unknown { .. })), "{failed:?}");
    assert!([B, C].into_iter().all(|seat| !status(world, seat).leadership.is_leader));

    // Once it is confirmed, its vote counts.
    drop(no_leader);
    let reached = status(world, A);
    let confirmed = on_raft(world, B, async |raft| raft.confirm(|| Electorate::fixed([A, B, C])).await).await.unwrap();
    let Abstention { terms_to, until_index } = confirmed.abstention;
    assert!(Some(until_index) >= reached.last_index && terms_to >= reached.leadership.term, "{confirmed:?}");
    until(PATIENCE_MS, || world.takes_part(B).then_some(())).await.unwrap();
    assert!(world.elect(A).await);
    let (term, _down) = (status(world, A).leadership.term, inject("kill", &[A], Effect::Down));
    assert!(propose(world, B, PATIENCE).await.unwrap().term > term);
}

/// The rest of a change of the voters is in the stories of [`super::roster`].
pub(super) async fn seat_that_is_not_admitted_becomes_no_voter(world: World) {
    led_by_a(world).await;
    let refused = on_raft(world, A, async |raft| raft.change_voters(&[A, B, C, D].into(), PATIENCE).await).await;
    assert_eq!(refused, Err(MembersError::NotAdmitted { seats: vec![4] }));
    assert_eq!(on_raft(world, A, async |raft| raft.initialize(&[A, B, C].into()).await).await, Err(MembersError::AlreadyFormed));
}

pub(super) async fn node_names_a_claimed_term_to_the_candidates_that_it_refuses(world: World) {
    elect_beyond_a_claimed_term(world, B).await;
}

pub(super) async fn node_with_the_longest_log_stands_despite_a_claimed_term(world: World) {
    elect_beyond_a_claimed_term(world, C).await;
}

/// The leader has named a high term to the restarted node [`B`], and is gone before reads through it could disprove that.
async fn elect_beyond_a_claimed_term(world: World, behind: Seat) {
    const CLAIMED: u64 = 100_000;
    led_by_a(world).await;
    let lagging = cut(world, &[behind], Impairment::Lose(100));
    write(world, A).await;
    let _gone = inject("kill", &[A], Effect::Down);
    inject("kill", &[B, C], Effect::Down).lasting(100).await;
    drop(lagging);

    // Without the third report both would wait, so the story tells them what they would have concluded from it.
    for (seat, terms_to) in [(B, CLAIMED), (C, 0)] {
        until(PATIENCE_MS, || world.node(seat)).await.unwrap();
        on_raft(world, seat, async move |raft| raft.vote_again(Abstention { terms_to, until_index: 0 })).await;
    }
    let elected = successor(world).await;
    assert!(elected != behind && status(world, elected).voted_term > CLAIMED);
}
