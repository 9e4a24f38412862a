//! Tests of exports, recovery documents and the lineage after a recovery.

use dstack_attest::{CollateralBundle, TrustRoots};
use dstack_audit::LogVerifier;
use dstack_emulator::tdx::{CollateralSpec, bundle_json};
use dstack_emulator::{SoftwareRoots, Validity};
use dstack_protocol::custodians::Custodians;
use dstack_protocol::genesis::{Genesis, collateral_id};
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::recovery::{Export, Recover, RecoveryFile};
use dstack_test_ledger::custodians::key as custodian_key;

use super::roster::Life;
use super::*;
use crate::commands::env_key;
use crate::custodian;
use crate::recovery::{draft, landmark, revocation, verify_export};

const DAY_MS: u64 = 86_400_000;
/// The time of the recovery. The outage is far longer than log time may leap by itself.
const LATER: u64 = T0 + 100 * DAY_MS;
const REVOKED: Object = Object::App(AppId([2; 20]));

impl Nodes {
    /// Adds an app, a revocation, a node with index 4, and a package for three of five custodians.
    fn backed_up(mut self) -> Self {
        assert_eq!(self.w.govern(ActionKind::SetAppPolicy, Object::App(APP), 0, World::policy(Rate::DEFAULT).encode(), 0), None);
        assert_eq!(self.w.govern(ActionKind::Revoke, REVOKED, 0, vec![], 0), None);
        self.restart(Seat(3));
        let custodians = Custodians::numbered(0, 3, (1..=5).map(|seed| custodian_key(seed).public())).unwrap();
        assert_eq!(self.w.govern(ActionKind::SetCustodians, Object::Custodians, 0, custodians.encode(), 0), None);
        self.settle(A_MOMENT, HONEST);
        self
    }

    /// The document for a recovery of this cluster as `adjust` leaves it, signed by two operators.
    fn recovery(&self, adjust: impl Fn(&mut Recover)) -> RecoveryFile {
        let export = export(self.w.state(), &self.running());
        let mut recover = draft(self.w.state(), &export, UnixMillis(LATER));
        adjust(&mut recover);
        signed(
            RecoveryFile { recover, signatures: BTreeMap::new(), last_cosigned: export.cosigned.clone(), export, collateral: vec![] },
            &[1, 2],
        )
    }

    /// New nodes that have started from `file` and admitted each other.
    fn admitted(file: &RecoveryFile) -> Self {
        let mut w = World { machine: KmsMachine::new(Arc::new(verify(file).unwrap())), ..World::new() };
        assert_eq!(w.code(&definition().command()), Some(RefusalCode::GenesisMismatch));
        assert_eq!(w.code(&w.machine.definition().command()), None);
        let first = w.state().founder_index(Seat(1)).0;
        let admits = [1, 2, 3].map(|seat| w.admit(&node_key(first + seat - 1), seat, 1));
        admits.iter().for_each(|(admit, _)| assert_eq!(w.code(&Command::Ceremony(admit.clone())), None));
        assert_eq!(w.vouch(1, admits[0].1), Some(RefusalCode::NotAdmitted), "an old node vouches");
        admits.iter().for_each(|(_, hash)| (first..first + 3).for_each(|index| assert_eq!(w.vouch(index, *hash), None)));
        Self { w, shares: BTreeMap::new(), down: BTreeSet::new() }
    }

    fn awaiting_deals(file: &RecoveryFile) -> Self {
        let mut nodes = Self::admitted(file);
        assert_eq!(nodes.beacon(LATER), None);
        nodes.settle(A_MOMENT, HONEST);
        nodes
    }

    /// Applies the deals of these custodians, of whom `liar` encrypts a wrong sub-share, and lets the nodes go on.
    fn deal(&mut self, seeds: &[u8], liar: u8) -> Formation {
        for seed in seeds {
            let (state, id, key) = (self.w.state(), &self.w.cluster_id, custodian_key(*seed));
            let (package, attempt) = (&state.packages[&state.resharing.recovering.unwrap()], state.attempt.as_ref().unwrap());
            let mut deal = custodian::deal(state, id, package, attempt, &key, &Secret::take(&mut [*seed; 64])).unwrap().remove(0);
            *deal.body.last_mut().unwrap() ^= u8::from(*seed == liar);
            let deal = key.signing.sign_message(id, deal.kind, deal.index, deal.inst, deal.body);
            assert_eq!(self.w.code(&Command::Ceremony(deal)), None);
        }
        self.settle(A_MOMENT, HONEST);
        view::formation(self.w.machine.state())
    }
}

