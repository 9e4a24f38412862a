//! Attempts to spoil a repair.
//!
//! Such an attack counts as a hit only if the state names the liar, and the repair completes while the liar goes on. Its story therefore
//! fails without either. Source: threshold.md §4; ADR 0042.

use std::time::Duration;

use dstack_ledger::commands::ceremony::opening;
use dstack_ledger::commands::epochs;
use dstack_protocol::Wire as _;
use dstack_protocol::ceremony::{CeremonyKind, ComplainBody, DealBody, JoinBody, MessageKind, Step, StepKind};
use dstack_protocol::command::Command;
use dstack_protocol::state::State;
use dstack_raft::RpcKind;

use super::dealer::deal;
use super::liar::Liar;
use crate::executor::{sleep, until};
use crate::faults::lose_disk;
use crate::injection::{Effect, inject};
use crate::random::pick;
use crate::{clients, shares};

/// The liar deals another value than its share, which would change the root.
pub(super) async fn wrong_constant(liar: &Liar) -> Option<()> {
    let cluster_id = liar.cluster_id;
    let effect = liar.forging(move |state, message| {
        if let Some(deal) = deal(state, &cluster_id, message, state.genesis.t) {
            message.body = deal.encode();
        }
        true
    });
    spoil(liar, effect, |state| is_convicted_after(liar, state, MessageKind::Deal)).await
}

/// The commitments of the Deal are right, and the sub-shares decrypt, but they are those of another polynomial. That takes no share, so a
/// forger could have made this Deal, and nobody may answer it with a complaint.
pub(super) async fn wrong_sub_shares(liar: &Liar) -> Option<()> {
    let cluster_id = liar.cluster_id;
    let effect = liar.forging(move |state, message| {
        if let Some(deal) = deal(state, &cluster_id, message, state.genesis.t) {
            message.body =
                DealBody { commitments: DealBody::decode(&message.body, 32).unwrap().commitments, authorship: None, ..deal }.encode();
        }
        true
    });
    spoil(liar, effect, |state| is_blamed_alone(liar, state)).await
}

/// The liar accuses an honest dealer with a key that does not open its sub-share.
pub(super) async fn false_complaint(liar: &Liar) -> Option<()> {
    let effect = liar.forging(|state, message| {
        if let Some(attempt) = state.attempt.as_ref().filter(|_| message.kind == MessageKind::Ready) {
            let dealer = *attempt.open.dealers.iter().find(|dealer| **dealer != message.index).unwrap();
            let shared = epochs::active(state).unwrap().public_key.0.as_slice().try_into().unwrap();
            (message.kind, message.body) = (MessageKind::Complain, ComplainBody { dealer, shared, c: [1; 32], s: [1; 32] }.encode());
        }
        true
    });
    spoil(liar, effect, |state| is_convicted_after(liar, state, MessageKind::Complain)).await
}

pub(super) async fn silent_dealer(liar: &Liar) -> Option<()> {
    spoil(liar, liar.forging(|_, message| message.kind != MessageKind::Deal), |state| is_blamed_alone(liar, state)).await
}

/// The liar's evidence is genuine, but does not cover the keys in its Join.
pub(super) async fn join_with_bad_evidence(liar: &Liar) -> Option<()> {
    let unbound = liar.node.member.evidence.evidence([0; 64]).unwrap();
    let evidence = unbound.clone();
    let effect = liar.forging(move |_, message| {
        if message.kind == MessageKind::Join {
            message.body = JoinBody { evidence: evidence.clone(), ..JoinBody::decode(&message.body).unwrap() }.encode();
        }
        // The liar's own code takes the forged Join for that of an earlier process.
        message.kind != MessageKind::Unready
    });
    let is_named = |state: &State| {
        let mut joins = state.attempt.iter().filter(|attempt| !attempt.messages.is_empty()).flat_map(|attempt| attempt.joins.values());
        liar.breach_if(joins.any(|join| join.body.ends_with(&unbound)), "a node dealt its share to a key without evidence");
        is_blamed_alone(liar, state)
    };
    spoil(liar, effect, is_named).await
}

/// The liar tries to keep the old shares alive, and never reports the erasure of its own.
pub(super) async fn withheld_live(liar: &Liar) -> Option<()> {
    let effect = liar.forging(|_, message| !matches!(message.kind, MessageKind::Live | MessageKind::Erased));
    let is_named = |state: &State| {
        state.seats.values().map(|row| row.index).filter(|index| state.resharing.unerased.contains_key(index)).eq([liar.index])
    };
    spoil(liar, effect, is_named).await
}

/// A follower forwards a valid `Open`, and then the abort of the leader's own attempt.
pub(super) async fn follower_opens_and_aborts(liar: &Liar) -> Option<()> {
    let leader = liar.victim()?;
    liar.world.elect(leader.process.seat).await.then_some(())?;
    let forward = async |command: Command| {
        liar.must_refuse(&liar.call(&leader, RpcKind::Propose, &(1000u32, command.encode())).await, "raft.not-yours");
    };
    let open = liar.read(|state| {
        let holders: Vec<_> = epochs::active(state)?.vks.keys().copied().collect();
        Some(opening(state, CeremonyKind::Reshare, holders[..usize::from(state.genesis.t)].to_vec(), holders))
    })?;
    forward(Command::Open(open)).await;
    clients::refresh(liar.world, leader.process.seat).await;
    let open = until(2000, || liar.read(|state| Some(state.attempt.as_ref()?.open.clone()))).await?;
    forward(Command::Step(Step { kind: StepKind::Aborted, join_id: open.join_id(&liar.cluster_id), blamed: open.dealers })).await;
    Some(())
}

/// Has an honest node lose its share under an honest leader, while `effect` alters the liar's messages.
async fn spoil(liar: &Liar, effect: Effect, is_named: impl Fn(&State) -> bool) -> Option<()> {
    let (world, leader) = (liar.world, liar.victim()?);
    world.elect(leader.process.seat).await.then_some(())?;
    let _altered = inject("altered messages", &[liar.seat], effect);
    let naming = async {
        // An attempt that has ended stays in the state only until its abort is committed.
        while !leader.read(&is_named).ok()? {
            sleep(1).await;
        }
        Some(())
    };
    let losing = lose_disk(world, pick(&world.others(&[liar.seat, leader.process.seat])), true);
    futures::future::join(losing, tokio::time::timeout(Duration::from_secs(15), naming)).await.1.ok()??;
    liar.hit_if(shares::repaired(world, 10_000).await);
    Some(())
}

/// Whether the open attempt has convicted the liar, by a message of this kind.
fn is_convicted_after(liar: &Liar, state: &State, kind: MessageKind) -> bool {
    let last = state.attempt.as_ref().filter(|attempt| attempt.ended).and_then(|attempt| attempt.messages.last());
    epochs::is_convicted(state, liar.index) && last.is_some_and(|message| message.kind == kind)
}

fn is_blamed_alone(liar: &Liar, state: &State) -> bool {
    state.resharing.failures.keys().eq([&liar.index])
}
