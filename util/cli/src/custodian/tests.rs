//! Tests of forged requests to deal. The ledger, the signatures and the evidence are real, and each forgery has a single defect.

use std::collections::BTreeMap;
use std::sync::Arc;

use clap::Parser as _;
use dstack_attest::{TcbPolicy, TrustRoots};
use dstack_emulator::{Host, Machine, Measured, SoftwareRoots};
use dstack_ledger::commands::ceremony::opening;
use dstack_ledger::{ClusterDefinition, KmsMachine, custodian, recovery};
use dstack_protocol::binding::{self, JoinBinding};
use dstack_protocol::ceremony::{CeremonyKind, JoinBody, MessageKind};
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::genesis::{AllowedNode, collateral_id};
use dstack_protocol::governance::{ActionKind, Object, OperatorsBody};
use dstack_protocol::log::{CosignedTreeHead, Head};
use dstack_protocol::recovery::{Export, Recover, RecoveryFile};
use dstack_protocol::state::{AdmitRow, AttemptRow, Blob, State};
use dstack_protocol::{ClusterId, NodeIndex, RootTag, Wire as _};
use dstack_secret::SecretBytes;
use dstack_tee::Device as _;
use dstack_test_keys::genesis::{self, node_key, operators};
use dstack_test_keys::messages;
use dstack_test_ledger::custodians;
use dstack_test_ledger::driver::Driver;
use dstack_traffic::system_now;
use ed25519_dalek::Signer as _;

use super::memory;
use super::request::{Request, read_deals};
use super::verification::{Pinned, Verified};
use crate::files;

const DAY_MS: u64 = 86_400_000;

/// A cluster with a backup, on a TDX machine, a Google Cloud instance and a Nitro Enclave.
struct World {
    ledger: KmsMachine,
    roots: SoftwareRoots,
    machines: Vec<Machine>,
}

impl Driver for World {
    fn cluster_id(&self) -> ClusterId {
        *self.ledger.definition().cluster_id()
    }
    fn apply(&mut self, command: &Command) -> CommandAnswer {
        CommandAnswer::decode(&self.ledger.apply(&command.encode()).response).unwrap()
    }
    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(self.ledger.state().unwrap())
    }
}

fn instance_on(host: &str, roots: &SoftwareRoots) -> Machine {
    Machine::new(Host::tdx(host, roots).unwrap().with_instance("instance", roots).unwrap())
}

fn certificates(roots: &SoftwareRoots) -> Vec<Vec<u8>> {
    vec![roots.tdx_root_der().to_vec(), roots.nitro_root_der().to_vec()]
}

impl World {
    fn new() -> Self {
        let now = system_now();
        let roots = SoftwareRoots::generate(now).unwrap();
        let machines = vec![Machine::tdx("one", &roots).unwrap(), instance_on("two", &roots), Machine::nitro("three", &roots).unwrap()];
        let trusted = certificates(&roots).iter().fold(TrustRoots::none(), |trusted, der| trusted.with_software_root(der).unwrap());
        let mut document = genesis::document(3);
        document.allowed_nodes = machines.iter().map(|it| AllowedNode { platform: it.platform(), measurement: it.measurement() }).collect();
        document.software_roots = trusted.iter().map(|root| *root.spki_sha256()).collect();
        document.software_roots.sort_unstable();
        document.collateral_id = collateral_id(roots.bundle());
        document.seats.iter_mut().zip(&machines).for_each(|(grant, machine)| grant.platform_identity = machine.host().identity());
        let definition = ClusterDefinition::new(&document.encode(), roots.bundle()).unwrap().with_roots(trusted).unwrap();
        let mut world = Self { ledger: KmsMachine::new(Arc::new(definition)), roots, machines };
        assert_eq!(world.code(&world.ledger.definition().command()), None);
        world.admit_all(|body| body);
        assert_eq!(world.beacon(&[now.0; 3]), None);
        let shares = world.dkg();
        custodians::name(&mut world, &[1, 2, 3]);
        custodians::back_up(&mut world, &shares[..2], |_, _| {});
        world
    }

    /// The pins of a custodian that proves now.
    fn pinned(&self) -> Pinned {
        let seen = self.read(|state| custodian::extract(self.ledger.definition(), state));
        Pinned { cluster_id: self.cluster_id(), seen: Some(seen), tcb: TcbPolicy::default(), now: system_now() }
    }

    /// A recovery from the present state, signed by `k` operators of the genesis.
    fn recovery(&self, adjust: impl Fn(&mut Recover, &State)) -> RecoveryFile {
        let state = self.ledger.state().unwrap();
        let head =
            Head { members_version: 0, size: state.size, log_root: recovery::landmark(state).unwrap().log_root, state_root: state.root() };
        let signatures = (1..=3).map(|index| (NodeIndex(index), node_key(index).sign(&head.signed_bytes(&self.cluster_id())).to_bytes()));
        let export = Export { cosigned: CosignedTreeHead { head, signatures: signatures.collect() }, state: state.to_bytes() };
        let mut recover = recovery::draft(state, &export, state.log_time);
        adjust(&mut recover, state);
        let mut file =
            RecoveryFile { recover, signatures: BTreeMap::new(), last_cosigned: export.cosigned.clone(), export, collateral: Vec::new() };
        operators()[..2].iter().for_each(|key| file.sign(key.verifying_key().to_bytes(), |bytes| key.sign(bytes).to_bytes()));
        file
    }

