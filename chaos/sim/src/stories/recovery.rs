//! Stories of backup and recovery. A drawn node dies at a drawn port call of each.

use std::sync::Arc;

use dstack_ledger::commands::backup;
use dstack_ledger::{ClusterDefinition, custodian, recovery};
use dstack_protocol::Wire as _;
use dstack_protocol::ceremony::Message;
use dstack_protocol::command::Command;
use dstack_protocol::custodians::Custodians;
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::recovery::{EXPORT_FILE, Export, RecoveryFile};
use dstack_protocol::state::State;
use dstack_rules::{Answer, Event};
use dstack_secret::Secret;
use dstack_test_keys::genesis::operators;
use dstack_threshold::custodian_key::CustodianKey;
use dstack_threshold::node_key::NodeKey;
use tokio::task::spawn_local;

use super::opening::{A, led_by_a, until_state};
use crate::census::{Census, Phase};
use crate::clients::{APPS, act, beacon, govern, propose, release_legacy};
use crate::disk::Disk;
use crate::executor::{sleep, until};
use crate::injection::{Effect, Port, inject};
use crate::random::{self, between, pick, shuffled};
use crate::shares::repaired;
use crate::world::World;
use crate::{system, timeline, workload};

pub(super) use total_loss_is_recovered as total_loss_of_sealed_disks_is_recovered;

/// Three of five custodians restore the cluster from one disk. Rule 6 compares the keys, and a revocation must still hold.
pub(super) async fn total_loss_is_recovered(world: World) {
    release_legacy(world, A, &led_by_a(world).await[0]).await;
    govern(world, A, ActionKind::Revoke, Object::App(APPS[1])).await;
    let (cluster_id, seed) = (world.platform.definition.cluster_id(), || Secret::take(&mut random::bytes()));
    let keys: Vec<_> = (0..5).map(|_| CustodianKey::new(&Secret::take(&mut random::bytes()))).collect();
    let named = Custodians::numbered(0, 3, keys.iter().map(CustodianKey::public)).unwrap();
    act(world, A, "custodians", ActionKind::SetCustodians, Object::Custodians, named.encode()).await;
    kill_in_next_attempt(world, 40).await;
    let prove =
        |state: &State, key: &CustodianKey| Some(vec![custodian::prove(state, cluster_id, backup::current(state)?, key, &seed()).ok()?]);
    submit(world, &keys[..3], prove, |state| backup::newest_counting(state).is_some()).await;
    assert!(repaired(world, 20_000).await);

    destroy(world).await;
    let killing = spawn_local(kill_in_next_attempt(world, 250));
    let deal = |state: &State, key: &CustodianKey| {
        custodian::deal(state, cluster_id, &state.packages[&state.resharing.recovering?], state.attempt.as_ref()?, key, &seed()).ok()
    };
    submit(world, &shuffled(keys)[..3], deal, |state| state.resharing.recovering.is_none()).await;
    killing.await.unwrap();
    until_state(world, |state| state.ceremonies.values().all(|attempt| attempt.custodians.is_none())).await;
    assert!(repaired(world, 20_000).await);
    workload::boot_guests(world).await;
    until(3000, || beacon(world, A)).await.unwrap();
    let refused = release_legacy(world, A, &workload::ready().await[1]).await;
    assert!(matches!(&refused, Answer::Failed { code, .. } if code == "APP_REVOKED"), "{refused:?}");
}

async fn kill_in_next_attempt(world: World, calls_max: u64) {
    until(60_000, || (world.census.borrow().phase != Phase::Open).then_some(())).await;
    let fuse = inject("kill at a port", &[pick(&world.seats())], Effect::Fuse { port: Port::Any, passes: between(0, calls_max).into() });
    until(5000, || fuse.0.has_hit().then_some(())).await;
    fuse.lasting(between(1, 1000)).await;
}

/// Has custodians make and send their messages, again and again until the leader's state `is_done`.
async fn submit(
    world: World,
    keys: &[CustodianKey],
    make: impl Fn(&State, &CustodianKey) -> Option<Vec<Message>>,
    is_done: fn(&State) -> bool,
) {
    for _ in 0..200 {
        sleep(300).await;
        let Some((seat, state)) = world.leader().and_then(|seat| Some((seat, world.node(seat)?.read(State::clone).ok()?))) else {
            continue;
        };
        if is_done(&state) {
            return;
        }
        for message in keys.iter().filter_map(|key| make(&state, key)).flatten() {
            let _repeated_if_lost = propose(world, seat, Command::Ceremony(message)).await;
        }
    }
    panic!("the custodians' messages have no effect");
}

/// Wipes all machines, and lets new nodes start from the export on one of the disks.
async fn destroy(world: World) {
    sleep(10_000).await;
    let export = Export::decode(&world.disk(pick(&world.seats()), |disk| disk.files[EXPORT_FILE].clone())).unwrap();
    let state = recovery::verify_export(&world.platform.definition, &export).unwrap();
    assert!(backup::newest_counting(&state).is_some(), "the export lacks the proofs");
    let recover = recovery::draft(&state, &export, system::now());
    let mut file = RecoveryFile { recover, signatures: [].into(), last_cosigned: export.cosigned.clone(), export, collateral: Vec::new() };
    for operator in operators()[..2].iter().map(|key| NodeKey::new(Secret::take(&mut key.to_bytes()))) {
        file.sign(operator.public(), |bytes| operator.sign(bytes));
    }
    world.platform.recovered.get_or_init(|| Arc::new(ClusterDefinition::clone(&world.platform.definition).recovered(&file).unwrap()));
    for seat in world.seats() {
        world.node(seat).unwrap().process.stop(dstack_rules::StopCause::Killed);
        world.replace_disk(seat, |_| Disk::empty());
    }
    *world.census.borrow() = Census::default();
    timeline::record(Event::Recovery);
}