pub(super) fn export(state: &State, signers: &[NodeIndex]) -> Export {
    let head = crate::leaves::head(state, Some(state.root()));
    let sign = |index: &NodeIndex| (*index, node_key(index.0).sign(&head.signed_bytes(&state.genesis.cluster_id())).to_bytes());
    Export { cosigned: CosignedTreeHead { head, signatures: signers.iter().map(sign).collect() }, state: state.to_bytes() }
}

fn signed(mut file: RecoveryFile, seeds: &[u8]) -> RecoveryFile {
    file.signatures.clear();
    seeds
        .iter()
        .map(|seed| genesis::key(*seed))
        .for_each(|key| file.sign(key.verifying_key().to_bytes(), |bytes| key.sign(bytes).to_bytes()));
    file
}

fn verify(file: &RecoveryFile) -> Result<ClusterDefinition, String> {
    Arc::unwrap_or_clone(definition()).recovered(file)
}

#[track_caller]
pub(super) fn refused<T>(outcome: Result<T, String>, reason: &str) {
    let error = outcome.err().unwrap_or_default();
    assert!(error.contains(reason), "expected `{reason}`, got `{error}`");
}

#[test]
fn each_three_of_five_custodians_restore_the_root_and_no_two_do() {
    let old = Nodes::formed(3).backed_up();
    let (waiting, before) = (Nodes::awaiting_deals(&old.recovery(|_| {})), old.w.state());
    assert_eq!((env_key::due(waiting.w.state()), landmark(waiting.w.state())), (vec![], None));
    for chosen in (0u8..32).filter(|chosen| chosen.count_ones() == 3) {
        let (mut nodes, seeds) = (waiting.clone(), (1..=5).filter(|seed| (chosen >> (seed - 1)) & 1 == 1).collect::<Vec<u8>>());
        assert_eq!((nodes.deal(&seeds[..2], 0), nodes.deal(&seeds[2..], 0)), (Formation::AwaitingCustodians, Formation::Formed));
        let after = nodes.w.state();
        assert_eq!(after.root_key(GENERATION, RootTag::Prf), before.root_key(GENERATION, RootTag::Prf));
        assert_eq!((&after.apps, &after.governance, &after.packages), (&before.apps, &before.governance, &before.packages));
        assert_eq!((nodes.running(), nodes.holders()), ([5, 6, 7].map(NodeIndex).to_vec(), 3));
        assert_eq!((after.epoch.0, epochs::kept(after)), (before.epoch.0 + 2, 1), "the custodians' polynomials are replaced");
    }
}

#[test]
fn a_lying_custodian_is_named_and_three_others_succeed() {
    let mut nodes = Nodes::awaiting_deals(&Nodes::formed(3).backed_up().recovery(|_| {}));
    assert_eq!(nodes.deal(&[1, 2, 3], 1), Formation::AwaitingCustodians);
    assert!(nodes.w.state().resharing.convicted.keys().eq(&[NodeIndex::FIRST_CUSTODIAN]));
    assert_eq!(nodes.deal(&[2, 3, 4], 0), Formation::Formed);
}

