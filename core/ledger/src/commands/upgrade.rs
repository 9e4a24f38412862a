//! The switch to a newer format, once the build of every node knows it.
//!
//! Each node signs which format its build knows, and `Upgrade` is valid only if all nodes in force have. So no leader can leave an honest
//! node behind. A node that lies can only delay the switch, until operators revoke it.
//!
//! Source: ADR 0058.

use std::collections::BTreeMap;

use dstack_protocol::state::State;
use dstack_protocol::upgrade::{Format, Support};
use dstack_protocol::{ClusterId, NodeIndex, RefusalCode, Seat};

use crate::view;

/// The newest format of the node at `index`. One that has stated nothing knows the format in force, or it could not follow the log.
#[must_use]
pub fn newest_of(state: &State, index: NodeIndex) -> Format {
    state.builds.get(&index).map_or(state.format, |support| support.newest)
}

/// The newest format of each node in force.
#[must_use]
pub fn builds(state: &State) -> BTreeMap<Seat, Format> {
    view::seats_in_force(state).map(|(seat, row)| (seat, newest_of(state, row.index))).collect()
}

/// Whether the nodes in force run builds of different formats.
#[must_use]
pub fn is_mixed(state: &State) -> bool {
    let builds = builds(state);
    builds.values().min() != builds.values().max()
}

/// The unsigned statement with which the node at `index` corrects the state; `None` if the state is right.
#[must_use]
pub fn statement_due(state: &State, index: NodeIndex, newest: Format) -> Option<Support> {
    let serial = state.builds.get(&index).map_or(0, |last| last.serial).checked_add(1)?;
    let is_due = !state.members.is_empty() && newest >= state.format && newest != newest_of(state, index);
    is_due.then_some(Support { index, in_force: state.format, serial, newest, sig: [0; 64] })
}

/// The format to which the cluster can switch now.
#[must_use]
pub fn due(state: &State) -> Option<Format> {
    builds(state).into_values().min().filter(|oldest| *oldest > state.format)
}

pub(crate) fn support(state: &mut State, cluster_id: &ClusterId, support: &Support) -> Result<(), RefusalCode> {
    if !view::node_in_force(state, support.index) {
        return Err(RefusalCode::NotAdmitted);
    }
    if statement_due(state, support.index, support.newest) != Some(Support { sig: [0; 64], ..*support }) {
        return Err(RefusalCode::OutOfOrder);
    }
    if !view::has_just_signed(state, support.index, &support.signed_bytes(cluster_id), &support.sig) {
        return Err(RefusalCode::BadMessageSignature);
    }
    state.builds.retain(|index, _| state.seats.values().any(|row| row.index == *index));
    state.builds.insert(support.index, *support);
    Ok(())
}

pub(crate) fn apply(state: &mut State, format: Format) -> Result<(), RefusalCode> {
    if due(state) != Some(format) {
        return Err(RefusalCode::BuildsMixed);
    }
    state.upgrade(format);
    state.builds.clear();
    Ok(())
}

/// Checks the statements in a snapshot, because they let an `Upgrade` stop the receiver.
pub(crate) fn check_snapshot(state: &State, cluster_id: &ClusterId) -> Result<(), String> {
    let is_signed = |row: &dstack_protocol::state::SeatRow| {
        state.builds.get(&row.index).is_none_or(|support| {
            (support.index, support.in_force) == (row.index, state.format)
                && view::has_ever_signed(state, row.index, &support.signed_bytes(cluster_id), &support.sig)
        })
    };
    state.seats.values().all(is_signed).then_some(()).ok_or_else(|| "snapshot: a node has not signed the format of its build".to_owned())
}
