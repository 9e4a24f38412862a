//! Retirement: the removal of a seat from the signers, for good.
//!
//! A quorum of the signers must sign it, because only they can tell that a node is silent. The state bounds what they may sign: the roots
//! keep `t` holders, and a seat that the roster still needs has a successor.
//!
//! Source: ADR 0055.

use dstack_protocol::roster::Retirement;
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, RefusalCode, Seat};

use super::{admission, epochs};
use crate::seating::{self, Standing};
use crate::view::{self, verifies};

/// The unsigned retirement of `seat` that the log would take now; `None` before the first beacon.
#[must_use]
pub fn request(state: &State, seat: Seat) -> Option<Retirement> {
    Some(Retirement { seat, members_version: state.members_version, beacon_pos: state.latest_beacon?, signatures: [].into() })
}

/// Whether the cluster can do without `seat`, if only the other seats that `count` are relied on.
#[must_use]
pub fn is_dispensable(state: &State, seat: Seat, counts: impl Fn(Seat) -> bool) -> bool {
    let Some(active) = epochs::active(state).filter(|_| state.resharing.recovering.is_none()) else { return false };
    let others = view::seats_in_force(state).filter(|(other, _)| *other != seat && counts(*other));
    let holders = others.filter(|(_, row)| epochs::is_holder(state, row.index) && !epochs::has_lost(state, row.index)).count();
    let (roster, keepers) = (&state.seating.roster, seating::keepers(state));
    let successors = || seating::unfilled(state).filter(|successor| counts(*successor));
    let is_spare = |seat: &Seat| roster.listing(*seat).is_some_and(|listing| listing.is_spare);
    let is_replaced = match seating::standing(state, seat) {
        Standing::Member => successors().filter(is_spare).count() > seating::places_for_spares(state),
        // Each leaving keeper stands in for a seat that is about to be filled.
        Standing::Leaving if keepers.contains(&seat) => {
            let joining = successors().filter(|successor| seating::standing(state, *successor) == Standing::Joining);
            joining.count() > usize::from(roster.size()).saturating_sub(keepers.len())
        }
        Standing::Leaving => true,
        Standing::Spare | Standing::Joining | Standing::Retired | Standing::Unlisted => false,
    };
    is_replaced && holders >= usize::from(active.t)
}

pub(crate) fn apply(state: &mut State, cluster_id: &ClusterId, retirement: &Retirement) -> Result<(), RefusalCode> {
    let signers = view::signers(state).ok_or(RefusalCode::OutOfOrder)?;
    let is_current = retirement.members_version == signers.version && Some(retirement.beacon_pos) == state.latest_beacon;
    if !is_current || !is_dispensable(state, retirement.seat, |_| true) {
        return Err(RefusalCode::OutOfOrder);
    }
    let bytes = retirement.signed_bytes(cluster_id);
    let is_signed = |(index, sig)| signers.keys.get(index).is_some_and(|key| verifies(key, &bytes, sig));
    if retirement.signatures.len() < signers.quorum || !retirement.signatures.iter().all(is_signed) {
        return Err(RefusalCode::BadMessageSignature);
    }
    if let Some(row) = state.seats.remove(&retirement.seat) {
        state.signatures.update_where(|_, asked| asked.open.contains_key(&row.index), |asked| drop(asked.open.remove(&row.index)));
    }
    state.seating.retired.insert(retirement.seat, retirement.clone());
    state.seating.since = state.log_time;
    admission::drop_unseatable(state);
    admission::begin_version(state);
    Ok(())
}
