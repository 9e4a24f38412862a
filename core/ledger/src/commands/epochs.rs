//! Epochs of shares: the switch to a new one, and the erasure of the old ones.
//!
//! A leader can show one node a `Switched` that the others never see. Old shares therefore stay until more than `t` holders have signed that
//! they use newer ones. No timer replaces these signatures.
//!
//! Source: threshold.md §4; ADR 0042.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::ceremony::{Admitted, CeremonyKind, LiveBody, Message, MessageKind};
use dstack_protocol::codec::sha256;
use dstack_protocol::limits::{EPOCHS_KEPT_MAX, LOSS_REPORT_EVERY_MS};
use dstack_protocol::state::{AttemptRow, Resharing, RootRow, State};
use dstack_protocol::{ClusterId, Epoch, NodeIndex, RefusalCode, Seat, Wire as _};

use super::{generations, old_shares};
use crate::runs::Roots;
use crate::seating;
use crate::view;

/// The sharing of the oldest root `prf` in force. A resharing gives all roots of all generations the same holders.
#[must_use]
pub fn active(state: &State) -> Option<&RootRow> {
    state.roots.values().next()
}

/// The attempt that began the active epoch.
#[must_use]
pub fn origin(state: &State) -> Option<&AttemptRow> {
    state.ceremonies.get(&active(state)?.attempt)
}

/// Whether the active epoch gave `index` a share of every root.
#[must_use]
pub fn is_holder(state: &State, index: NodeIndex) -> bool {
    !state.roots.is_empty() && state.roots.values().all(|row| row.vks.contains_key(&index))
}

/// Whether `index` has reported the loss of its share of the active epoch.
#[must_use]
pub fn has_lost(state: &State, index: NodeIndex) -> bool {
    state.resharing.lost.get(&index).is_some_and(|(epoch, _)| *epoch == state.epoch)
}

/// Whether `index` provably lied in the active epoch.
#[must_use]
pub fn is_convicted(state: &State, index: NodeIndex) -> bool {
    state.resharing.convicted.get(&index) == Some(&state.epoch)
}

pub(crate) fn may_deal(state: &State, index: NodeIndex) -> bool {
    is_holder(state, index) && view::node_in_force(state, index)
}

/// The oldest epoch whose shares must be kept.
#[must_use]
pub fn oldest_kept(state: &State) -> Epoch {
    let finalized = state.resharing.finalized.values().next().and_then(|live| LiveBody::decode(&live.body).ok());
    finalized.map_or(Epoch(1), |live| live.epoch)
}

/// The number of epochs whose shares must be kept, the active one included.
#[must_use]
pub fn kept(state: &State) -> u64 {
    state.epoch.0.saturating_add(1).saturating_sub(oldest_kept(state).0)
}

/// The body of a Live of the active epoch. It covers the roots that the epoch began with.
#[must_use]
pub fn live_body(state: &State) -> Vec<u8> {
    let rows = state.roots.values().filter(|row| active(state).is_some_and(|first| first.attempt == row.attempt));
    LiveBody { epoch: state.epoch, transcripts: sha256(&rows.map(|row| row.transcript.as_slice()).collect::<Vec<_>>()) }.encode()
}

/// Whether a report of a lost share would be accepted now. Each causes a resharing, so they are limited, and
/// ever more strictly while old shares pile up.
#[must_use]
pub fn may_report_loss(state: &State, index: NodeIndex) -> bool {
    let interval_ms = LOSS_REPORT_EVERY_MS << kept(state).saturating_sub(EPOCHS_KEPT_MAX).min(16);
    let is_old = |(epoch, at): &(Epoch, _)| *epoch < state.epoch && state.log_time.since(*at) >= interval_ms;
    is_holder(state, index) && state.resharing.lost.get(&index).is_none_or(is_old)
}

pub(crate) fn convict(state: &mut State, index: NodeIndex) {
    state.resharing.convicted.insert(index, state.epoch);
}

pub(crate) fn count_failure(state: &mut State, index: NodeIndex) {
    if view::seat_of(state, index).is_some() {
        let failures = state.resharing.failures.entry(index).or_default();
        *failures = failures.saturating_add(1);
    }
}

/// Passes the record of a seat on to its new node, so that a liar cannot shed it by a restart. A restart that spoils the open attempt is a
/// failure too.
pub(crate) fn inherit(state: &mut State, former: NodeIndex, index: NodeIndex) {
    let Resharing { convicted, failures, .. } = &mut state.resharing;
    if let Some(epoch) = convicted.remove(&former) {
        convicted.insert(index, epoch);
    }
    if let Some(count) = failures.remove(&former) {
        failures.insert(index, count);
    }
    if state.attempt.as_ref().is_some_and(|attempt| !attempt.ended && !attempt.awaited.is_empty() && attempt.open.holders.contains(&former))
    {
        count_failure(state, index);
    }
}

/// Forgets the ceremonies of nodes that are gone, and waits for the custodians of `package` to deal.
pub(crate) fn await_recovery(state: &mut State, package: u32) {
    state.attempt = None;
    let finalized = std::mem::take(&mut state.resharing.finalized);
    state.resharing = Resharing { finalized, recovering: Some(package), ..Resharing::default() };
}

