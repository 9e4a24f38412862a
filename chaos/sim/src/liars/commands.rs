//! Commands and signed readings with which one member tries to decide for a quorum.

use std::sync::Arc;

use dstack_ledger::view;
use dstack_protocol::ceremony::{AdmitBody, MessageKind};
use dstack_protocol::codec::Reader;
use dstack_protocol::command::Command;
use dstack_protocol::governance::{Action, ActionKind, Entry, Mono, Object};
use dstack_protocol::log::{BeaconBody, Reading};
use dstack_protocol::policy::{AppPolicy, Rate};
use dstack_protocol::release::Intent;
use dstack_protocol::rpc::{ClockAsk, PATH_PEER_CLOCK};
use dstack_protocol::{AppId, NodeIndex, RefusalCode, Seat, UnixMillis, Wire as _, binding};
use dstack_rules::Answer;
use dstack_secret::Secret;
use dstack_test_cluster::cluster::Cluster;
use dstack_test_keys::genesis::operators;
use dstack_test_keys::messages::{self, approvals};
use dstack_threshold::node_key::NodeKey;

use super::liar::Liar;
use crate::clients::{self, APPS};
use crate::executor::{sleep, until};
use crate::faults::lose_disk;
use crate::injection::Effect;
use crate::random::{self, chance, pick};
use crate::system;
use crate::wire::Route;

/// The operators revoke the liar, which may be the leader. An honest node then relays a command that the liar signed.
pub(super) async fn s6_revoked_seat(liar: &Liar) -> Option<()> {
    if chance(50) {
        liar.lead().await?;
    }
    let (victim, object) = (liar.victim()?, Object::Seat(liar.seat));
    let intents = liar.intents(vec![(invented_intent(liar, APPS[0])?, None)]);
    clients::govern(liar.world, victim.process.seat, ActionKind::Revoke, object.clone()).await;
    victim.read(|state| state.governance.revoked.contains(&object).then_some(())).ok()??;
    liar.breach_if(victim.member.is_admitted(liar.seat, &liar.node.member.node_key.public()), "a revoked node is still admitted");
    sleep(3000).await;
    let code = clients::propose(liar.world, victim.process.seat, intents).await.ok()?.outcomes[0].code;
    liar.breach_if(code == 0, "the log accepted an intent of a revoked node");
    liar.hit_if(code == RefusalCode::NotTheCoordinator.number());
    Some(())
}

/// The liar signs false readings for a new leader's beacon. Rule 9 judges the result.
pub(super) async fn s7_false_clock(liar: &Liar) -> Option<()> {
    let (world, key) = (liar.world, Arc::clone(&liar.node.member.node_key));
    let effect = Effect::Responses(Box::new(move |request, response| {
        if let (Route::Peer(PATH_PEER_CLOCK), Ok(bytes)) = (request.route, response) {
            let (cluster_id, mut reading) = Reading::read(&mut Reader::new(bytes)).unwrap();
            reading.unix_ms = future();
            reading.sig = key.sign(&reading.signed_bytes(&cluster_id));
            *bytes = reading.encode(&cluster_id);
        }
    }));
    let successor = pick(&world.others(&[liar.seat, world.leader()?]));
    liar.altering(effect, futures::future::join(world.elect(successor), sleep(2000))).await;
    Some(())
}

/// The liar proposes its false reading alone, in the name of every signer, and among true ones.
pub(super) async fn s7_own_beacons(liar: &Liar) -> Option<()> {
    let ((prev_beacon_pos, prev_beacon), unix_ms) = (latest_beacon(liar)?, future());
    let reading = |index| {
        let unsigned = Reading { prev_beacon_pos, prev_beacon, index, unix_ms, rand: random::bytes(), sig: [0; 64] };
        Reading { sig: liar.sign(&unsigned.signed_bytes(&liar.cluster_id)), ..unsigned }
    };
    let beacon = |readings| Command::Beacon(BeaconBody { cluster_id: liar.cluster_id, readings });
    let mut readings = vec![reading(liar.index)];
    liar.must_reject(beacon(readings.clone()), RefusalCode::TooFewReadings).await?;
    liar.must_reject(beacon(liar.read(view::signers)?.keys.into_keys().map(reading).collect()), RefusalCode::BadReading).await?;
    for node in liar.world.honest().into_iter().filter_map(|seat| liar.world.node(seat)) {
        let response = liar.post(&node, PATH_PEER_CLOCK, ClockAsk { prev_beacon_pos, prev_beacon }.encode()).await;
        readings.extend(response.map(|bytes| Reading::read(&mut Reader::new(&bytes)).unwrap().1));
    }
    readings.sort_by_key(|reading| reading.index);
    liar.propose(beacon(readings)).await.map(drop)
}