#[test]
fn repairs_snapshots_and_the_audit_work_in_each_new_lineage() {
    let mut old = Nodes::formed(3).backed_up();
    old.w.publish_env(APP);
    for lineage in 1..=2 {
        let object = Object::Measurement(vec![lineage; 32]);
        let file = old.recovery(|recover| recover.revocations.push(revocation(old.w.state(), object.clone())));
        let mut nodes = Nodes::awaiting_deals(&file);
        let blank = KmsMachine::new(Arc::clone(nodes.w.machine.definition()));
        assert_eq!(blank.restored(&nodes.w.state().to_bytes()).err(), None);
        refused(verify(&nodes.recovery(|_| {})), "not complete");
        assert_eq!(nodes.deal(&[1, 3, 5], 0), Formation::Formed);
        nodes.restart(Seat(3));
        nodes.settle(A_MOMENT, HONEST);
        assert_eq!(nodes.w.code(&blank.definition().command()), Some(RefusalCode::GenesisRepeated));
        assert_eq!(nodes.w.code(&definition().command()), Some(RefusalCode::GenesisRepeated));
        let (state, bytes) = (nodes.w.state(), nodes.w.state().to_bytes());
        assert_eq!((nodes.holders(), landmark(state).unwrap().lineage), (3, lineage.into()));
        assert_ne!(landmark(state).unwrap().founders, landmark(old.w.state()).unwrap().founders);

        assert_eq!(blank.restored(&bytes).err(), None);
        refused(blank.restored(&file.export.state), "another lineage");
        refused(old.w.machine.restored(&bytes), "another lineage");
        let mut forged = state.clone();
        assert!(forged.governance.revoked.remove(&object) && forged.governance.revocations.remove(&object).is_some());
        refused(blank.restored(&forged.to_bytes()), "no later action of the operators explains the change");
        forged = state.clone();
        forged.admissions.get_mut(&NodeIndex(3)).unwrap().admit = state.admissions[&NodeIndex(4)].admit.clone();
        refused(blank.restored(&forged.to_bytes()), "another node was admitted");

        let mut verifier =
            LogVerifier::after_recovery(blank.definition().base().unwrap(), [export(state, &nodes.running()).cosigned]).unwrap();
        nodes.w.leaves.iter().for_each(|leaf| verifier.push(&leaf.record, Some(&leaf.body)).unwrap());
        assert_eq!(verifier.finish().unwrap().certified_size, state.size);
        assert_eq!((nodes.w.leaves[0].pos, &nodes.w.leaves[0].body), (old.w.state().size, &file.recover.encode()));
        old = nodes;
    }
}

#[test]
fn a_cluster_that_has_grown_recovers_on_its_last_machines_and_grows_again() {
    let mut life = Life::of(Nodes::formed(3).backed_up());
    life.change(&[2, 4, 5, 6, 7], &[]);
    let (old, file) = (&life.nodes, life.nodes.recovery(|_| {}));
    assert!(file.recover.seats.iter().map(|grant| (grant.seat.0, grant.platform_identity[0])).eq([(1, 2), (2, 4), (3, 5)]));
    let mut nodes = Nodes::awaiting_deals(&file);
    assert_eq!(nodes.deal(&[1, 2, 3], 0), Formation::Formed);
    assert_eq!(nodes.w.state().root_key(GENERATION, RootTag::Prf), old.w.state().root_key(GENERATION, RootTag::Prf));
    let former = old.w.state().seating.roster.encode();
    assert_eq!(nodes.w.propose(nodes.w.action(ActionKind::SetRoster, Object::Roster, former), 2), Some(RefusalCode::BadRoster));

    let mut life = Life::of(nodes);
    assert_eq!(life.shape(), (vec![1, 2, 3], 2));
    life.change(&[1, 2, 8, 9], &[]);
    assert_eq!(life.shape(), (vec![1, 2, 8, 9], 3));
}

#[test]
fn a_revoked_machine_gets_no_seat_under_another_number() {
    let mut life = Life::of(Nodes::formed(3).backed_up());
    life.change(&[2, 4, 5, 6, 7], &[]);
    assert_eq!(life.nodes.w.govern(ActionKind::Revoke, Object::Seat(Seat(4)), 0, vec![], 0), None);
    life.settle();
    let revoked = life.nodes.w.state().seating.roster.listing(Seat(4)).unwrap().grant.platform_identity.clone();
    refused(verify(&life.nodes.recovery(|recover| recover.seats[1].platform_identity.clone_from(&revoked))), "is revoked");
}

#[test]
fn a_forged_export_is_refused() {
    let old = Nodes::formed(3).backed_up();
    let (good, check) = (export(old.w.state(), &old.running()), |export: &Export| verify_export(&definition(), export));
    assert_eq!(check(&good).as_ref(), Ok(old.w.state()));
    let mut forged = old.w.state().clone();
    forged.governance.revoked.clear();
    forged.governance.revocations.clear();
    refused(check(&Export { state: forged.to_bytes(), ..good }), "not the one that the cosigned head names");
    refused(check(&export(&forged, &[NodeIndex(3), NodeIndex(4)])), "cosigned head:");
    forged.governance.operators.k = 1;
    refused(check(&export(&forged, &old.running())), "governance");
    let other = Nodes::formed(4).backed_up();
    refused(check(&export(other.w.state(), &other.running())), "another cluster");
}

