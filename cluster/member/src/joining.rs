//! The work that brings a node from each phase of its start to the next.
//!
//! The phases and their rules are in [`dstack_ledger::start`]. The applied state can end a phase at any time, and then ends its work too.
//! Source: architecture.md §7 "Rollback of a disk"; ADR 0014, ADR 0056, ADR 0074.

use std::collections::BTreeSet;
use std::sync::PoisonError;

use anyhow::Context as _;
use dstack_ledger::ClusterDefinition;
use dstack_ledger::start::{Marker, Phase, Step};
use dstack_protocol::Seat;
use dstack_raft::{Abstention, Confirmation, MembersError, RaftHandle, Stopped};
use tracing::{error, info};

use crate::confirmation;
use crate::member::Member;

/// Lets the member vote and serve once the other seats have confirmed it, or helps to form a new cluster. It then goes on watching the
/// phase and the claim to the seat, until the node stops.
///
/// # Errors
/// The node must end: a share is at stake, the received state is forged, or a record cannot be written.
pub async fn join(member: &Member) -> anyhow::Result<()> {
    // The claim is checked first, so a node that would take its seat from a share on another disk ends before its first vote. That disk
    // has a record of votes, and must be able to come back.
    let claim = member.claimant.watch(&*member.log);
    match tokio::try_join!(biased; claim, follow_with_marker(member), pass_phases(member)) {
        // The caller watches for a fork or a stopped Raft separately.
        Err(error) if error.is::<Stopped>() => Ok(()),
        ended => ended.map(drop),
    }
}

async fn pass_phases(member: &Member) -> anyhow::Result<()> {
    let (raft, definition) = (&member.raft, &*member.definition);
    let electorate = || member.known.get().electorate();
    loop {
        let phase = raft.phase();
        let has_ended = |now: &Phase| *now != phase;
        match phase {
            Phase::Blank => {
                let Some(confirmation) = unless(member, has_ended, raft.confirm_blank(electorate)).await else { continue };
                raft.found(prepare_vote(member, Marker::Founding, confirmation?)?);
                if raft.phase() == Phase::Founding {
                    initialize(raft, definition).await?;
                }
            }
            Phase::Joining => {
                info!(reason = "it needs its seat, and the others must confirm its state", "this node does not vote yet");
                confirmation::confirm(member).await?;
                member.refresh_known();
            }
            Phase::Confirmed => {
                let Some(confirmation) = unless(member, has_ended, raft.confirm(electorate)).await else { continue };
                raft.vote_again(prepare_vote(member, Marker::Member, confirmation?)?);
            }
            Phase::Restarted { .. } | Phase::Resuming { .. } => {
                let resumed = member.confirm_records(initialize(raft, definition));
                unless(member, |now| !now.is_restarting(), resumed).await.transpose()?;
            }
            Phase::Displaced => {
                // A joining node takes any snapshot, which no later start may find under a marker.
                keep_marker(member, |_| None)?;
                raft.advance(Step::MarkerCleared);
            }
            Phase::Replaced => {
                error!(
                    seat = member.seat.0,
                    "another process was admitted on this seat; this one no longer votes or serves, and keeps its shares"
                );
                return std::future::pending().await;
            }
            Phase::Founding | Phase::Member => drop(unless(member, has_ended, std::future::pending::<()>()).await),
        }
        // A step has no effect on a state that a panic has broken, and this loop must not spin then.
        raft.with_state(|_| ())?;
    }
}

/// Does `work`, unless the phase `has_ended` first.
async fn unless<T>(member: &Member, has_ended: impl FnMut(&Phase) -> bool, work: impl Future<Output = T>) -> Option<T> {
    let mut phase = member.raft.watch_phase();
    tokio::select! {
        biased;
        () = async { drop(phase.wait_for(has_ended).await) } => None,
        done = work => Some(done),
    }
}

/// Writes what a later start must know of a node that has voted, and returns the limits of the first vote.
fn prepare_vote(member: &Member, marker: Marker, confirmation: Confirmation) -> anyhow::Result<Abstention> {
    member.records.keep_key(&member.node_key)?;
    keep_marker(member, |_| Some(marker))?;
    let Abstention { terms_to, until_index } = confirmation.abstention;
    info!(answers = confirmation.answers, terms_to, until_index, "the others confirmed this node's position");
    Ok(confirmation.abstention)
}

/// Keeps the marker in step with the phase. A crash in between does no harm, because the next start observes the same state again.
async fn follow_with_marker(member: &Member) -> anyhow::Result<()> {
    let mut watched = member.raft.watch_phase();
    loop {
        let phase = *watched.borrow_and_update();
        keep_marker(member, |stored| phase.marker(stored))?;
        if watched.changed().await.is_err() {
            return Ok(());
        }
    }
}

fn keep_marker(member: &Member, next: impl FnOnce(Option<Marker>) -> Option<Marker>) -> anyhow::Result<()> {
    let mut stored = member.marker.lock().unwrap_or_else(PoisonError::into_inner);
    let marker = next(*stored);
    if marker != *stored {
        member.records.keep_marker(marker)?;
        *stored = marker;
    }
    Ok(())
}

/// Forms the Raft cluster; harmless where it is formed.
async fn initialize(raft: &RaftHandle, definition: &ClusterDefinition) -> anyhow::Result<()> {
    let seats: BTreeSet<Seat> = definition.genesis().seats.iter().map(|grant| grant.seat).collect();
    match raft.initialize(&seats).await {
        Ok(()) | Err(MembersError::AlreadyFormed | MembersError::NotAmong) => Ok(()),
        Err(error) => Err(error).context("forming the cluster"),
    }
}
