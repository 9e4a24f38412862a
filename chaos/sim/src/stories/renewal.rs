//! Stories of the renewal of signing keys (ADR 0076).

use dstack_ledger::commands::{epochs, renewal};
use dstack_ledger::view;
use dstack_protocol::renewal::{Occasion, Offer, RenewalRequest};
use dstack_protocol::rpc::{PATH_PEER_OFFER, PATH_PEER_RENEW};
use dstack_protocol::state::State;
use dstack_protocol::{Epoch, RefusalCode, Seat, Wire as _};
use dstack_secret::Secret;
use dstack_threshold::node_key::NodeKey;

use super::forger::{PATIENCE_MS, node};
use super::opening::{A, B, C, E, led_by_a, until_state};
use crate::clients::refresh;
use crate::disk::Disk;
use crate::executor::until;
use crate::faults::{lose, put_back};
use crate::injection::{Effect, inject};
use crate::wire::Route;
use crate::world::World;

fn state(world: World) -> State {
    node(world, A).read(State::clone).unwrap()
}

fn key_in_force(world: World, seat: Seat) -> [u8; 32] {
    let state = state(world);
    view::key_in_force(&state, state.seats[&seat].index).unwrap()
}

/// Waits until the memory and the disk of each of `seats` hold the key in force, which is not the first, and no other.
async fn until_renewed(world: World, seats: &[Seat]) {
    for seat in seats.iter().copied() {
        let is_renewed = || {
            let (keys, in_force) = (&world.node(seat)?.member.node_key.clone(), key_in_force(world, seat));
            (in_force != keys.public() && keys.held() == [in_force] && world.disk(seat, Disk::keys).held() == [in_force]).then_some(())
        };
        assert!(until(60_000, is_renewed).await.is_some(), "node {seat} has an old key, or no new one");
    }
}

pub(super) async fn keys_stolen_before_and_after_a_refresh_never_sign_together(world: World) {
    led_by_a(world).await;
    let first_visit = node(world, C).member.node_key.held();
    refresh(world, A).await;
    until_renewed(world, &[A, B, C]).await;
    let stolen = [first_visit, node(world, A).member.node_key.held()].concat();

    for (version, members) in &state(world).members {
        assert!(members.signers.values().filter(|key| stolen.contains(key)).count() < 2, "members version {version}");
    }
}

pub(super) async fn a_thief_cannot_renew_a_key_with_evidence_from_an_earlier_visit(world: World) {
    led_by_a(world).await;
    let (before, victim) = (state(world), node(world, C));
    let (index, occasion) = (before.seats[&C].index, Occasion { members_version: before.members_version, epoch: Epoch(2) });
    let offer_from_inside = |state: &State| {
        let (own, transcript) = (NodeKey::new(Secret::take(&mut [7; 32])), epochs::active(state).unwrap().transcript);
        let report_data = occasion.report_data(victim.member.definition.cluster_id(), &transcript, index, &own.public());
        let evidence = victim.member.evidence.evidence(report_data).unwrap();
        Offer { key: own.public(), sig: own.sign(&Offer::signed_bytes(&report_data)), evidence }
    };
    let early = offer_from_inside(&before);

    let _no_offers = lose(world, |request| request.route == Route::Peer(PATH_PEER_OFFER));
    let _no_signatures = lose(world, |request| request.route == Route::Peer(PATH_PEER_RENEW));
    refresh(world, A).await;
    until_state(world, |state| state.epoch == occasion.epoch).await;
    let present = offer_from_inside(&state(world));

    let signed = async |offer| {
        let (request, signer) = (RenewalRequest { occasion, offers: [(index, offer)].into() }, node(world, B));
        let answer = signer.process.runtime.clone().spawn(async move {
            let node_key = signer.read(|state| state.seats[&C].node_key).unwrap();
            signer.actors.answer(C, &node_key, PATH_PEER_RENEW, &request.encode()).await
        });
        answer.await.unwrap().map(drop).map_err(|refusal| refusal.code)
    };
    assert_eq!(signed(Offer { sig: present.sig, ..early }).await, Err(RefusalCode::EvidenceInvalid));
    assert_eq!(signed(present).await, Ok(()), "the control: somebody who is still inside");
}

pub(super) async fn a_restored_disk_gets_a_new_key_and_keeps_its_index(world: World) {
    led_by_a(world).await;
    let (backup, seat) = (world.disk(C, Disk::backup), state(world).seats[&C].clone());
    refresh(world, A).await;
    until_renewed(world, &[A, B, C]).await;
    let lost = key_in_force(world, C);

    assert!(put_back(world, C, backup));
    until(PATIENCE_MS, || (key_in_force(world, C) != lost).then_some(())).await.unwrap();
    until_renewed(world, &[C]).await;
    assert_eq!(state(world).seats[&C], seat);
}

pub(super) async fn a_node_that_missed_two_renewals_verifies_them_and_gets_its_own(world: World) {
    led_by_a(world).await;
    let down = inject("kill", &[E], Effect::Down);
    for epoch in [Epoch(2), Epoch(3)] {
        refresh(world, A).await;
        assert!(
            until(120_000, || Some(state(world)).filter(|state| state.epoch >= epoch && renewal::due(state).is_empty())).await.is_some()
        );
    }
    drop(down);
    until_renewed(world, &[E]).await;
}