#[test]
fn a_forged_or_inconsistent_document_is_refused() {
    let old = Nodes::formed(3).backed_up();
    let revoke = |object| revocation(old.w.state(), object);
    let good = old.recovery(|recover| recover.revocations.push(revoke(Object::App(APP))));
    assert_eq!(verify(&good).err(), None);
    refused(verify(&signed(good.clone(), &[1])), "1 of 2 operators");
    refused(verify(&signed(good.clone(), &[1, 9])), "not that of an operator");
    let altered = |alter: fn(&mut RecoveryFile)| {
        let mut file = good.clone();
        alter(&mut file);
        verify(&file)
    };
    refused(altered(|file| file.recover.seats[0].platform_identity[0] ^= 1), "a signature is invalid");
    refused(altered(|file| file.recover.revocations.clear()), "a signature is invalid");
    refused(altered(|file| file.signatures.values_mut().for_each(Vec::clear)), "a signature is invalid");
    refused(altered(|file| file.collateral = b"{}".to_vec()), "not the one that the document names");

    refused(verify(&old.recovery(|recover| recover.head.state_root[0] ^= 1)), "not about this export");
    refused(verify(&old.recovery(|recover| recover.lineage = 2)), "not about this export");
    refused(verify(&old.recovery(|recover| recover.not_after.0 += 1)), "more than a week");
    let mut invented = old.recovery(|recover| recover.last_head.size += 1000);
    refused(verify(&invented), "not the cosigned one");
    invented.last_cosigned.head = invented.recover.last_head;
    refused(verify(&invented), "cosigned head");
    refused(verify(&old.recovery(|recover| recover.package = 1)), "the document names 1");
    refused(verify(&old.recovery(|recover| recover.seats.truncate(2))), "3 seats are needed");
    refused(verify(&old.recovery(|recover| recover.seats[0].platform_identity = vec![2; 16])), "each platform identity");
    let policy = Action { kind: ActionKind::SetAppPolicy, body: World::policy(Rate::DEFAULT).encode(), ..revoke(Object::App(APP)) };
    for action in [policy, revoke(REVOKED), revoke(Object::Seat(Seat(1)))] {
        refused(verify(&old.recovery(|recover| recover.revocations.push(action.clone()))), "no new revocation");
    }
}

#[test]
fn a_revoked_machine_gets_no_seat_and_its_seat_gets_another_machine() {
    let mut old = Nodes::formed(3).backed_up();
    assert_eq!(old.w.govern(ActionKind::Revoke, Object::Seat(Seat(2)), 0, vec![], 0), None);
    refused(verify(&old.recovery(|_| {})), "seat 2 is revoked");
    let mut nodes = Nodes::awaiting_deals(&old.recovery(|recover| recover.seats[1].platform_identity = vec![9; 16]));
    assert_eq!((nodes.deal(&[1, 2, 3], 0), nodes.holders()), (Formation::Formed, 3));
}

#[test]
fn log_time_leaps_once_and_no_further_than_the_document_allows() {
    let file = Nodes::formed(3).backed_up().recovery(|_| {});
    let mut nodes = Nodes::admitted(&file);
    let outcomes = [file.recover.not_after.0 + 1, LATER, LATER + 2 * DAY_MS].map(|at| nodes.beacon(at));
    assert_eq!(outcomes, [Some(RefusalCode::ClockStep), None, Some(RefusalCode::ClockStep)]);
}

