//! Views of the chain: the blocks at which all nodes ask the contracts.
//!
//! Never: reads a clock or the chain. Whether a view is true and fresh is for each signer and each holder to check. Source: ADR 0069.

use dstack_protocol::chain::{BLOCK_AHEAD_S_MAX, SignedView};
use dstack_protocol::limits::BEACON_FRESH_MS_MAX;
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, RefusalCode};

use crate::{seating, view};

pub(crate) fn apply(state: &mut State, cluster_id: &ClusterId, signed: &SignedView) -> Result<(), RefusalCode> {
    let (SignedView { view: next, signatures }, (_, action_hash)) = (signed, state.chain().ok_or(RefusalCode::ChainUnset)?);
    let bytes = next.signed_bytes(cluster_id, &action_hash);
    let has_signed = |(index, sig): &(_, [u8; 64])| view::check_author(state, *index, &bytes, sig).is_ok();
    if signatures.len() < seating::threshold(state).into() || !signatures.iter().all(has_signed) {
        return Err(RefusalCode::BadMessageSignature);
    }
    // A head far in the future would keep out all later ones. Log time lags by the age of the last beacon.
    let latest_s = state.log_time.plus_ms(BEACON_FRESH_MS_MAX).0 / 1000 + BLOCK_AHEAD_S_MAX;
    if next.head.time > latest_s || next.settled.number > next.head.number || state.chain_view.is_some_and(|last| !next.is_after(&last)) {
        return Err(RefusalCode::OutOfOrder);
    }
    if state.chain_view.is_some_and(|last| next.settled.number <= last.settled.number && next.settled != last.settled) {
        return Err(RefusalCode::ChainRewritten);
    }
    state.chain_view = Some(*next);
    Ok(())
}
