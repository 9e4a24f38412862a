//! Attempts of a leader to remove honest nodes from the voters or the signers.

use dstack_ledger::commands::retirement;
use dstack_protocol::command::Command;
use dstack_protocol::rpc::PATH_PEER_RETIRE;
use dstack_protocol::{RefusalCode, Seat, Wire as _};
use dstack_raft::RpcKind;

use super::consensus::last_applied;
use super::liar::{Liar, is_refusal};
use crate::executor::sleep;
use crate::operators;
use crate::wire::{Append, LogId};

/// After the cluster has grown, neither a few voters nor the former ones are accepted.
pub(super) async fn configuration_of_accomplices(liar: &Liar) -> Option<()> {
    let seats = [1, 2, 3, 4].map(Seat);
    operators::list(liar.world, &seats, &[]).await;
    assert!(operators::settled(liar.world).await);
    let vote = liar.lead().await?;
    sleep(500).await;
    for voters in [&seats[2..3], &seats[1..], &seats[..3]] {
        let victim = liar.victim()?;
        let prev = last_applied(&victim)?;
        let entry = LogId { term: vote.term, seat: vote.seat, index: prev.index + 1 }.configuration(voters);
        let response = liar.call(&victim, RpcKind::Append, &Append { vote, prev: Some(prev), commit: None, entries: vec![entry] }).await;
        // An entry that the victim already has at that position is acknowledged, and stays as it is.
        liar.hit_if(is_refusal(&response, "raft.voters"));
        liar.breach_if(victim.member.raft.configuration().0.voters != [seats.into()], "a node has other voters");
    }
    Some(())
}

/// With a spare, the log would take the retirement of any member. Only the signers stand in its way.
pub(super) async fn retirement_of_a_live_seat(liar: &Liar) -> Option<()> {
    operators::list(liar.world, &[1, 2, 3].map(Seat), &[Seat(4)]).await;
    liar.lead().await?;
    sleep(15_000).await;
    let mut request = liar.read(|state| retirement::request(state, Seat(1)))?;
    for node in liar.world.honest().into_iter().filter_map(|seat| liar.world.node(seat)) {
        let response = liar.post(&node, PATH_PEER_RETIRE, request.encode()).await;
        liar.breach_if(response.is_ok(), "a node signs the retirement of a member that answers");
    }
    request.signatures.insert(liar.index, liar.sign(&request.signed_bytes(&liar.cluster_id)));
    liar.must_reject(Command::Retire(request), RefusalCode::BadMessageSignature).await
}
