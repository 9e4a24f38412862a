//! Tests of the renewal of signing keys.

use dstack_audit::LogVerifier;
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::recovery::Export;
use dstack_protocol::renewal::{GRACE_MS, Renewal};

use super::recovery::refused;
use super::*;
use crate::commands::renewal;
use crate::recovery::verify_export;

/// The key of node `index` after `count` renewals.
fn key(index: u16, count: u16) -> SigningKey {
    node_key(index + 20 * count)
}

impl Nodes {
    /// Three nodes after their first refresh.
    fn refreshed() -> Self {
        let mut nodes = Self::formed(3);
        assert!(renewal::due(nodes.w.state()).is_empty(), "the keys of the founders are as new as their shares");
        nodes.age_by_a_day();
        nodes.settle(A_MOMENT, HONEST);
        nodes
    }

    /// A renewal to the given keys, as `(index, count)`, with signatures by `signers`.
    fn renewal(&self, keys: &[(u16, u16)], signers: &[(u16, u16)]) -> Command {
        let keys = keys.iter().map(|(index, count)| (NodeIndex(*index), key(*index, *count).verifying_key().to_bytes())).collect();
        self.signed_renewal(keys, signers)
    }

    fn signed_renewal(&self, keys: BTreeMap<NodeIndex, [u8; 32]>, signers: &[(u16, u16)]) -> Command {
        let unsigned = Renewal { occasion: renewal::occasion(self.w.state()), keys, signatures: BTreeMap::new() };
        let sign = |(index, count): &(u16, u16)| (NodeIndex(*index), key(*index, *count).sign(&unsigned.signed_bytes(&self.w.cluster_id)));
        let signatures = signers.iter().map(sign).map(|(index, sig)| (index, sig.to_bytes())).collect();
        Command::Renew(Renewal { signatures, ..unsigned })
    }

    /// A renewal after which the first keys still sign, for tests of other things.
    pub(super) fn renew_to_the_same_keys(&mut self) {
        let all = [(1, 0), (2, 0), (3, 0)];
        assert_eq!(self.w.code(&self.renewal(&all, &all)), None);
    }

    fn renewed() -> Self {
        let mut nodes = Self::refreshed();
        assert_eq!(renewal::due(nodes.w.state()).len(), 3);
        assert_eq!(nodes.w.code(&nodes.renewal(&[(1, 1), (2, 1), (3, 1)], &[(1, 0), (2, 0)])), None);
        assert!(renewal::due(nodes.w.state()).is_empty());
        nodes
    }

    fn beacon_by(&mut self, signers: &[(u16, u16)], at: u64) -> Option<RefusalCode> {
        let clocks = signers.iter().map(|(index, count)| (*index, key(*index, *count), at));
        self.w.code(&Command::Beacon(messages::beacon(&self.w.cluster_id, self.w.latest_beacon(), clocks)))
    }
}

fn cosigned(state: &State, signers: &[(u16, u16)]) -> CosignedTreeHead {
    let head = crate::leaves::head(state, Some(state.root()));
    let bytes = head.signed_bytes(&state.genesis.cluster_id());
    CosignedTreeHead {
        head,
        signatures: signers.iter().map(|(index, count)| (NodeIndex(*index), key(*index, *count).sign(&bytes).to_bytes())).collect(),
    }
}

#[test]
fn keys_of_two_epochs_make_no_quorum_and_forge_no_export() {
    let before = Nodes::refreshed();
    let mut nodes = Nodes::renewed();
    // Node 3 was robbed before the renewal, and node 1 after it.
    let stolen = [(1, 1), (3, 0)];
    assert_eq!(nodes.beacon_by(&stolen, T0 + 1000), Some(RefusalCode::BadReading));
    for nodes in [&before, &nodes] {
        let state = nodes.w.state();
        assert_eq!(nodes.w.clone().code(&nodes.renewal(&[(1, 5), (3, 5)], &stolen)), Some(RefusalCode::BadMessageSignature));
        refused(verify_export(&definition(), &Export { cosigned: cosigned(state, &stolen), state: state.to_bytes() }), "cosigned head");
    }
    assert_eq!(nodes.beacon_by(&[(1, 1), (3, 1)], T0 + 1000), None);
}

#[test]
fn a_replaced_key_signs_commands_for_a_minute_and_the_audit_agrees() {
    let mut nodes = Nodes::renewed();
    assert_eq!(nodes.w.govern(ActionKind::SetAppPolicy, Object::App(APP), 0, World::policy(Rate::DEFAULT).encode(), 0), None);
    let intent = legacy(&nodes.w, 1, 2, 1);
    assert_eq!(outcome(&mut nodes.w, intent).0, None);
    assert_eq!(nodes.beacon_by(&[(1, 1), (2, 1)], T0 + GRACE_MS + 1), None);
    let erased =
        |count| messages::ceremony(&nodes.w.cluster_id, &key(2, count), MessageKind::Erased, 2, [0; 32], 1u64.to_be_bytes().to_vec());
    let [old, new] = [0, 1].map(erased).map(Command::Ceremony);
    assert_eq!([nodes.w.code(&old), nodes.w.code(&new)], [Some(RefusalCode::BadMessageSignature), None]);

    let mut verifier = LogVerifier::new(nodes.w.cluster_id, [cosigned(nodes.w.state(), &[(2, 1), (3, 1)])]);
    nodes.w.leaves.iter().for_each(|leaf| verifier.push(&leaf.record, Some(&leaf.body)).unwrap());
    assert_eq!(verifier.finish().unwrap().members_version, Some(1));
}

