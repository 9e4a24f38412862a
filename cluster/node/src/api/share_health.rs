//! The parts of the status document and the gauges that concern the repair and refresh of shares.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dstack_actors::ports::read;
use dstack_ledger::commands::{epochs, old_shares};
use dstack_ledger::health::{self, Alarm, participant_name};
use dstack_ledger::view;
use dstack_protocol::state::State;
use dstack_protocol::{NodeIndex, RootTag};
use serde_json::{Value, json};

use crate::services::Services;

pub(super) fn margin(services: &Services) -> Option<i32> {
    let attendance = services.actors.attendance();
    read(&*services.member.log, |state| attendance.margin(state)).ok().flatten()
}

/// Whether this node had a share and has none now. A node that can seal may only not have opened its files yet.
pub(super) fn is_gone(services: &Services) -> bool {
    let has_none = services.actors.holder.shares().epochs_kept(RootTag::Prf).is_empty();
    has_none && (services.follows_unsealed || services.actors.share_lost().is_some())
}

fn raised(services: &Services) -> Vec<Alarm> {
    let attendance = services.actors.attendance();
    let of = |state: &State| Alarm::ALL.into_iter().filter(|alarm| alarm.is_raised(state, &attendance)).collect();
    read(&*services.member.log, of).unwrap_or_default()
}

pub(super) fn alarms(services: &Services) -> Value {
    raised(services).into_iter().map(|alarm| json!({ "name": alarm.name(), "text": alarm.text() })).collect()
}

/// This node's part in the active epoch. A `holder` is confirmed, votes, and uses its share of every root.
pub(super) fn role(services: &Services) -> &'static str {
    let (member, actors) = (&services.member, &services.actors);
    let (attendance, epoch) = (actors.attendance(), read(&*member.log, |state| state.epoch).ok());
    let is_current = |root| actors.holder.shares().in_use_of(root).is_some_and(|share| Some(share.epoch) == epoch);
    // A generation of release 0.2.0 has no root `enc`.
    let has_enc = read(&*member.log, |state| state.roots.contains_key(&(state.current_generation(), RootTag::Enc))).unwrap_or(true);
    let mut roots = member.definition.genesis().roots().iter().copied().filter(|root| has_enc || *root != RootTag::Enc);
    let (holds, votes) = (attendance.holding.contains(&member.seat), member.raft.status().voting == dstack_raft::Voting::Votes);
    if actors.is_leaving.load(Ordering::Relaxed) {
        "stopping"
    } else if holds && votes && roots.all(is_current) {
        "holder"
    } else if holds || attendance.awaiting_share.contains(&member.seat) {
        "joining"
    } else {
        "excluded"
    }
}

pub(super) fn resharing(state: &State) -> Value {
    let (resharing, name) = (&state.resharing, |index: &NodeIndex| participant_name(state, *index));
    let holders = epochs::active(state).into_iter().flat_map(|row| row.vks.keys());
    let not_live = holders.filter(|index| epochs::kept(state) > 1 && !resharing.live.contains_key(index));
    json!({
        "epoch": state.epoch.0,
        "epoch_age_s": health::epoch_age_ms(state).map(|age| age / 1000),
        "epochs_kept": epochs::kept(state),
        "refresh_requested": view::refresh_requested(state),
        "dealers": health::dealers(state).iter().map(|seat| seat.0).collect::<Vec<_>>(),
        "ceremony": state.attempt.as_ref().map(|attempt| json!({
            "what": attempt.open.what.name(),
            "attempt": attempt.open.attempt,
            "awaits": attempt.awaited.iter().map(name).collect::<Vec<_>>(),
        })),
        "not_live": not_live.map(name).collect::<Vec<_>>(),
        "convicted": resharing.convicted.keys().map(name).collect::<Vec<_>>(),
        "failing": resharing.failures.iter().map(|(index, count)| (name(index), *count)).collect::<BTreeMap<_, _>>(),
        "old_shares_max": old_shares::count_max(state),
        "unerased": resharing.unerased.iter().map(|(index, epoch)| (name(index), epoch.0)).collect::<BTreeMap<_, _>>(),
    })
}

pub(super) fn gauges(services: &Services) {
    let raised = raised(services);
    for alarm in Alarm::ALL {
        metrics::gauge!("kms_node_alarm", "alarm" => alarm.name()).set(u8::from(raised.contains(&alarm)));
    }
    if let Some(margin) = margin(services) {
        metrics::gauge!("kms_node_threshold_margin").set(margin);
    }
    if let Ok(count) = read(&*services.member.log, old_shares::count_max) {
        metrics::gauge!("kms_node_old_shares_max").set(u32::try_from(count).unwrap_or(u32::MAX));
    }
    if let Ok(Some(age_ms)) = read(&*services.member.log, health::epoch_age_ms) {
        metrics::gauge!("kms_node_epoch_age_seconds").set(Duration::from_millis(age_ms));
    }
}
