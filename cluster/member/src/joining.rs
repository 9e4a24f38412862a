//! Joining a cluster: the steps between the start of a node and its first vote.
//!
//! The node checks its claim to the seat, has its position confirmed (`dstack_raft::Confirmation`), records that durably, and only then
//! votes or helps to form the cluster. Source: architecture.md §7 "Rollback of a disk", ADR 0014, ADR 0056.

use std::collections::BTreeSet;

use anyhow::Context as _;
use dstack_actors::ports::read;
use dstack_ledger::ClusterDefinition;
use dstack_protocol::Seat;
use dstack_raft::{Abstention, MembersError, RaftHandle};
use tracing::info;

use crate::confirmation;
use crate::member::Member;

/// Whether a node knows that it never took part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FirstRun(pub bool);

/// Lets the member vote and serve once the other seats have confirmed its position. Helps to form a new cluster. It then goes
/// on watching the claim to the seat, until the node stops.
///
/// `unconfirmed` is `None` if the store holds confirmed records. `record_confirmed` must note durably that this node takes part; it is called
/// before the first vote.
///
/// # Errors
/// The node must end: a share is at stake, the received state is forged, or `record_confirmed` failed.
pub async fn join(
    member: &Member,
    unconfirmed: Option<FirstRun>,
    record_confirmed: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    // The claim is checked first, so a node that would take its seat from a share on another disk ends before its first vote. That disk
    // has a record of votes, and must be able to come back.
    let claim = member.claimant.watch(&*member.log);
    tokio::try_join!(biased; claim, confirm_and_vote(member, unconfirmed, record_confirmed)).map(drop)
}

async fn confirm_and_vote(
    member: &Member,
    unconfirmed: Option<FirstRun>,
    record_confirmed: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (raft, definition) = (&member.raft, &*member.definition);
    let (log, electorate) = (&*member.log, || member.known.get().electorate());
    let Some(FirstRun(first_run)) = unconfirmed else {
        return member.confirm_records(initialize(raft, definition)).await;
    };
    // The caller watches for a fork or a stopped Raft separately.
    let Ok(mut confirmation) = raft.confirm(electorate, first_run).await else { return Ok(()) };
    // Where no log exists yet nobody can have made one up.
    if confirmation.forming {
        member.confirmed.set();
    } else {
        confirmation::confirm(member).await?;
        member.refresh_known();
    }
    // The first reports were counted among the voters that they named themselves, or among founders that may have become a minority.
    if !confirmation.forming && read(log, |state| !state.governance.rosters.is_empty()) == Ok(true) {
        let Ok(again) = raft.confirm_again(electorate).await else { return Ok(()) };
        confirmation = again;
    }
    // Noted before the first vote: a later start must know that this node took part.
    record_confirmed()?;
    let Abstention { terms_to, until_index } = confirmation.abstention;
    info!(answers = confirmation.answers, terms_to, until_index, "the others confirmed this node's position");
    raft.vote_again(confirmation.abstention);
    if confirmation.forming { initialize(raft, definition).await } else { Ok(()) }
}

/// Forms the Raft cluster; harmless where it is formed.
async fn initialize(raft: &RaftHandle, definition: &ClusterDefinition) -> anyhow::Result<()> {
    let seats: BTreeSet<Seat> = definition.genesis().seats.iter().map(|grant| grant.seat).collect();
    match raft.initialize(&seats).await {
        Ok(()) | Err(MembersError::AlreadyFormed | MembersError::NotAmong) => Ok(()),
        Err(error) => Err(error).context("forming the cluster"),
    }
}