    /// The request of new nodes that run `recovery`, the second of them on `second`.
    fn request_of(&self, recovery: RecoveryFile, second: &Machine) -> Request {
        let definition = ClusterDefinition::clone(self.ledger.definition()).recovered(&recovery).unwrap();
        let (cluster_id, base) = (self.cluster_id(), definition.base().unwrap());
        let (package, mut reported) = (&base.packages[&recovery.recover.package].attempt, custodian::extract(&definition, base));
        let open = opening(base, CeremonyKind::Recovery, package.open.holders.clone(), (4..=6).map(NodeIndex).collect());
        let mut joins = BTreeMap::new();
        for (&index, machine) in open.holders.iter().zip([&self.machines[0], second, &self.machines[2]]) {
            let (key, keys) = (node_key(index.0), vec![(RootTag::Prf, custodians::key(index.0 as u8).public().ek)]);
            let report_data = binding::join(&JoinBinding {
                challenges: &[],
                cluster_id: &definition.lineage_id(),
                generation: open.generation,
                what: b'V',
                new_epoch: open.new_epoch,
                attempt: open.attempt,
                index,
                beacon_pos: 0,
                beacon: &[0; 32],
                node_key: key.verifying_key().as_bytes(),
                keys: &keys,
            });
            let body = JoinBody { beacon_pos: 0, beacon: [0; 32], keys, evidence: machine.evidence(report_data).unwrap() };
            joins
                .insert(index, messages::ceremony(&cluster_id, &key, MessageKind::Join, index.0, open.join_id(&cluster_id), body.encode()));
            let (admit, _) = messages::admit(&cluster_id, &key, &messages::admit_body(&key, index.0 - 3, (0, [0; 32])));
            reported.admissions.insert(index, AdmitRow { admit, since: base.log_time, vouches: BTreeMap::new() });
        }
        reported.attempt = Some(AttemptRow { open, joins, ..package.clone() });
        Request { reported, collateral: self.roots.bundle().to_vec(), software_roots: certificates(&self.roots), recovery }
    }

    fn request(&self) -> Request {
        self.request_of(self.recovery(|_, _| {}), &self.machines[1])
    }
}

#[track_caller]
fn refuses(pinned: &Pinned, request: &Request, reason: &str) {
    let error = Verified::new(pinned, &Request::decode(&request.encode()).unwrap()).err().unwrap_or_default();
    assert!(error.contains(reason), "expected {reason:?}, got {error:?}");
}

fn attempt(request: &mut Request) -> &mut AttemptRow {
    request.reported.attempt.as_mut().unwrap()
}

#[test]
fn a_courier_or_a_single_operator_cannot_alter_a_request() {
    let world = World::new();
    let (honest, pinned) = (world.request(), world.pinned());
    let forged = |reason: &str, forge: &dyn Fn(&mut Request)| {
        let mut request = honest.clone();
        forge(&mut request);
        refuses(&pinned, &request, reason);
    };
    forged("another cluster", &|request| request.reported.genesis.k = 1);
    forged("software root", &|request| request.software_roots = certificates(&SoftwareRoots::generate(pinned.now).unwrap()));
    forged("1 of 2 operators", &|request| _ = request.recovery.signatures.pop_last());
    forged("signature is invalid", &|request| request.recovery.recover.seats[0].platform_identity[0] ^= 1);
    forged("expected a recovery", &|request| attempt(request).open.t = 1);
    forged("expected a recovery", &|request| attempt(request).open.what = CeremonyKind::Backup);
    forged("expected a recovery", &|request| _ = attempt(request).open.holders.pop());
    forged("node 7: missing", &|request| attempt(request).open.holders.push(NodeIndex(7)));
    forged("other keys", &|request| {
        let join = attempt(request).joins.get_mut(&NodeIndex(6)).unwrap();
        join.body =
            JoinBody { keys: vec![(RootTag::Prf, custodians::key(66).public().ek)], ..JoinBody::decode(&join.body).unwrap() }.encode();
    });
    // The nodes are genuine, but run another document than the one that the custodian is shown.
    forged("another recovery", &|request| request.recovery = world.recovery(|recover, _| recover.not_after.0 -= 1));
}

