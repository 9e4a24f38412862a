//! Steps of a backup against a ledger: naming custodians, dealing a package of root `prf`, and proving it.

use dstack_ledger::commands::ceremony::opening;
use dstack_ledger::runs::run_of;
use dstack_ledger::{custodian, view};
use dstack_protocol::ceremony::{CeremonyKind, Message, MessageKind, Step, StepKind};
use dstack_protocol::command::Command;
use dstack_protocol::custodians::Custodians;
use dstack_protocol::governance::{Action, ActionKind, Object};
use dstack_protocol::{RootTag, Wire as _};
use dstack_secret::Secret;
use dstack_threshold::custodian_key::CustodianKey;
use dstack_threshold::prf::PrfShare;

use crate::driver::Driver;

/// A fixed key.
pub fn key(seed: u8) -> CustodianKey {
    CustodianKey::new(&Secret::take(&mut [seed; 32]))
}

/// Names the owners of these [`key`]s, with a threshold of 2.
pub fn name(ledger: &mut impl Driver, seeds: &[u8]) {
    let action = ledger.action(ActionKind::SetCustodians, Object::Custodians, Vec::new());
    let body = Custodians::numbered(action.base_version, 2, seeds.iter().map(|seed| key(*seed).public())).unwrap().encode();
    assert_eq!(ledger.propose(Action { body, ..action }, 2), None);
}

/// Has the holders of `shares` deal a package. `alter` gets the index and the Deal of each.
pub fn back_up(ledger: &mut impl Driver, shares: &[PrfShare], alter: impl Fn(u16, &mut [u8])) {
    let (cluster_id, dealers) = (ledger.cluster_id(), shares.iter().map(|share| share.share_id().index).collect());
    let open =
        ledger.read(|state| opening(state, CeremonyKind::Backup, dealers, view::custodians(state).unwrap().members.into_keys().collect()));
    assert_eq!(ledger.code(&Command::Open(open.clone())), None);
    let run = ledger.read(|state| run_of(state, &cluster_id, state.attempt.as_ref()?, RootTag::Prf)).unwrap();
    for (index, share) in open.dealers.iter().zip(shares) {
        let share = Secret::take(&mut share.scalar().expose(|bytes| *bytes));
        let mut body = run.reshare(*index, &share, ledger.dealer_seed(index.0)).unwrap();
        alter(index.0, &mut body);
        let body = run.authored_again(*index, &share, &body, ledger.dealer_seed(index.0 + 50)).unwrap_or(body);
        assert_eq!(ledger.code(&ledger.message(index.0, MessageKind::Deal, run.inst(), body)), None);
    }
    assert_eq!(
        ledger.code(&Command::Step(Step { kind: StepKind::Switched, join_id: open.join_id(&cluster_id), blamed: Vec::new() })),
        None
    );
}

/// The Prove or the Complain of a custodian about the newest package.
pub fn verdict(ledger: &impl Driver, seed: u8) -> Message {
    let (cluster_id, random) = (ledger.cluster_id(), ledger.dealer_seed(0));
    ledger.read(|state| custodian::prove(state, &cluster_id, state.packages.values().next_back().unwrap(), &key(seed), &random)).unwrap()
}