/// The seat's real node then loses its key, and must be admitted again.
pub(super) async fn m10_admit_of_the_last_incarnation(liar: &Liar) -> Option<()> {
    let seat = pick(&liar.world.honest());
    claim_seat(liar, seat, 1).await?;
    lose_disk(liar.world, seat, true).await;
    Some(())
}

pub(super) async fn repeated_vouches(liar: &Liar) -> Option<()> {
    claim_seat(liar, pick(&liar.world.honest()), liar.world.plan.nodes).await
}

/// Posts an Admit for another seat with evidence of the liar's own machine, which only a leader can do, and vouches for it.
async fn claim_seat(liar: &Liar, seat: Seat, vouches: u16) -> Option<()> {
    liar.lead().await?;
    let (key, (beacon_pos, beacon), member) = (NodeKey::new(Secret::take(&mut random::bytes())), latest_beacon(liar)?, &liar.node.member);
    let (node_key, incarnation, node) = (key.public(), u64::MAX, member.definition.genesis().allowed_nodes[0].clone());
    let evidence = member.evidence.evidence(binding::admit(&liar.cluster_id, seat, &node_key, incarnation, beacon_pos, &beacon)).unwrap();
    let body = AdmitBody { seat, node_key, incarnation, node, host: [0; 32], beacon_pos, beacon, evidence }.encode();
    let vouch = member.node_key.sign_message(&liar.cluster_id, MessageKind::Vouch, liar.index, [0; 32], AdmitBody::digest(&body).into());
    liar.propose(Command::Ceremony(key.sign_message(&liar.cluster_id, MessageKind::Admit, NodeIndex(0), [0; 32], body))).await?;
    for _ in 0..vouches {
        liar.hit_if(liar.propose(Command::Ceremony(vouch.clone())).await?.code == 0);
    }
    liar.breach_if(liar.read(|state| Some(state.seats[&seat].node_key == node_key))?, "the liar's key holds another seat");
    Some(())
}

/// Intents above an app's rate must make no leaves.
pub(super) async fn m11_intents_above_the_rate(liar: &Liar) -> Option<()> {
    let (app, rate) = (AppId(random::bytes()), Rate { per_second: 1, burst: 4 });
    let (body, not_after) = (AppPolicy { rate, ..Cluster::policy() }.encode(), system::BEGAN.plus_ms(86_400_000));
    let action =
        Action { cluster_id: liar.cluster_id, kind: ActionKind::SetAppPolicy, object: Object::App(app), base_version: 0, body, not_after };
    liar.propose(Command::Governance(Entry::Propose { approvals: approvals(&action, &operators()[..2]), action })).await?;
    until(5000, || liar.read(|state| state.apps.get(&app).map(drop))).await?;
    let batch = (0..64).map(|_| Some((invented_intent(liar, app)?, None))).collect::<Option<_>>()?;
    let answer = clients::propose(liar.world, liar.seat, liar.intents(batch)).await.ok()?;
    let first = answer.outcomes.first().filter(|outcome| outcome.code == 0)?;
    liar.breach_if(answer.size - first.pos > rate.burst.into(), "intents above the rate made leaves");
    liar.hit_if(true);
    Some(())
}

/// The liar alone claims that a timelock is over: at once, and again when log time agrees.
pub(super) async fn early_activation(liar: &Liar) -> Option<()> {
    let answer = clients::govern(liar.world, liar.victim()?.process.seat, ActionKind::SetAppPolicy, Object::App(APPS[0])).await;
    matches!(answer, Answer::Written { .. }).then_some(())?;
    for waited_ms in [0, liar.world.plan.timelock_s * 1000] {
        let due = || {
            liar.read(|state| {
                let mut pending = state.governance.pending.iter();
                pending.find_map(|(id, row)| (state.log_time.since(row.ready_since?) >= waited_ms).then_some(*id))
            })
        };
        let action_id = until(4000, due).await?;
        let mut mono = Mono { index: liar.index, elapsed_ms: u64::MAX, sig: [0; 64] };
        mono.sig = liar.sign(&mono.signed_bytes(&liar.cluster_id, &action_id));
        let monos = vec![mono; liar.world.plan.nodes.into()];
        liar.must_reject(Command::Governance(Entry::Activate { action_id, monos }), RefusalCode::TimelockRunning).await?;
    }
    Some(())
}

/// A time within the tolerated skew, within the budget for leaps, or ten years ahead.
fn future() -> UnixMillis {
    system::now().plus_ms(pick(&[60_000, 3_600_000, 315_360_000_000]))
}

fn latest_beacon(liar: &Liar) -> Option<messages::Beacon> {
    liar.read(|state| view::latest_beacon(state).map(|(pos, row)| (pos, row.value)))
}

fn invented_intent(liar: &Liar, app_id: AppId) -> Option<Intent> {
    Some(Intent { req_hash: random::bytes(), app_id, ..messages::intent(0, latest_beacon(liar)?.0) })
}
