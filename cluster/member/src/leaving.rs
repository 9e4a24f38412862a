//! The wait for a repair before a holder stops.
//!
//! A rolling restart that moves on too early stops a dealer of the previous node's repair. With three nodes that cannot seal, that loses
//! the roots. The wait begins as soon as a peer without a share answers, which is before the log knows of it.
//!
//! The node also waits until the log has its report that its old share is erased. That share would otherwise count for ever as one that a
//! paused VM may hold.
//!
//! Never: refuses to stop. A peer that lies delays the stop by a minute.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::commands::epochs;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::actors::Actors;
use crate::member::Member;

const WAIT_MAX: Duration = Duration::from_secs(60);
/// Time for which a repair may seem impossible before the wait ends. It exceeds the timeout of a probe, so one lost probe changes nothing.
const DOUBT_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns when no repair needs this node, or after a minute. The node must keep serving meanwhile.
pub async fn await_repair(member: &Member, actors: &Actors) {
    actors.is_leaving.store(true, Ordering::Relaxed);
    if !actors.attendance().holding.contains(&member.seat) {
        return;
    }
    if tokio::time::timeout(WAIT_MAX, repaired(member, actors)).await.is_err() {
        warn!("the repair did not finish in time");
    }
    let attendance = actors.attendance();
    if let Ok(Some(..=0)) = read(&*member.log, |state| attendance.margin(state))
        && !member.claimant.seals
    {
        warn!("this stop loses a share, and fewer than t other holders answer: the roots may need a recovery");
    }
}

async fn repaired(member: &Member, actors: &Actors) {
    let (mut awaited, mut possible_at) = (BTreeSet::new(), Instant::now());
    loop {
        member.reachability.ask_all().await;
        let attendance = actors.attendance();
        for seat in read(&*member.log, |state| attendance.repairable(state)).unwrap_or_default() {
            possible_at = Instant::now();
            if awaited.insert(seat) {
                info!(peer_id = seat.0, wait_s_max = WAIT_MAX.as_secs(), "the stop waits for a repair; a second signal ends the node now");
            }
        }
        let erasure = read(&*member.log, |state| {
            let is_due = state.seats.get(&member.seat).is_some_and(|row| state.resharing.unerased.contains_key(&row.index));
            // It takes more than `t` holders to finalize an epoch, and `t` to record the report.
            let margin_needed = i32::from(epochs::kept(state) > 1);
            (is_due, attendance.margin(state).is_some_and(|margin| margin >= margin_needed))
        });
        let (is_erasure_due, is_erasure_possible) = erasure.unwrap_or_default();
        if is_erasure_due && is_erasure_possible {
            possible_at = Instant::now();
        }
        if awaited.is_subset(&attendance.holding) && !is_erasure_due {
            return;
        }
        if possible_at.elapsed() >= DOUBT_MAX {
            warn!("the repair has lost a node that it needs");
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
