//! Lies in Raft's messages that must neither fork nor shorten an honest log.

use dstack_protocol::{Seat, Wire as _};
use dstack_raft::RpcKind;

use super::liar::{Liar, is_refusal};
use crate::executor::sleep;
use crate::faults::{duration_ms, lose_disk};
use crate::injection::Effect;
use crate::node::Node;
use crate::random::{between, chance, pick, shuffled};
use crate::wire::{self, Append, AppendResponse, LogId, Position, Route, Vote, VoteRequest, VoteResponse};
use crate::{clients, system};

pub(super) async fn k3_unelected_append(liar: &Liar) -> Option<()> {
    let victim = liar.victim()?;
    let append = next_entry(&victim, unelected(liar, &victim))?;
    let response = liar.call(&victim, RpcKind::Append, &append).await;
    if !response.as_ref().is_ok_and(|bytes| matches!(wire::decode(bytes), AppendResponse::HigherVote(_))) {
        liar.must_refuse(&response, "raft.unelected");
    }
    Some(())
}

pub(super) async fn append_in_another_name(liar: &Liar) -> Option<()> {
    let victim = liar.victim()?;
    let known = victim.member.raft.status().leadership;
    let Seat(seat) = known.leader.filter(|leader| *leader != liar.seat).unwrap_or(victim.process.seat);
    let append = next_entry(&victim, Vote { term: known.term, seat, committed: true })?;
    liar.must_refuse(&liar.call(&victim, RpcKind::Append, &append).await, "raft.not-the-peer");
    Some(())
}

/// The leader claims another author for an applied entry. That once stopped the receiver, which rule 3 would report.
pub(super) async fn k3_contradicting_append(liar: &Liar) -> Option<()> {
    let vote = liar.lead().await?;
    for _ in 0..between(1, 4) {
        let victim = liar.victim()?;
        let prev = Some(LogId { term: vote.term, seat: 0, index: last_applied(&victim)?.index });
        let response = liar.call(&victim, RpcKind::Append, &Append { vote, prev, commit: None, entries: Vec::new() }).await;
        liar.hit_if(is_refusal(&response, "raft.contradicted"));
    }
    Some(())
}

/// A node that lost its records is told a term and an index that no log reaches. It must vote again all the same.
pub(super) async fn m10_high_positions(liar: &Liar) -> Option<()> {
    let (victim, claim) = (pick(&liar.world.honest()), pick(&[100_000, 1 << 43, u64::MAX]));
    let effect = Effect::Responses(Box::new(move |request, response| {
        if let (Route::Raft(RpcKind::Position), true, Ok(bytes)) = (request.route, request.from == victim, response) {
            *bytes = wire::encode(&Position { highest_term: claim, last_index: Some(claim), ..wire::decode(bytes) });
        }
    }));
    liar.altering(effect, futures::future::join(lose_disk(liar.world, victim, chance(50)), sleep(3000))).await;
    Some(())
}

/// The liar stands for election with an invented log, and never uses the votes.
pub(super) async fn m10_high_terms_in_requests(liar: &Liar) -> Option<()> {
    for _ in 0..12 {
        let victim = liar.victim()?;
        let (term, seat) = (high_term(victim.member.raft.status().voted_term), liar.seat.0);
        let last = Some(LogId { term, seat, index: 1 << 40 });
        let request = VoteRequest { vote: Vote { term, seat, committed: false }, last, transfer: chance(30) };
        let response = liar.call(&victim, RpcKind::Vote, &request).await;
        if term == u64::MAX {
            liar.must_refuse(&response, "raft.term-too-far");
        }
        sleep(between(0, 400)).await;
    }
    Some(())
}

/// The liar answers leaders and candidates with newer votes for any seat.
pub(super) async fn m10_high_terms_in_responses(liar: &Liar) -> Option<()> {
    let world = liar.world;
    let effect = Effect::Responses(Box::new(move |request, response| {
        let newer =
            || Vote { term: high_term(wire::decode::<Vote>(&request.body).term), seat: pick(&world.seats()).0, committed: chance(50) };
        *response = Ok(match request.route {
            Route::Raft(RpcKind::Append) => wire::encode(&AppendResponse::HigherVote(newer())),
            Route::Raft(RpcKind::Vote | RpcKind::PreVote) => wire::encode(&VoteResponse { vote: newer(), granted: false, last: None }),
            _ => return,
        });
    }));
    liar.altering(effect, futures::future::join(world.elect(pick(&world.honest())), sleep(duration_ms()))).await;
    Some(())
}

/// The liar ignores some peers, entirely or in one kind of message.
pub(super) async fn selective_silence(liar: &Liar) -> Option<()> {
    if chance(50) {
        liar.lead().await?;
    }
    let mut ignored = shuffled(liar.world.honest());
    ignored.truncate(between(1, ignored.len() as u64) as usize);
    let is_muted = pick::<fn(Route) -> bool>(&[
        |_| true,
        |route| route == Route::Raft(RpcKind::Append),
        |route| route != Route::Raft(RpcKind::Append),
        |route| matches!(route, Route::Peer(_)),
    ]);
    let effect = Effect::Requests(Box::new(move |request| {
        !is_muted(request.route) || ignored.iter().all(|seat| ![request.from, request.to].contains(seat))
    }));
    liar.altering(effect, sleep(1000 + duration_ms())).await;
    Some(())
}

/// A claim to lead in a term that no election reaches while the message is under way.
pub(super) fn unelected(liar: &Liar, victim: &Node) -> Vote {
    Vote { term: victim.member.raft.status().voted_term + between(1 << 20, 1 << 30), seat: liar.seat.0, committed: true }
}

/// The current time is the highest term that a node accepts (ADR 0039).
fn high_term(known: u64) -> u64 {
    pick(&[known.saturating_add(1), known.saturating_add(1000), system::now().0, u64::MAX])
}

pub(super) fn last_applied(node: &Node) -> Option<LogId> {
    node.read(|state| LogId { term: state.entry.term, seat: state.entry.leader as u16, index: state.entry.index }).ok()
}

/// An append that continues the victim's log and commits an invented entry.
fn next_entry(victim: &Node, vote: Vote) -> Option<Append> {
    let prev = last_applied(victim)?;
    let next = LogId { term: vote.term, seat: vote.seat, index: prev.index + 1 };
    Some(Append { vote, prev: Some(prev), commit: Some(next), entries: vec![next.entry(&clients::marker().encode())] })
}