#[test]
fn a_node_that_was_down_verifies_renewals_and_admissions_in_their_order() {
    let (absent, mut nodes) = (Nodes::formed(3), Nodes::renewed());
    // A vouch under the keys before a renewal could not be verified with the admission.
    let (admit, hash) = nodes.w.admit(&node_key(4), 3, 2);
    let vouch = |nodes: &mut Nodes, index, count| {
        nodes.w.code(&Command::Ceremony(messages::vouch(&nodes.w.cluster_id, &key(index, count), index, hash)))
    };
    assert_eq!((nodes.w.code(&Command::Ceremony(admit)), vouch(&mut nodes, 1, 1)), (None, None));
    assert_eq!(nodes.w.code(&nodes.renewal(&[(1, 2)], &[(2, 1), (3, 1)])), None);
    assert_eq!((vouch(&mut nodes, 2, 1), nodes.w.state().members_version), (None, 2));
    assert_eq!((vouch(&mut nodes, 1, 2), nodes.w.state().members_version), (None, 3));

    let state = nodes.w.state();
    assert!(absent.w.machine.restored(&state.to_bytes()).is_ok());
    let mut forged = state.clone();
    let renewal = &mut forged.renewals.get_mut(&(0, 1)).unwrap().renewal;
    renewal.keys.insert(NodeIndex(2), key(2, 5).verifying_key().to_bytes());
    refused(absent.w.machine.restored(&forged.to_bytes()), "the renewal of members version 1");

    let mut forged = state.clone();
    forged.renewals.insert((0, 9), state.renewals[&(0, 0)].clone());
    refused(absent.w.machine.restored(&forged.to_bytes()), "a renewal follows no members version");
}

#[test]
fn a_snapshot_brings_no_replaced_key_back() {
    let (mut other, nodes) = (Nodes::refreshed(), Nodes::renewed());
    assert_eq!(other.w.code(&Command::Checkpoint), None);
    refused(nodes.w.machine.restored(&other.w.state().to_bytes()), "other signing keys");
}

#[test]
fn a_liar_neither_spoils_the_signers_nor_uses_up_the_renewals_of_others() {
    let mut nodes = Nodes::renewed();
    let signers = [(1, 1), (2, 1)];
    for bad in [key(1, 1).verifying_key().to_bytes(), [0; 32]] {
        assert_eq!(nodes.w.code(&nodes.signed_renewal([(NodeIndex(3), bad)].into(), &signers)), Some(RefusalCode::BadMessageSignature));
    }
    assert_eq!(nodes.w.code(&nodes.renewal(&[(4, 1)], &signers)), Some(RefusalCode::NotAdmitted));
    assert_eq!(nodes.w.code(&nodes.renewal(&[(3, 2)], &signers[..1])), Some(RefusalCode::BadMessageSignature));

    let replayed = nodes.renewal(&[(3, 2)], &signers);
    assert_eq!([(); 2].map(|()| nodes.w.code(&replayed)), [None, Some(RefusalCode::OutOfOrder)]);
    assert_eq!([3, 4].map(|count| nodes.w.code(&nodes.renewal(&[(3, count)], &signers))), [None, Some(RefusalCode::RateLimited)]);
    assert_eq!(nodes.w.code(&nodes.renewal(&[(2, 2)], &signers)), None);
    nodes.w.machine.state.as_mut().unwrap().log_time.0 += 3_600_000;
    assert_eq!(nodes.w.code(&nodes.renewal(&[(3, 4)], &[(1, 1), (2, 2)])), None, "a node without its key cannot wait for the next epoch");
}

#[test]
fn a_key_that_waits_for_a_seat_blocks_no_renewal() {
    let mut nodes = Nodes::refreshed();
    let (admit, hash) = nodes.w.admit(&key(3, 1), 3, 2);
    assert_eq!(nodes.w.code(&Command::Ceremony(admit)), None);
    assert_eq!(nodes.w.code(&nodes.renewal(&[(1, 1), (2, 1), (3, 1)], &[(1, 0), (2, 0)])), None);
    let vouch = Command::Ceremony(messages::vouch(&nodes.w.cluster_id, &key(1, 1), 1, hash));
    assert_eq!(nodes.w.code(&vouch), Some(RefusalCode::UnknownInstance));
}

#[test]
fn a_renewal_stays_due_and_raises_an_alarm_until_one_includes_all_holders() {
    let mut nodes = Nodes::refreshed();
    let due = |nodes: &Nodes| Vec::from_iter(renewal::due(nodes.w.state()).iter().map(|index| index.0));
    let is_raised = |nodes: &Nodes| Alarm::RefreshOverdue.is_raised(nodes.w.state(), &Attendance::default());
    assert_eq!((nodes.w.code(&nodes.renewal(&[(1, 1), (2, 1)], &[(1, 0), (2, 0)])), due(&nodes)), (None, vec![3]));
    assert_eq!((nodes.w.code(&nodes.renewal(&[(2, 2), (3, 1)], &[(1, 1), (2, 1)])), due(&nodes)), (None, vec![1]));
    assert!(!is_raised(&nodes));
    nodes.w.machine.state.as_mut().unwrap().resharing.switched_at.0 -= 3_600_000;
    assert!(is_raised(&nodes));
    assert_eq!((nodes.w.code(&nodes.renewal(&[(1, 2), (2, 3), (3, 2)], &[(1, 1), (2, 2)])), due(&nodes)), (None, vec![]));
    assert!(!is_raised(&nodes));
}
