//! Lies that Raft does not tolerate. Logs may diverge, but no node may panic, and no key may change or leave without a record.

use dstack_ledger::commands::epochs;
use dstack_protocol::ceremony::{MessageKind, Step, StepKind};
use dstack_protocol::command::Command;
use dstack_protocol::state::State;
use dstack_protocol::{Seat, Wire as _};
use dstack_raft::RpcKind;

use super::liar::Liar;
use crate::clients;
use crate::executor::{sleep, until};
use crate::faults::duration_ms;
use crate::injection::{Effect, inject};
use crate::random::{between, chance, pick};
use crate::wire::{self, Append, AppendResponse, LogId, Route, Vote, VoteRequest, VoteResponse};

/// The leader sends one follower another command under the same log id.
pub(super) async fn equivocation(liar: &Liar) -> Option<()> {
    liar.lead().await?;
    let (victim, told) = (liar.victim()?.process.seat, clients::marker());
    liar.altering(substitute(victim, &told, &clients::marker()), futures::future::join(liar.propose(told), sleep(1000))).await;
    liar.propose(Command::Checkpoint).await.map(drop)
}

/// The leader aborts a complete resharing, but shows one follower `Switched`, a Live of its own and `Finalized`. Rule 12 requires that this
/// follower keeps its old share.
pub(super) async fn false_switch(liar: &Liar) -> Option<()> {
    liar.lead().await?;
    let victim = liar.victim()?;
    let is_no_switch = |command: &mut Command| !matches!(command, Command::Step(step) if step.kind == StepKind::Switched);
    let _held = inject("altered messages", &[liar.seat], Effect::Proposals(Box::new(is_no_switch)));
    clients::refresh(liar.world, victim.process.seat).await;
    let open = until(5000, || liar.read(|state| Some(state.attempt.as_ref().filter(|row| row.awaited.is_empty())?.open.clone()))).await?;
    let step = |kind| Command::Step(Step { kind, join_id: open.join_id(&liar.cluster_id), blamed: Vec::new() });
    let shown = substitute(victim.process.seat, &step(StepKind::Aborted), &step(StepKind::Switched));
    let _shown = inject("altered messages", &[liar.seat], shown);
    liar.propose(step(StepKind::Aborted)).await?;
    let live = |state: &State| {
        let row = epochs::active(state).filter(|row| row.attempt == open.attempt && !state.resharing.live.is_empty())?;
        Some(liar.node.member.node_key.sign_message(&liar.cluster_id, MessageKind::Live, liar.index, row.inst, epochs::live_body(state)))
    };
    liar.propose(Command::Ceremony(until(2000, || victim.read(live).ok()?).await?)).await?;
    liar.propose(step(StepKind::Finalized)).await?;
    liar.hit_if(true);
    sleep(500).await;
    Some(())
}

/// Replaces a command with another of the same length in all requests to `victim`.
fn substitute(victim: Seat, real: &Command, forged: &Command) -> Effect {
    let (real, forged) = (real.encode(), forged.encode());
    Effect::Requests(Box::new(move |request| {
        if request.to == victim
            && let Some(at) = request.body.windows(real.len()).position(|bytes| bytes == real)
        {
            request.body[at..at + real.len()].copy_from_slice(&forged);
        }
        true
    }))
}

pub(super) async fn mutated_requests(liar: &Liar) -> Option<()> {
    let (seat, percent) = (liar.seat, pick(&[10, 40]));
    let effect = Effect::Requests(Box::new(move |request| {
        match request.route {
            _ if request.from != seat || !chance(percent) => {}
            Route::Raft(RpcKind::Append) => {
                let mut append: Append = wire::decode(&request.body);
                match between(0, 4) {
                    0 => append.vote = vote(append.vote),
                    1 => append.prev = log_id(append.prev),
                    2 => append.commit = log_id(append.commit),
                    3 => drop(append.entries.pop()),
                    _ => {
                        append.commit =
                            append.prev.map(|prev| LogId { term: number(prev.term), index: prev.index.wrapping_add(1), ..prev });
                        append.entries = append.commit.iter().map(|id| id.entry(&Command::Checkpoint.encode())).collect();
                    }
                }
                request.body = wire::encode(&append);
            }
            Route::Raft(RpcKind::Vote | RpcKind::PreVote) => {
                let real: VoteRequest = wire::decode(&request.body);
                request.body = wire::encode(&VoteRequest { vote: vote(real.vote), last: log_id(real.last), transfer: chance(50) });
            }
            _ => {}
        }
        true
    }));
    liar.altering(effect, futures::future::join(liar.lead(), sleep(1000 + duration_ms()))).await.0.map(drop)
}

pub(super) async fn mutated_responses(liar: &Liar) -> Option<()> {
    let (world, percent) = (liar.world, pick(&[10, 40]));
    let effect = Effect::Responses(Box::new(move |request, response| {
        *response = Ok(match request.route {
            _ if !chance(percent) => return,
            Route::Raft(RpcKind::Append) => {
                let append: Append = wire::decode(&request.body);
                let (partial, higher) = (AppendResponse::Partial(log_id(append.prev)), AppendResponse::HigherVote(vote(append.vote)));
                wire::encode(&pick(&[AppendResponse::Success, AppendResponse::Conflict, partial, higher]))
            }
            Route::Raft(RpcKind::Vote | RpcKind::PreVote) => {
                let asked: VoteRequest = wire::decode(&request.body);
                wire::encode(&VoteResponse { vote: vote(asked.vote), granted: chance(50), last: log_id(asked.last) })
            }
            _ => return,
        });
    }));
    liar.altering(effect, futures::future::join(world.elect(pick(&world.honest())), sleep(1000 + duration_ms()))).await;
    Some(())
}

fn number(real: u64) -> u64 {
    if chance(50) { real } else { pick(&[0, real.saturating_sub(between(1, 3)), real.saturating_add(between(1, 3)), u64::MAX]) }
}

fn vote(real: Vote) -> Vote {
    Vote { term: number(real.term), seat: number(real.seat.into()) as u16, committed: real.committed != chance(10) }
}

fn log_id(real: Option<LogId>) -> Option<LogId> {
    real.filter(|_| chance(90)).map(|real| LogId {
        term: number(real.term),
        seat: number(real.seat.into()) as u16,
        index: number(real.index),
    })
}
