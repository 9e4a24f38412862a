//! Beacons and log time.
//!
//! A beacon advances log time and provides the value that fresh evidence commits to. The state machine has no clock, so it cannot
//! distinguish wrong clocks from a cluster that was switched off. It only bounds the damage that wrong clocks can do.
//!
//! Owns: the checks of clock readings, the limit on leaps, expiry by log time.
//! Source: threshold.md §2.6.

use std::collections::BTreeSet;

use dstack_policy::{governance, rate};
use dstack_protocol::governance::{ActionKind, Object, resumed_until};
use dstack_protocol::limits::{BEACON_KEEP_MS, LOG_STEP_FREE_MS_MAX};
use dstack_protocol::log::BeaconBody;
use dstack_protocol::policy::Rate;
use dstack_protocol::state::{BeaconRow, BucketRow, State};
use dstack_protocol::{ClusterId, RefusalCode, UnixMillis};

use super::{adoption, intents};
use crate::view::{self, verifies};

/// The budget for leaps of log time, in seconds: one day, refilled by three seconds for each second that passes. A cluster that runs six
/// hours a day thus needs no approval, and wrong clocks gain at most a day plus three times the duration of the fault.
const LEAPS: Rate = Rate { per_second: 3, burst: 86_400 };

/// The full budget before the first leap.
pub(crate) const NO_LEAP: BucketRow = BucketRow { tokens_milli: 86_400_000, refilled: UnixMillis(0) };

/// Checks the clock readings and advances log time.
pub(crate) fn apply(state: &mut State, cluster_id: &ClusterId, body: &BeaconBody) -> Result<(), RefusalCode> {
    if view::signers(state).is_none() {
        return Err(RefusalCode::OutOfOrder);
    }
    if body.cluster_id != *cluster_id {
        return Err(RefusalCode::WrongCluster);
    }
    let (prev_pos, prev) = view::latest_beacon(state).map_or((0, cluster_id.0), |(pos, row)| (pos, row.value));
    let clocks = view::timekeepers(state);
    for reading in &body.readings {
        let key = clocks.get(&reading.index).ok_or(RefusalCode::BadReading)?;
        let current = reading.prev_beacon_pos == prev_pos && reading.prev_beacon == prev;
        if !current || !verifies(key, &reading.signed_bytes(cluster_id), &reading.sig) {
            return Err(RefusalCode::BadReading);
        }
    }
    if body.readings.len() < view::clocks_needed(state) {
        return Err(RefusalCode::TooFewReadings);
    }
    let earliest = body.readings.iter().map(|reading| reading.unix_ms).min().ok_or(RefusalCode::TooFewReadings)?;
    state.leaps = leap(state, earliest)?;
    // threshold.md §2.6: take the minimum, because the leader picks the readings, and never go back.
    state.log_time = state.log_time.max(earliest);
    Ok(())
}

/// Checks that log time may advance to `to` in one step, and returns the remaining budget. Log time never goes back, so a long step is
/// bounded unless the operators approved it (`dstack policy resume`).
///
/// # Errors
/// [`RefusalCode::ClockStep`].
pub fn leap(state: &State, to: UnixMillis) -> Result<BucketRow, RefusalCode> {
    let step_ms = to.since(state.log_time);
    // The operators who signed a recovery approved the outage before it.
    let is_first = state.latest_beacon.is_none() && state.lineage.as_ref().is_none_or(|lineage| to <= lineage.not_after);
    if is_first || step_ms <= LOG_STEP_FREE_MS_MAX || to <= approved_until(state) {
        return Ok(state.leaps.clone());
    }
    let seconds = u32::try_from(step_ms.div_ceil(1000)).map_err(|_| RefusalCode::ClockStep)?;
    let left = rate::take(seconds, state.leaps.tokens_milli, state.leaps.refilled, state.log_time, LEAPS);
    // Skipped time does not refill the budget.
    left.map(|tokens_milli| BucketRow { tokens_milli, refilled: to }).map_err(|_| RefusalCode::ClockStep)
}

/// The moment up to which operators let log time leap.
#[must_use]
pub fn approved_until(state: &State) -> UnixMillis {
    let last = state.governance.proofs.get(&Object::Settings).filter(|proof| proof.action.kind == ActionKind::Resume);
    last.and_then(|proof| resumed_until(&proof.action.body)).unwrap_or_default()
}

/// Records the beacon at its position and removes expired rows.
pub(crate) fn settle(state: &mut State, pos: u64, value: [u8; 32]) {
    let log_time = state.log_time;
    state.beacons.insert(pos, BeaconRow { value, log_time });
    state.latest_beacon = Some(pos);
    state.beacons.retain(|at, row| *at == pos || log_time.since(row.log_time) <= BEACON_KEEP_MS);
    state.intents.expire(log_time);
    intents::prune(state);
    adoption::prune(state);
    governance::prune(&mut state.governance, log_time);
    // Policies and collateral stay readable while an app or a row names them.
    let policies = state.apps.values().map(|app| app.policy_hash).chain(state.intents.policies());
    let mut named: Vec<[u8; 32]> = policies.chain(state.delegation).collect();
    named.sort_unstable();
    let mut named = named.into_iter().peekable();
    state.policies.retain(|hash, _| {
        while named.next_if(|lower| lower < hash).is_some() {}
        named.peek() == Some(hash)
    });
    let in_force = state.collateral_id;
    let collaterals: BTreeSet<[u8; 32]> = state.intents.collaterals().chain([in_force]).collect();
    state.collaterals.retain(|id, _| collaterals.contains(id));
}
