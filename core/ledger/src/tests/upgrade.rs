//! Tests of the switch to a newer format.

use dstack_protocol::collateral::Pin;
use dstack_protocol::upgrade::{Format, Support, TooOld};

use super::*;
use crate::commands::upgrade;

const NEXT: Format = Format(Format::NEWEST.0 + 1);

impl World {
    fn support(&self, node: u16, newest: Format) -> Support {
        let support = upgrade::statement_due(self.state(), NodeIndex(node), newest).unwrap();
        Support { sig: node_key(node).sign(&support.signed_bytes(&self.cluster_id)).to_bytes(), ..support }
    }

    fn refusal(&mut self, command: &Command) -> Option<RefusalCode> {
        RefusalCode::from_number(self.apply(command).outcomes[0].code)
    }

    pub(super) fn install(&mut self, nodes: &[u16], newest: Format) {
        for node in nodes {
            assert_eq!(self.refusal(&Command::Support(self.support(*node, newest))), None);
        }
    }
}

fn of_the_next_build() -> World {
    let mut w = World::formed(Rate::DEFAULT);
    w.machine = w.machine.knowing(NEXT);
    w
}

#[test]
fn the_format_changes_only_after_the_last_node_and_never_back() {
    let mut w = of_the_next_build();
    w.install(&[1, 2], NEXT);
    assert_eq!(w.refusal(&Command::Upgrade(NEXT)), Some(RefusalCode::BuildsMixed));
    w.install(&[3], NEXT);
    assert_eq!(w.refusal(&Command::Upgrade(Format(NEXT.0 + 1))), Some(RefusalCode::BuildsMixed));
    assert_eq!((w.refusal(&Command::Upgrade(NEXT)), w.state().format), (None, NEXT));
    assert_eq!(w.refusal(&Command::Upgrade(Format::FIRST)), Some(RefusalCode::BuildsMixed));
    assert_eq!(upgrade::statement_due(w.state(), NodeIndex(1), Format::FIRST), None);
}

#[test]
fn a_leader_can_neither_forge_nor_replay_the_statement_of_a_node_that_went_back() {
    let mut w = of_the_next_build();
    let first = w.support(3, NEXT);
    w.install(&[1, 3], NEXT);
    w.install(&[3], Format::FOUNDING);
    w.install(&[2], NEXT);
    assert_eq!(w.refusal(&Command::Support(first)), Some(RefusalCode::OutOfOrder));
    assert_eq!(w.refusal(&Command::Support(Support { serial: 3, ..first })), Some(RefusalCode::BadMessageSignature));
    assert_eq!(w.refusal(&Command::Upgrade(NEXT)), Some(RefusalCode::BuildsMixed));

    let mut forged = w.state().clone();
    forged.builds.insert(NodeIndex(3), Support { serial: 3, ..first });
    assert!(w.machine.restored(&forged.to_bytes()).unwrap_err().contains("has not signed the format"));
}

#[test]
fn one_statement_of_another_build_does_not_stop_collateral() {
    let (mut w, pin) = (of_the_next_build(), Command::Collateral(Pin { dropped: Vec::new(), bundle: b"{".to_vec() }));
    assert_eq!(w.refusal(&pin), Some(RefusalCode::CollateralInvalid));
    w.install(&[1], NEXT);
    assert!(upgrade::is_mixed(w.state()));
    assert_eq!(w.refusal(&pin), Some(RefusalCode::CollateralInvalid), "the bundle is still judged by its content");
}

#[test]
fn an_older_build_stops_at_the_upgrade_and_refuses_later_snapshots() {
    let (mut w, mut old) = (of_the_next_build(), World::new());
    let before = w.machine.snapshot();
    w.install(&[1, 2, 3], NEXT);
    w.apply(&Command::Upgrade(NEXT));
    w.apply(&Command::Checkpoint);
    let too_old = TooOld { in_force: NEXT, newest: Format::NEWEST };
    assert_eq!(old.machine.restored(&w.machine.snapshot()).unwrap_err(), too_old.to_string());
    assert!(w.machine.restored(&before).is_err());

    let effects: Vec<Effect> = w.commands.iter().flat_map(|command| old.machine.apply(command).effects).collect();
    assert_eq!((effects.last(), old.state().size), (Some(&Effect::TooOld(too_old)), w.state().size - 2));
    assert!(!old.machine.at_checkpoint(), "it must not store a state that it could not follow");
}