/// Puts the sharings of a complete attempt in force.
pub(crate) fn switch(state: &mut State, attempt: AttemptRow, rows: Roots) {
    if attempt.open.new_epoch != state.epoch {
        old_shares::end_epoch(state);
        let seated: BTreeSet<NodeIndex> = state.seats.values().map(|row| row.index).collect();
        let Resharing { switched_at, live, unerased, lost, convicted, failures, recovering, .. } = &mut state.resharing;
        (*switched_at, *recovering) = (state.log_time, None);
        live.clear();
        // A node that lost its seat can report nothing. It is listed for one epoch.
        unerased.retain(|index, _| seated.contains(index));
        unerased.extend(state.roots.values().flat_map(|row| row.vks.keys().map(|index| (*index, row.epoch))));
        lost.retain(|index, _| seated.contains(index));
        convicted.retain(|index, _| seated.contains(index) || index.is_custodian());
        failures.retain(|index, _| seated.contains(index) && !attempt.open.holders.contains(index));
    }
    if attempt.open.what != CeremonyKind::Dkg {
        state.ceremonies.clear();
        generations::retire_all_but(state, &rows);
    }
    state.epoch = attempt.open.new_epoch;
    state.roots.extend(rows);
    state.ceremonies.insert(attempt.open.attempt, attempt);
    old_shares::prune(state);
}

/// Verifies the signature of a node in force.
fn check_author(state: &State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    view::check_author(state, message.index, &message.signed_bytes(cluster_id), &message.sig)
}

pub(crate) fn live(state: &mut State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    if active(state).is_none_or(|row| row.inst != message.inst) || message.body != live_body(state) {
        return Err(RefusalCode::UnknownInstance);
    }
    if !is_holder(state, message.index) {
        return Err(RefusalCode::NotAHolder);
    }
    if state.resharing.live.contains_key(&message.index) {
        return Err(RefusalCode::Duplicate);
    }
    check_author(state, cluster_id, message)?;
    state.resharing.live.insert(message.index, message.clone());
    Ok(())
}

/// Whether the old shares may be erased once `live` holders have reported a new one. One of them may lie or lose its disk, so `t` reports
/// are not enough.
#[must_use]
pub fn is_safe_to_erase(live: usize, t: u16) -> bool {
    live > usize::from(t)
}

/// Whether `Finalized` is valid.
pub(crate) fn may_finalize(state: &State) -> bool {
    kept(state) > 1 && active(state).is_some_and(|row| is_safe_to_erase(state.resharing.live.len(), row.t))
}

pub(crate) fn finalize(state: &mut State) -> Result<(), RefusalCode> {
    if !may_finalize(state) {
        return Err(RefusalCode::OutOfOrder);
    }
    state.resharing.finalized = state.resharing.live.clone();
    Ok(())
}

/// Records that the author has erased its shares up to the epoch in the body.
pub(crate) fn erased(state: &mut State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    let epoch = *state.resharing.unerased.get(&message.index).ok_or(RefusalCode::Duplicate)?;
    if message.inst != [0; 32] || message.body != epoch.0.to_be_bytes() || epoch >= oldest_kept(state) {
        return Err(RefusalCode::OutOfOrder);
    }
    check_author(state, cluster_id, message)?;
    state.resharing.unerased.remove(&message.index);
    old_shares::erased(state, message.index, epoch);
    Ok(())
}

/// Records that a holder cannot open its share of the active epoch.
pub(crate) fn lost(state: &mut State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    check_author(state, cluster_id, message)?;
    if !may_report_loss(state, message.index) {
        return Err(RefusalCode::OutOfOrder);
    }
    state.resharing.lost.insert(message.index, (state.epoch, state.log_time));
    Ok(())
}

/// Checks the Live messages of a snapshot, because they make the receiver erase shares.
pub(crate) fn check_snapshot(state: &State, cluster_id: &ClusterId) -> Result<(), RefusalCode> {
    // A seat has many indices over time, so seats are counted.
    let signed_by_different_seats = |messages: &BTreeMap<NodeIndex, Message>, body: &[u8]| {
        let seat = |(index, live): (&NodeIndex, &Message)| {
            let author = Admitted::of(&state.admissions.get(index)?.admit.body).ok()?;
            let is_live = live.kind == MessageKind::Live && live.index == *index && live.body == body;
            (is_live && view::has_ever_signed(state, *index, &live.signed_bytes(cluster_id), &live.sig)).then_some(author.seat)
        };
        messages.iter().filter_map(seat).collect::<BTreeSet<Seat>>().len() == messages.len()
    };
    let Resharing { live, finalized, .. } = &state.resharing;
    // The threshold of an epoch before the active one is no longer known.
    let threshold = active(state).filter(|_| kept(state) == 1).map_or_else(|| seating::threshold_min(state), |row| row.t);
    let is_finalized = finalized.values().next().is_none_or(|first| {
        finalized.len() > usize::from(threshold) && kept(state) > 0 && signed_by_different_seats(finalized, &first.body)
    });
    let is_live = live.keys().all(|index| is_holder(state, *index)) && signed_by_different_seats(live, &live_body(state));
    if is_finalized && is_live { Ok(()) } else { Err(RefusalCode::BadTranscript) }
}