#[test]
fn expired_collateral_is_replaced_by_newer_collateral_only() {
    let roots = SoftwareRoots::from_seed(&Secret::take(&mut [7; 32]), Validity::around(T0 / 1000)).unwrap();
    let trusted = TrustRoots::none().with_software_root(roots.tdx_root_der()).unwrap();
    let bundle_of = |fmspc, evaluation, at_ms: u64| {
        let spec =
            CollateralSpec { fmspc, evaluation, ..CollateralSpec::new(Validity { from_s: at_ms / 1000 - 60, until_s: at_ms / 1000 + 60 }) };
        let loose = CollateralBundle::parse(&bundle_json(&[roots.collateral(&spec).unwrap()])).unwrap();
        CollateralBundle::compose(loose.tdx_platforms(), loose.x509()).unwrap().bytes().to_vec()
    };
    let bundle = |evaluation, at_ms| bundle_of([1; 6], evaluation, at_ms);
    let (first, software_roots) = (bundle(17, T0), trusted.iter().map(|root| *root.spki_sha256()).collect());
    let document = Genesis { software_roots, collateral_id: collateral_id(&first), ..genesis::document(3) };
    let definition = ClusterDefinition::new(&document.encode(), &first).unwrap().with_roots(trusted).unwrap();
    let old = Nodes::of(definition.clone()).backed_up();
    let with_at = |collateral: Vec<u8>, made| {
        let file = old.recovery(|recover| {
            (recover.collateral_id, recover.made, recover.not_after) =
                (collateral_id(&collateral), UnixMillis(made), UnixMillis(made + DAY_MS));
        });
        definition.clone().recovered(&RecoveryFile { collateral, ..file })
    };
    let with = |collateral| with_at(collateral, LATER);
    refused(with(bundle(16, LATER)), "COLLATERAL_OLDER");
    refused(with(bundle(18, LATER - DAY_MS)), "COLLATERAL_INVALID");
    let fresh = bundle(18, LATER);
    assert_eq!(with(fresh.clone()).unwrap().collateral(), fresh);
    // A platform may be left out once its collateral has expired, and no sooner.
    assert_eq!(with(bundle_of([2; 6], 18, LATER)).err(), None);
    refused(with_at(bundle_of([2; 6], 18, T0), T0), "COLLATERAL_DROPS");
}

#[test]
fn an_export_is_due_only_with_a_package_and_after_a_change_that_matters() {
    let mut nodes = Nodes::formed(3);
    assert!(!nodes.w.machine.is_export_due() && nodes.w.code(&Command::Checkpoint).is_none() && nodes.w.machine.exportable().is_none());
    let mut w = nodes.backed_up().w;
    assert!(w.machine.is_export_due() && w.code(&Command::Checkpoint).is_none());
    let checkpoint = w.machine.exportable().cloned().unwrap();
    let restored = w.machine.restored(&checkpoint.1.to_bytes()).unwrap();
    assert_eq!((checkpoint.0.state_root, restored.exportable().map(|(head, _)| *head)), (w.state().root(), Some(checkpoint.0)));
    assert_eq!((w.beacon(&[T0 + 9; 2]), w.code(&w.recorded(vec![w.intent(1)]))), (None, None));
    assert!(w.govern(ActionKind::Revoke, Object::App(APP), 7, vec![], 0).is_some() && !w.machine.is_export_due());
    assert!(w.code(&Command::Checkpoint).is_none() && w.machine.is_export_current(checkpoint.0.size), "a download outlasts a checkpoint");
    assert!(w.govern(ActionKind::Revoke, Object::App(APP), 1, vec![], 0).is_none() && w.machine.is_export_due());
    assert!(!w.machine.is_export_current(checkpoint.0.size));

    // One node can post Admits at will, but cannot fill a seat.
    let (admit, hash) = w.admit(&node_key(5), 3, next_incarnation(w.state(), Seat(3)));
    assert_eq!([w.code(&Command::Checkpoint), w.code(&Command::Ceremony(admit)), w.vouch(1, hash)], [None; 3]);
    assert!(!w.machine.is_export_due());
    assert!(w.vouch(2, hash).is_none() && w.machine.is_export_due());
}

#[test]
fn a_new_generation_that_no_app_uses_does_not_void_the_older_backup() {
    let mut old = Nodes::formed(3).backed_up();
    assert_eq!(old.decide(ActionKind::NewGeneration, Generation(1)), None);
    while old.w.state().roots.len() == 1 {
        assert!(old.running().into_iter().any(|index| old.deliver(index, HONEST)) || old.lead(A_MOMENT));
    }
    let mut nodes = Nodes::awaiting_deals(&old.recovery(|_| {}));
    assert_eq!(nodes.w.machine.restored(&nodes.w.state().to_bytes()).err(), None);
    assert_eq!(nodes.deal(&[1, 2, 3], 0), Formation::Formed);
    let keys = |nodes: &Nodes| [0, 1].map(|number| nodes.w.state().root_key(Generation(number), RootTag::Prf).unwrap().to_vec());
    assert!(keys(&nodes)[0] == keys(&old)[0] && keys(&nodes)[1] != keys(&old)[1]);
}
