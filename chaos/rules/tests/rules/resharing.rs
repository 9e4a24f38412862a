//! Tests of rule 12, and of the other rules across refreshes, rosters and recoveries.

use dstack_protocol::ceremony::{MessageKind, Step, StepKind};
use dstack_protocol::genesis::SeatGrant;
use dstack_protocol::governance::{Action, ActionKind, Entry, Object};
use dstack_protocol::log::RecordKind;
use dstack_protocol::roster::Roster;
use dstack_protocol::{Epoch, RefusalCode, Seat, Wire};
use dstack_rules::Event;

use crate::releases::root;
use crate::run::{NODE, action, approvals, contrast, message};

#[test]
fn an_erasure_needs_more_than_t_users_of_one_later_epoch() {
    for values in [[(None, 3, 2), (None, 2, 2)], [(None, 3, 2), (None, 3, 3)], [(Some(Seat(3)), 1, 1), (None, 3, 1)]] {
        contrast(12, "only 2 nodes", values, |run, (liar, seat, epoch)| {
            run.history.liar = liar;
            run.push([(1, 2), (2, 2), (seat, epoch)].map(|(seat, epoch)| Event::ShareInUse { node: Seat(seat), epoch: Epoch(epoch) }));
            run.push([Event::Equivocation, Event::ShareErased { node: NODE, epoch: Epoch(1) }]);
        });
    }
}

#[test]
fn finalized_follows_more_than_t_live_messages() {
    contrast(12, "2 holders", [3, 2], |run, third| {
        for author in [1, 2, third] {
            run.leaf(RecordKind::Ceremony, 0, message(MessageKind::Live, author, &[]));
        }
        run.leaf(RecordKind::Ceremony, 0, Step { kind: StepKind::Finalized, join_id: [0; 32], blamed: vec![] }.encode());
    });
}

#[test]
fn only_an_equivocation_excuses_a_missing_repair() {
    contrast(12, "has no share", [Some(Event::Equivocation), None], |run, excuse| {
        run.push(excuse);
        run.push([Event::Unrepaired { node: NODE, detail: "has no share".into() }]);
    });
}

#[test]
fn a_refresh_is_stale_only_for_another_epoch() {
    contrast(8, "stale", [2u64, 1], |run, epoch| {
        let action = Action { object: Object::Shares, body: epoch.to_be_bytes().into(), ..action(ActionKind::Refresh, 0) };
        run.leaf(
            RecordKind::Governance,
            RefusalCode::StaleVersion.number(),
            Entry::Propose { action, approvals: approvals(&[1]) }.encode(),
        );
    });
}

#[test]
fn keys_outlast_a_recovery_and_entries_do_not() {
    contrast(6, "public key", [1, 2], |run, key| run.push([root(1, 2, 3), Event::Recovery, root(key, 2, 3)]));
    let state = |byte| Event::State { node: NODE, index: 8, digest: [byte; 32] };
    contrast(1, "differs", [2, 1], |run, byte| run.push([state(1), Event::Recovery, state(2), state(byte)]));
}

#[test]
fn the_threshold_is_a_majority_that_the_genesis_document_or_a_roster_asked_for() {
    for bad in [root(1, 4, 5), root(1, 2, 5)] {
        contrast(7, "root prf", [root(1, 3, 5), bad], |run, sharing| {
            let grant =
                |seat: u8| SeatGrant { seat: Seat(seat.into()), address: "a:1".into(), platform_identity: vec![seat], hosts: vec![] };
            let body = Roster::founding(0, &[1, 2, 3, 4, 5].map(grant)).encode();
            let action = Action { object: Object::Roster, body, ..action(ActionKind::SetRoster, 0) };
            run.govern(&Entry::Propose { action, approvals: approvals(&[1, 2]) });
            run.push([sharing]);
        });
    }
}
