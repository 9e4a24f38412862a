//! Tests of the proof that a cluster can go on without a revoked node, and of that node's way back.

use dstack_protocol::governance::Mono;
use dstack_protocol::removal::{RemovalProof, RemovalRequest};

use super::*;

const SECOND: Object = Object::Seat(Seat(2));

impl World {
    /// A proposal without a body, approved by `count` operators.
    pub(super) fn entry(&self, kind: ActionKind, object: Object, count: usize) -> Entry {
        let action = self.action(kind, object, vec![]);
        Entry::Propose { approvals: messages::approvals(&action, &operators()[..count]), action }
    }

    /// The signatures of the nodes at `indices` over the latest beacon.
    pub(super) fn removal_proof(&self, entry: &Entry, indices: &[u16]) -> RemovalProof {
        let (beacon_pos, beacon) = self.latest_beacon();
        let bytes = RemovalRequest { action_id: view::action_of(self.state(), entry).unwrap().id(), beacon }.signed_bytes(&self.cluster_id);
        let signatures = indices.iter().map(|index| (NodeIndex(*index), node_key(*index).sign(&bytes).to_bytes())).collect();
        RemovalProof { beacon_pos, signatures }
    }

    fn is_second_revoked(&self) -> bool {
        self.state().governance.revoked.contains(&SECOND)
    }

    /// A beacon with the readings of nodes 2 and 3.
    fn beacon_without_first(&mut self, at: u64) -> Option<RefusalCode> {
        let clocks = (2..=3).map(|index| (index, node_key(index), at));
        self.code(&Command::Beacon(messages::beacon(&self.cluster_id, self.latest_beacon(), clocks)))
    }
}

/// Node 1 is down, and `k` operators have revoked seat 2.
fn stopped() -> World {
    let mut w = World::formed(Rate::DEFAULT);
    w.machine.state.as_mut().unwrap().governance.timelock_s = 10;
    assert_eq!(w.code(&Command::Governance(w.entry(ActionKind::Revoke, SECOND, 2))), None);
    assert!(w.is_second_revoked());
    w
}

#[test]
fn one_operator_revokes_a_node_only_with_the_signatures_of_those_that_remain() {
    let mut w = World::formed(Rate::DEFAULT);
    let entry = w.entry(ActionKind::Revoke, SECOND, 1);
    assert_eq!(w.code(&Command::Governance(entry.clone())), None);
    assert!(!w.is_second_revoked(), "the seats were counted, and not the nodes that run");

    // Node 1 is down, and the node that is to go does not count.
    assert_eq!(w.code(&Command::Removal(entry.clone(), w.removal_proof(&entry, &[2, 3]))), Some(RefusalCode::NotYet));
    assert_eq!(w.code(&Command::Removal(entry.clone(), w.removal_proof(&entry, &[1, 3]))), None);
    assert!(w.is_second_revoked());
    assert_eq!(w.leaves.last().unwrap().body, entry.encode());
}

#[test]
fn a_proof_of_removal_serves_one_action_for_a_minute() {
    let mut w = World::formed(Rate::DEFAULT);
    let (entry, other) = (w.entry(ActionKind::Revoke, SECOND, 1), w.entry(ActionKind::Revoke, Object::Seat(Seat(3)), 1));
    let proof = w.removal_proof(&entry, &[1, 2, 3]);
    assert_eq!(w.code(&Command::Removal(other, proof.clone())), Some(RefusalCode::BadMessageSignature));
    assert_eq!(w.code(&Command::Removal(w.entry(ActionKind::Unrevoke, SECOND, 1), proof.clone())), Some(RefusalCode::Malformed));

    assert_eq!(w.beacon(&[T0 + 60_000; 2]), None);
    assert_eq!(w.clone().code(&Command::Removal(entry.clone(), proof.clone())), None);
    assert_eq!(w.beacon(&[T0 + 60_001; 2]), None);
    assert_eq!(w.code(&Command::Removal(entry, proof)), Some(RefusalCode::NotYet));
}

#[test]
fn the_clock_of_a_node_that_is_being_restored_ends_the_timelock() {
    let mut w = stopped();
    assert_eq!(w.code(&Command::Governance(w.entry(ActionKind::Unrevoke, SECOND, 1))), None);
    assert_eq!(w.beacon_without_first(T0 + 20_000), Some(RefusalCode::BadReading), "one operator is not enough");

    assert_eq!(w.code(&Command::Governance(w.entry(ActionKind::Unrevoke, SECOND, 2))), None);
    assert_eq!(w.beacon_without_first(T0 + 20_000), None);
    assert!(!view::signers(w.state()).unwrap().keys.contains_key(&NodeIndex(2)), "only its clock counts so far");

    let action_id = *w.state().governance.pending.keys().next().unwrap();
    let monos = [2, 3].map(|index| {
        let mono = Mono { index: NodeIndex(index), elapsed_ms: 20_000, sig: [0; 64] };
        Mono { sig: node_key(index).sign(&mono.signed_bytes(&w.cluster_id, &action_id)).to_bytes(), ..mono }
    });
    assert_eq!(w.code(&Command::Governance(Entry::Activate { action_id, monos: monos.into() })), None);
    assert!(!w.is_second_revoked());
}

#[test]
fn a_node_is_being_restored_only_if_every_revocation_that_names_it_is_being_undone() {
    let mut w = stopped();
    let platform = Object::Platform(node_kind().platform);
    assert_eq!(w.code(&Command::Governance(w.entry(ActionKind::Revoke, platform.clone(), 2))), None);
    assert_eq!(w.code(&Command::Governance(w.entry(ActionKind::Unrevoke, platform, 2))), None);
    assert!(view::timekeepers(w.state()).keys().eq(&[NodeIndex(1), NodeIndex(3)]));
}

#[test]
fn one_operator_cannot_void_the_unrevoke_that_a_stopped_cluster_waits_for() {
    let mut w = stopped();
    assert_eq!(w.code(&Command::Governance(w.entry(ActionKind::Unrevoke, SECOND, 2))), None);
    let veto = w.entry(ActionKind::Revoke, SECOND, 1);
    assert_eq!(w.code(&Command::Governance(veto.clone())), None);
    assert!(view::is_being_unrevoked(w.state(), &SECOND));

    // A cluster that does not need the node leaves that operator the veto.
    assert_eq!(w.code(&Command::Removal(veto.clone(), w.removal_proof(&veto, &[1, 3]))), None);
    assert!(!view::is_being_unrevoked(w.state(), &SECOND));
}

#[test]
fn one_operator_cannot_void_an_unrevoke_while_it_collects_approvals() {
    let mut w = stopped();
    let (first, complete) = (w.entry(ActionKind::Unrevoke, SECOND, 1), w.entry(ActionKind::Unrevoke, SECOND, 2));
    let action = w.action(ActionKind::Revoke, SECOND, vec![]);
    let veto = Entry::Propose { approvals: messages::approvals(&action, &operators()[2..3]), action };
    assert_eq!([first, veto, complete].map(|entry| w.code(&Command::Governance(entry))), [None; 3]);
    assert!(view::is_being_unrevoked(w.state(), &SECOND));
}
