//! Renewal of the nodes' signing keys.
//!
//! A renewal begins a members version, and a quorum of the version before must sign it. So a node that was down verifies it like an
//! admission. The nodes that sign have verified that each key comes from the TEE of its node; a signature by the old key would prove
//! nothing, because that key may be stolen.
//!
//! Source: threshold.md §12; ADR 0076.

use std::collections::BTreeSet;

use dstack_audit::SignerSet;
use dstack_protocol::ceremony::Admitted;
use dstack_protocol::renewal::{KeyHistory, Occasion, Renewal};
use dstack_protocol::state::{RenewalRow, State};
use dstack_protocol::{ClusterId, Epoch, NodeIndex, RefusalCode, UnixMillis};

use super::admission;
use crate::view;

/// Renewals of one node's key within an hour of one epoch. One is needed, and another after a disk was restored. They stay in the state.
const PER_HOUR_MAX: usize = 3;
const HOUR_MS: u64 = 3_600_000;

/// The occasion of a renewal that the log would take now.
#[must_use]
pub fn occasion(state: &State) -> Occasion {
    Occasion { members_version: state.members_version, epoch: state.epoch }
}

/// The renewals of the active epoch, newest first.
fn of_epoch(state: &State) -> impl Iterator<Item = &RenewalRow> {
    state.renewals.values().rev().take_while(|row| row.renewal.occasion.epoch == state.epoch)
}

/// The holders in force that the last renewal has left out, until one renewal of the active epoch has included them all.
///
/// Two renewals that each leave out a node do not add up. A key from the first would live on, and it makes a quorum with the old key of
/// the node that the first has left out.
#[must_use]
pub fn due(state: &State) -> BTreeSet<NodeIndex> {
    let Some(active) = state.roots.values().next().filter(|active| active.epoch > Epoch(1)) else { return BTreeSet::new() };
    let holders: BTreeSet<NodeIndex> = active.vks.keys().copied().filter(|index| view::node_in_force(state, *index)).collect();
    let left_out = |row: &RenewalRow| BTreeSet::from_iter(holders.iter().copied().filter(|index| !row.renewal.keys.contains_key(index)));
    if of_epoch(state).any(|row| left_out(row).is_empty()) {
        return BTreeSet::new();
    }
    of_epoch(state).next().map_or_else(|| holders.clone(), left_out)
}

/// Checks all of a renewal but its signatures.
///
/// # Errors
/// [`RefusalCode::OutOfOrder`] for another occasion; [`RefusalCode::NotAdmitted`] for a node that is not in force;
/// [`RefusalCode::RateLimited`] if no listed node may renew again yet.
pub fn check(state: &State, renewal: &Renewal) -> Result<(), RefusalCode> {
    if state.members.is_empty() || state.roots.is_empty() || renewal.occasion != occasion(state) {
        return Err(RefusalCode::OutOfOrder);
    }
    if !renewal.keys.keys().all(|index| view::node_in_force(state, *index)) {
        return Err(RefusalCode::NotAdmitted);
    }
    // The limit is for each node, so that a liar uses up the renewals of another only by giving it a new key.
    let recent = || of_epoch(state).take_while(|row| state.log_time.since(row.since) < HOUR_MS);
    let is_allowed = renewal.keys.keys().any(|index| recent().filter(|row| row.renewal.keys.contains_key(index)).count() < PER_HOUR_MAX);
    if is_allowed { Ok(()) } else { Err(RefusalCode::RateLimited) }
}

pub(crate) fn apply(state: &mut State, cluster_id: &ClusterId, renewal: &Renewal) -> Result<(), RefusalCode> {
    check(state, renewal)?;
    let signers = state.members.get(&state.members_version).map(|members| members.signers.clone()).unwrap_or_default();
    let next = SignerSet::new(state.members_version, state.genesis.f, signers)
        .and_then(|signers| signers.renewed(cluster_id, state.genesis.f, renewal));
    if next.is_err() || !renewal.signatures.keys().all(|index| view::node_in_force(state, *index)) {
        return Err(RefusalCode::BadMessageSignature);
    }

    let row = RenewalRow { renewal: renewal.clone(), since: state.log_time };
    state.renewals.insert((state.lineage_number(), state.members_version), row);
    // Two signers with one key would make every later tree head invalid.
    state.admits.retain(|(_, waiting), _| renewal.keys.values().all(|key| key != waiting));
    // An admission is verified under the keys of the version that it ends, so the signers vouch again.
    state.admits.values_mut().for_each(|waiting| waiting.vouches.clear());
    admission::begin_version(state);
    Ok(())
}

/// The keys of all nodes that were ever admitted, for the signatures that a state keeps.
pub(crate) fn history(state: &State) -> KeyHistory {
    let first = state.admissions.iter().filter_map(|(index, row)| Some((*index, Admitted::of(&row.admit.body).ok()?.node_key)));
    let mut history = KeyHistory(first.map(|(index, key)| (index, vec![(UnixMillis(0), key)])).collect());
    for row in state.renewals.values() {
        for (index, key) in &row.renewal.keys {
            history.0.entry(*index).and_modify(|keys| keys.push((row.since, *key)));
        }
    }
    history
}

/// Whether `next` has all renewals of `own`, and no other of an earlier lineage. Only the operators of a recovery vouch for those.
pub(crate) fn continues(own: &State, next: &State) -> bool {
    let earlier = ..(own.lineage_number(), 0);
    own.renewals.iter().all(|(name, row)| next.renewals.get(name) == Some(row))
        && own.renewals.range(earlier).count() == next.renewals.range(earlier).count()
}
