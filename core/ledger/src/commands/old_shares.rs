//! The count of unerased shares for each past epoch.
//!
//! A refresh makes old shares useless only beside new ones: `t` shares of one past epoch still give the roots. A node that lost its seat
//! looks the same whether its process has ended or its host has paused the VM, so it counts until it has reported an erasure, which is for
//! ever. The count only informs operators.
//!
//! Source: ADR 0075.

use dstack_protocol::state::{OldSharesRow, State};
use dstack_protocol::upgrade::Format;
use dstack_protocol::{Epoch, NodeIndex};

/// Most past epochs that the state keeps.
pub(crate) const ROWS_MAX: usize = 64;
/// Time that holders have to report an erasure, ms of log time.
const GRACE_MS: u64 = 60_000;

/// The epochs whose holders have had the time to erase.
pub fn overdue(state: &State) -> impl Iterator<Item = &OldSharesRow> {
    state.old_shares.values().filter(|row| state.log_time.since(row.ended) > GRACE_MS)
}

/// The largest number of unerased shares among the [`overdue`] epochs.
#[must_use]
pub fn count_max(state: &State) -> usize {
    overdue(state).map(|row| row.holders.len()).max().unwrap_or(0)
}

/// Whether the shares that may still exist would give the roots.
#[must_use]
pub fn suffice(row: &OldSharesRow) -> bool {
    row.holders.len() >= usize::from(row.t)
}

/// Begins to count the shares of the active epoch, which is about to end.
pub(crate) fn end_epoch(state: &mut State) {
    // None of the holders before a recovery can report, so their row would raise the alarm after every recovery.
    if state.format < Format::OLD_SHARES || state.resharing.recovering.is_some() {
        return;
    }
    let Some(active) = state.roots.values().next() else { return };
    let holders = active.vks.keys().copied().collect();
    let row = OldSharesRow { t: active.t, generation: state.newest_generation(), ended: state.log_time, holders };
    state.old_shares.insert(active.epoch, row);
}

/// Records that `index` has erased its shares up to `epoch`.
pub(crate) fn erased(state: &mut State, index: NodeIndex, epoch: Epoch) {
    for (_, row) in state.old_shares.range_mut(..=epoch) {
        row.holders.remove(&index);
    }
    prune(state);
}

/// Forgets the epochs that are harmless and cannot change any more, and those of destroyed generations.
pub(crate) fn prune(state: &mut State) {
    let oldest = state.oldest_generation();
    let has_seated_holder = |row: &OldSharesRow| state.seats.values().any(|seat| row.holders.contains(&seat.index));
    state.old_shares.retain(|_, row| row.generation >= oldest && (suffice(row) || has_seated_holder(row)));

    // Harmless rows go first, and then the newest, so that no series of epochs displaces the one that raised the alarm.
    if state.old_shares.len() > ROWS_MAX {
        let harmless = state.old_shares.iter().find(|(_, row)| !suffice(row));
        if let Some(epoch) = harmless.or(state.old_shares.last_key_value()).map(|(epoch, _)| *epoch) {
            state.old_shares.remove(&epoch);
        }
    }
}
