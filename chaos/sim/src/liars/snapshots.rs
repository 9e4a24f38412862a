//! Forged snapshots, and the cosigned tree heads that their sender offers for them.

use dstack_protocol::log::{CosignedTreeHead, Head};
use dstack_protocol::rpc::PATH_PEER_COSIGNED_HEAD;
use dstack_protocol::state::{EntryRow, EnvRow, State};
use dstack_protocol::{Generation, Wire as _};
use dstack_raft::RpcKind;

use super::consensus::unelected;
use super::liar::{Liar, is_refusal};
use crate::clients::APPS;
use crate::injection::Effect;
use crate::random::shuffled;
use crate::wire::{LogId, Route, SnapshotChunk, Vote};

type Forgery = fn(&Liar, &mut State);

/// A forgery that passes every check but that of the cosigned tree head.
const LATER_TIME: Forgery = |_, state| state.log_time = state.log_time.plus_ms(60_000);

const FORGERIES: [Forgery; 5] = [
    LATER_TIME,
    |liar, state| state.members.values_mut().for_each(|members| members.signers.retain(|index, _| *index == liar.index)),
    |liar, state| state.governance.operators.keys = [liar.node.member.node_key.public()].into(),
    |_, state| state.governance.versions.retain(|_, _| false),
    |liar, state| {
        let row = EnvRow { attempt: 1, attempt_pos: state.size - 1, since: state.log_time, combiner: liar.index, published: None };
        state.env_keys.insert((Generation(0), APPS[0]), row);
    },
];

pub(super) async fn k1_snapshot_of_a_follower(liar: &Liar) -> Option<()> {
    for forgery in shuffled(FORGERIES.into()) {
        send(liar, unelected(liar, &*liar.victim()?), forgery, 1, Some("raft.unelected")).await?;
    }
    Some(())
}

pub(super) async fn k1_snapshot_of_a_leader(liar: &Liar) -> Option<()> {
    let vote = liar.lead().await?;
    for forgery in shuffled(FORGERIES.into()) {
        send(liar, vote, forgery, 1, Some("raft.snapshot")).await?;
    }
    Some(())
}

/// The tree head has a quorum of signatures, all by the liar. The attack hits once the victim fetches it.
pub(super) async fn repeated_signatures(liar: &Liar) -> Option<()> {
    send(liar, liar.lead().await?, LATER_TIME, liar.world.plan.nodes.into(), None).await
}

async fn send(liar: &Liar, vote: Vote, forgery: Forgery, signatures: usize, expected: Option<&str>) -> Option<()> {
    let (victim, mut state) = (liar.victim()?, liar.read(|state| Some(state.clone()))?);
    let last = LogId { term: vote.term, seat: vote.seat, index: state.entry.index + 1_000_000 };
    let true_head = liar.node.member.raft.with_state(|machine| machine.restored(&state.to_bytes()).ok()?.received().copied()).ok()??;
    state.entry = EntryRow { term: last.term, leader: last.seat.into(), index: last.index };
    forgery(liar, &mut state);
    let bytes = state.to_bytes();
    let head = Head { state_root: state.root(), ..true_head };
    let cosigned = CosignedTreeHead { head, signatures: vec![(liar.index, liar.sign(&head.signed_bytes(&liar.cluster_id))); signatures] };
    let offer = Effect::Responses(Box::new(move |request, response| {
        if request.route == Route::Peer(PATH_PEER_COSIGNED_HEAD) && request.body == head.size.to_be_bytes() {
            *response = Ok(cosigned.encode());
        }
    }));
    let chunk = SnapshotChunk::whole(vote, last.snapshot_meta(liar.world.plan.nodes), bytes);
    let response = liar.altering(offer, liar.call(&victim, RpcKind::Snapshot, &chunk)).await;
    liar.hit_if(expected.is_some_and(|code| is_refusal(&response, code)));
    liar.breach_if(victim.read(|state| state.entry.index >= last.index) == Ok(true), "a node installed a forged snapshot");
    Some(())
}