#[test]
fn every_holder_must_be_an_allowed_node_on_its_own_seat_and_host() {
    let world = World::new();
    let (roots, strangers) = (&world.roots, SoftwareRoots::generate(system_now()).unwrap());
    for (second, reason) in [
        (instance_on("two", roots).running(Measured::executable(b"thief")), "is not allowed"),
        (Machine::tdx("elsewhere", roots).unwrap(), "has no seat"),
        (Machine::tdx("one", roots).unwrap(), "of another holder"),
        (instance_on("one", roots), "of another holder"),
        (instance_on("two", &strangers), "node 5: evidence"),
    ] {
        let mut request = world.request_of(world.recovery(|_, _| {}), &second);
        // The nodes' own account of the rules and the collateral carries no weight.
        request.reported.governance.allowed_nodes.insert((second.platform().byte(), second.measurement()));
        request.reported.collaterals.insert(request.reported.collateral_id, Blob(strangers.bundle().to_vec()));
        refuses(&world.pinned(), &request, reason);
    }
    let revoking = world.recovery(|recover, state| {
        recover.revocations.push(recovery::revocation(state, Object::Measurement(world.machines[2].measurement())));
    });
    let request = world.request_of(revoking, &world.machines[1]);
    refuses(&world.pinned(), &request, "measurement is revoked");
}

#[test]
fn a_request_lasts_as_long_as_its_document_and_its_collateral() {
    let world = World::new();
    let after = |days: u64| Pinned { now: system_now().plus_ms(days * DAY_MS), ..world.pinned() };
    assert_eq!(Verified::new(&after(6), &world.request()).err(), None);
    refuses(&after(8), &world.request(), "document expired");
    let late = world.recovery(|recover, _| (recover.made, recover.not_after) = (after(9_998).now, after(10_000).now));
    refuses(&after(9_999), &world.request_of(late, &world.machines[1]), "node 4: evidence");
}

#[test]
fn the_memory_of_a_proof_refuses_older_states_and_former_operators() {
    let mut world = World::new();
    let old = world.request();
    let remembering = |edit: &dyn Fn(&mut State)| {
        let mut pinned = world.pinned();
        edit(pinned.seen.as_mut().unwrap());
        pinned
    };
    refuses(&remembering(&|seen| seen.roots.values_mut().for_each(|row| row.public_key.0[0] ^= 1)), &old, "other roots");
    refuses(&remembering(&|seen| seen.lineage.clone_from(&old.reported.lineage)), &old, "precedes a recovery");

    let earlier = world.pinned().seen;
    assert_eq!(world.propose(world.action(ActionKind::Revoke, Object::Measurement(vec![9; 48]), vec![]), 1), None);
    refuses(&world.pinned(), &old, "lacks a decision about the measurement 0909");
    let newer = world.request();
    assert_eq!(Verified::new(&Pinned { seen: earlier, ..world.pinned() }, &newer).err(), None);

    let successors = OperatorsBody { k: 1, r: 1, operators: vec![genesis::key(9).verifying_key().to_bytes()] };
    assert_eq!(world.propose(world.action(ActionKind::SetOperators, Object::Operators, successors.encode()), 2), None);
    refuses(&world.pinned(), &newer, "operators were replaced");
    assert_eq!(Verified::new(&Pinned { seen: None, ..world.pinned() }, &newer).err(), None, "only the memory can tell");
}

#[test]
fn the_command_needs_the_memory_and_writes_only_its_deals() {
    let (world, dir) = (World::new(), tempfile::tempdir().unwrap());
    let path = |name: &str| dir.path().join(name);
    files::write_secret(&path("key"), &SecretBytes::take(format!("DSTACK-CUSTODIAN-KEY-1 {}\n", "02".repeat(32)).into_bytes())).unwrap();
    files::write_new(&path("request"), &world.request().encode()).unwrap();
    let deal = |more: &str| {
        let line =
            format!("dstack custodian deal @/request --cluster-id {} --key @/key --memory @/memory --yes {more}", world.cluster_id());
        let words = line.split(' ').map(|word| word.replace('@', dir.path().to_str().unwrap()));
        crate::dispatch(crate::Arguments::parse_from(words)).unwrap_or_else(|failure| format!("{failure:?}"))
    };
    assert!(deal("--out @/deal").contains("memory does not exist"));
    memory::save(&path("memory"), &world.pinned().seen.unwrap()).unwrap();
    let shown = deal("--out @/deal --dry-run");
    assert!(world.machines.iter().all(|machine| shown.contains(&hex::encode(machine.measurement()))), "{shown}");
    assert!(shown.ends_with("state=dry-run\n") && !path("deal").exists());
    assert!(deal("--out @/deal --rehearsal").contains("asks for your REAL shares") && !path("deal").exists());
    assert!(deal("--out @/key").contains("nothing is overwritten"));
    let [first, again] = [(); 2].map(|()| {
        assert!(deal("--out @/deal").ends_with("state=dealt\n"));
        read_deals(&path("deal")).unwrap().remove(0)
    });
    assert!(first.index == NodeIndex(0x8001) && first.inst == again.inst && first.body != again.body);
}
