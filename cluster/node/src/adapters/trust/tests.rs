//! Tests of a node's trust in software roots, measurements and platform identities.

use dstack_actors::ports::Later;
use dstack_attest::TcbAcceptance;
use dstack_emulator::tdx::{CollateralSpec, bundle_json};
use dstack_emulator::{Host, Machine, Measured, SoftwareRoots, Validity};
use dstack_protocol::command::{Command, CommandAnswer};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::{Platform, Wire as _, binding};
use dstack_tee::Device as _;
use tempfile::TempDir;

use super::*;
use dstack_test_cluster::client::Client;
use dstack_test_cluster::cluster::{COMPOSE, Cluster};
use dstack_test_cluster::system_now;

const DAY_MS: u64 = 86_400_000;

fn config(dir: &TempDir, roots: &[&[u8]]) -> Config {
    let software_roots = (0..)
        .zip(roots)
        .map(|(number, der)| {
            let path = dir.path().join(format!("root-{number}.der"));
            std::fs::write(&path, der).unwrap();
            path
        })
        .collect();
    let any: std::net::SocketAddr = "127.0.0.1:0".parse().unwrap();
    Config {
        forming: Vec::new(),
        accept_share_loss: false,
        genesis: "genesis".into(),
        first_collateral: "collateral".into(),
        recovery: None,
        seat: Seat(1),
        data_dir: dir.path().into(),
        listen: any,
        admin_listen: any,
        device: "none".into(),
        software_roots,
        engine: dstack_storage::EngineKind::Redb,
        log_format: dstack_runtime::telemetry::LogFormat::Json,
        log_level: "off".into(),
        node_tcb: TcbPolicy::default().with_grace_ms(30 * DAY_MS),
        certificate_lifetime_s: 3000,
        releases_max: 1,
        region: None,
        audit_segment_bytes: 4096,
        traces: None,
        checkpoint_every_entries: 5000,
        raft: dstack_raft::RaftConfig::default(),
        collateral: crate::config::CollateralConfig::default(),
        dstack: None,
        authority: None,
    }
}

struct World {
    cluster: Cluster,
    trust: Trust,
    dir: TempDir,
}

impl World {
    fn new() -> Self {
        let cluster = Cluster::new(3, 0);
        let dir = tempfile::tempdir().unwrap();
        let trust = Trust::load(&config(&dir, &[cluster.roots.tdx_root_der()]), &cluster.definition, Arc::new(system_now)).unwrap();
        Self { cluster, trust, dir }
    }

    fn judged(&self, seat: u16, machine: &Machine) -> Result<(), RefusalCode> {
        let evidence = machine.evidence([7; 64]).unwrap();
        self.trust.node_evidence(Seat(seat), &evidence, &[7; 64], system_now()).map_err(|refusal| refusal.code)
    }
}

#[test]
fn a_node_is_believed_on_its_own_machine_with_an_allowed_measurement() {
    let w = World::new();
    assert!(w.trust.software);
    for connected in [false, true] {
        if connected {
            w.trust.connect(w.cluster.log.node(true));
        }
        assert_eq!(w.judged(1, &w.cluster.machines[0]), Ok(()));
        assert_eq!(w.judged(3, &w.cluster.machines[2]), Ok(()));
        assert_eq!(w.judged(2, &w.cluster.machines[0]), Err(RefusalCode::PlatformIdentity), "another seat's machine");
        assert_eq!(w.judged(9, &w.cluster.machines[0]), Err(RefusalCode::PlatformIdentity), "no such seat");
        let impostor = Machine::tdx("impostor", &w.cluster.roots).unwrap();
        assert_eq!(w.judged(1, &impostor), Err(RefusalCode::PlatformIdentity));
        let changed = Machine::tdx("node-1", &w.cluster.roots).unwrap().running(Measured::executable(b"a changed binary"));
        assert_eq!(w.judged(1, &changed), Err(RefusalCode::MeasurementNotAllowed));
        let guest = Machine::tdx("node-1", &w.cluster.roots).unwrap().running(Measured::compose(COMPOSE));
        assert_eq!(w.judged(1, &guest), Err(RefusalCode::MeasurementNotAllowed), "an app is no node");
    }
}

#[test]
fn the_log_decides_which_measurements_are_allowed() {
    let w = World::new();
    let next = Measured::executable(b"the next release");
    let upgraded = Machine::tdx("node-1", &w.cluster.roots).unwrap().running(next.clone());
    w.trust.connect(w.cluster.log.node(true));
    assert_eq!(w.judged(1, &upgraded), Err(RefusalCode::MeasurementNotAllowed));
    let measurement = next.tdx_measurement();
    let body = vec![Platform::Tdx.byte()];
    assert_eq!(w.cluster.govern(ActionKind::AllowNodeMeasurement, Object::Measurement(measurement), body), None);
    assert_eq!(w.judged(1, &upgraded), Ok(()));
    assert_eq!(w.judged(1, &w.cluster.machines[0]), Ok(()));
}

/// Every request from or to a peer passes this check.
#[test]
fn s6_a_connected_node_is_judged_anew_for_each_request() {
    let w = World::new();
    w.trust.connect(w.cluster.log.node(true));
    let identities: Vec<_> =
        w.cluster.machines.iter().map(|machine| w.trust.own(&machine.evidence([7; 64]).unwrap(), system_now()).unwrap()).collect();
    let passing = || -> Vec<bool> { identities.iter().map(|identity| w.trust.not_revoked(identity).is_ok()).collect() };
    assert_eq!(passing(), [true; 3]);
    let measurement = Object::Measurement(w.cluster.machines[0].measurement());
    let platform = Object::Platform(Platform::Tdx);
    for (object, expected) in [
        (Object::App(dstack_protocol::AppId([1; 20])), [true; 3]),
        (Object::Measurement(vec![4; 32]), [true; 3]),
        (Object::Platform(Platform::Nitro), [true; 3]),
        (Object::Seat(Seat(3)), [true, true, false]),
        (measurement, [false; 3]),
        (platform, [false; 3]),
    ] {
        assert_eq!(w.cluster.govern(ActionKind::Revoke, object.clone(), vec![]), None);
        assert_eq!(passing(), expected, "{object:?}");
        // The same rule applies to a new connection.
        let refused = w.judged(3, &w.cluster.machines[2]);
        assert_eq!(refused, if expected[2] { Ok(()) } else { Err(RefusalCode::NodeRevoked) }, "{object:?}");
        assert_eq!(w.cluster.govern(ActionKind::Unrevoke, object, vec![]), None);
    }
    assert_eq!(passing(), [true; 3]);
}

#[test]
fn s6_an_admit_that_states_another_build_gets_no_vouch() {
    let w = World::new();
    let machine = &w.cluster.machines[1];
    let truth = AllowedNode { platform: Platform::Tdx, measurement: machine.measurement() };
    let judged = |node: AllowedNode| {
        let evidence = machine.evidence([7; 64]).unwrap();
        let host = machine.host().device_id();
        let body = AdmitBody { seat: Seat(2), node_key: [9; 32], incarnation: 1, node, host, beacon_pos: 0, beacon: [0; 32], evidence };
        w.trust.verify_admit(&body, &[7; 64], system_now()).map_err(|refusal| refusal.code)
    };
    assert_eq!(judged(truth.clone()), Ok(()));
    // Under a false name a revocation of the true one would pass it by.
    assert_eq!(judged(AllowedNode { measurement: vec![1; 224], ..truth.clone() }), Err(RefusalCode::EvidenceInvalid));
    assert_eq!(judged(AllowedNode { platform: Platform::Nitro, ..truth }), Err(RefusalCode::EvidenceInvalid));
}

/// A log that shows one state.
struct Frozen(State);

impl Log for Frozen {
    fn propose(&self, _: Command, _: std::time::Duration) -> Later<Result<CommandAnswer, Refusal>> {
        unreachable!("a verifier proposes nothing")
    }

    fn show(&self, read: &mut dyn FnMut(Option<&State>)) -> Result<(), Refusal> {
        read(Some(&self.0));
        Ok(())
    }

    fn received_size(&self) -> u64 {
        0
    }

    fn applied(&self) -> tokio::sync::watch::Receiver<u64> {
        tokio::sync::watch::channel(0).1
    }

    fn leads(&self) -> bool {
        false
    }
}

#[test]
fn a_false_host_gets_no_vouch_and_no_share() {
    let w = World::new();
    // The log has admitted seat 2 on host `node-2`.
    let on = |host| Machine::new(Host::tdx(host, &w.cluster.roots).unwrap().with_instance("kms-2", &w.cluster.roots).unwrap());
    let (home, shared) = (on("node-2"), on("node-1"));
    let node = AllowedNode { platform: Platform::GcpTdx, measurement: home.measurement() };
    let measurement = Object::Measurement(home.measurement());
    assert_eq!(w.cluster.govern(ActionKind::AllowNodeMeasurement, measurement, vec![Platform::GcpTdx.byte()]), None);
    let mut state = w.cluster.log.read(State::clone);
    state.seating.grants[1].platform_identity = home.host().identity();
    w.trust.connect(Arc::new(Frozen(state)));

    for (machine, expected) in [(&home, Ok(())), (&shared, Err(RefusalCode::EvidenceInvalid))] {
        assert_eq!(w.judged(2, machine), Ok(()), "the instance has its seat on any host");
        let (node, host, evidence) = (node.clone(), home.host().device_id(), machine.evidence([7; 64]).unwrap());
        assert_eq!(w.trust.join_evidence(Seat(2), &evidence, &[7; 64], system_now()).map_err(|refusal| refusal.code), expected);
        let body = AdmitBody { seat: Seat(2), node_key: [9; 32], incarnation: 1, node, host, beacon_pos: 0, beacon: [0; 32], evidence };
        assert_eq!(w.trust.verify_admit(&body, &[7; 64], system_now()).map_err(|refusal| refusal.code), expected);
    }
    assert_eq!(w.judged(1, &shared), Err(RefusalCode::PlatformIdentity), "an instance does not get the seat of its host");
}

#[test]
fn nodes_pass_a_tcb_recovery_within_the_grace() {
    let mut w = World::new();
    let recovery = UnixMillis(system_now().0 / 1000 * 1000 - 10 * DAY_MS);
    let spec = CollateralSpec::new(w.cluster.roots.validity()).recovered(recovery.0 / 1000, "SOFTWARE-SA-00009");
    let recovered = bundle_json(&[w.cluster.roots.collateral(&spec).unwrap()]);
    let trusted = TrustRoots::production().with_software_root(w.cluster.roots.tdx_root_der()).unwrap();
    w.trust.nodes.replace(TrustMaterial {
        roots: trusted,
        collateral: CollateralBundle::parse(&recovered).unwrap(),
        tcb: TcbPolicy::allowing(&TCB_EXAMINED),
    });
    let machines = [0, 1, 2].map(|index: usize| (u16::try_from(index + 1).unwrap(), index));
    for (seat, index) in machines {
        assert_eq!(w.judged(seat, &w.cluster.machines[index]), Ok(()), "a recovery stops no node at once");
    }
    let grace = TcbAcceptance::Grace { until: recovery.plus_ms(30 * DAY_MS) };
    let listed = w.trust.tcb_warnings.listed(system_now());
    assert_eq!(listed, machines.map(|(seat, _)| (Subject::Node(Seat(seat)), grace)));

    w.trust.node_tcb = TcbPolicy::default().with_grace_ms(5 * DAY_MS);
    assert_eq!(w.judged(1, &w.cluster.machines[0]), Err(RefusalCode::TcbGraceOver));
    w.trust.node_tcb = TcbPolicy::default();
    assert_eq!(w.judged(1, &w.cluster.machines[0]), Err(RefusalCode::TcbNotAllowed));
    w.trust.node_tcb = TcbPolicy::default().with_grace_ms(30 * DAY_MS).refusing_advisories(&["SOFTWARE-SA-00009".to_owned()]);
    assert_eq!(w.judged(1, &w.cluster.machines[0]), Err(RefusalCode::TcbAdvisoryRefused));
}

#[test]
fn collateral_that_is_over_is_named_as_the_reason() {
    let w = World::new();
    let now_s = system_now().0 / 1000;
    let past = Validity { from_s: now_s - 7200, until_s: now_s - 3600 };
    let spec = CollateralSpec { crl_validity: past, ..CollateralSpec::new(w.cluster.roots.validity()) };
    let over = bundle_json(&[w.cluster.roots.collateral(&spec).unwrap()]);
    let roots = TrustRoots::production().with_software_root(w.cluster.roots.tdx_root_der()).unwrap();
    let collateral = CollateralBundle::parse(&over).unwrap();
    w.trust.nodes.replace(TrustMaterial { roots, collateral, tcb: TcbPolicy::default() });
    let evidence = w.cluster.machines[0].evidence([7; 64]).unwrap();
    let refusal = w.trust.node_evidence(Seat(1), &evidence, &[7; 64], system_now()).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::CollateralExpired);
    assert!(refusal.got.starts_with("root crl over since "), "{}", refusal.got);
}

#[test]
fn evidence_binds_what_is_expected_and_verifies() {
    let w = World::new();
    let evidence = w.cluster.machines[0].evidence([7; 64]).unwrap();
    let judge = |evidence: &[u8], now| w.trust.node_evidence(Seat(1), evidence, &[8; 64], now).map_err(|refusal| refusal.code);
    assert_eq!(judge(&evidence, system_now()), Err(RefusalCode::EvidenceInvalid), "over other report data");
    let expired = system_now().plus_ms(2 * 366 * 86_400_000);
    assert_eq!(w.trust.node_evidence(Seat(1), &evidence, &[7; 64], expired).unwrap_err().code, RefusalCode::EvidenceInvalid);
    let mut forged = evidence.clone();
    let middle = forged.len() / 3;
    forged[middle] ^= 1;
    let bad: [&[u8]; 4] = [b"", b"noise", &forged, &evidence[..evidence.len() / 2]];
    for bytes in bad {
        assert_eq!(w.trust.node_evidence(Seat(1), bytes, &[7; 64], system_now()).unwrap_err().code, RefusalCode::EvidenceInvalid);
    }
    // Another cluster's software root is no root here.
    let elsewhere = SoftwareRoots::generate(system_now()).unwrap();
    let stranger = Machine::tdx("node-1", &elsewhere).unwrap();
    assert_eq!(w.judged(1, &stranger), Err(RefusalCode::EvidenceInvalid));
}

#[test]
fn clients_are_judged_for_the_verifier_pool() {
    let w = World::new();
    let client = Client::new(&w.cluster, "guest");
    let judge = w.trust.client_evidence();
    let identity = judge(&client.evidence, &w.cluster.definition.genesis().collateral_id, system_now()).unwrap();
    let (pos, beacon) = w.cluster.latest_beacon();
    assert_eq!(identity.report_data(), &binding::session(&w.cluster.id, pos, &beacon, &client.spki));
    assert!(identity.software_root());
    assert_eq!(
        judge(b"noise", &w.cluster.definition.genesis().collateral_id, system_now()).unwrap_err().code,
        RefusalCode::EvidenceInvalid
    );
}

#[test]
fn collateral_beyond_its_maximum_age_proves_nothing_for_a_release() {
    let w = World::new();
    let client = Client::new(&w.cluster, "guest");
    let id = w.cluster.definition.genesis().collateral_id;
    // The software collateral was issued a day ago.
    for (age_ms_max, code) in [(3_600_000, Some(RefusalCode::CollateralTooOld)), (2 * 86_400_000, None)] {
        let mut config = config(&w.dir, &[w.cluster.roots.tdx_root_der()]);
        config.collateral.age_ms_max = age_ms_max;
        let trust = Trust::load(&config, &w.cluster.definition, Arc::new(system_now)).unwrap();
        let verdict = trust.client_evidence()(&client.evidence, &id, system_now());
        assert_eq!(verdict.err().map(|refusal| refusal.code), code, "{age_ms_max}");
        // Nodes still talk to each other, or nobody could pin anything.
        let machine = Machine::tdx("node-1", &w.cluster.roots).unwrap();
        let refused = trust.node_evidence(Seat(1), &machine.evidence([7; 64]).unwrap(), &[7; 64], system_now());
        assert_eq!(refused.err().map(|refusal| refusal.code), None);
    }
    let unknown = w.trust.client_evidence()(&client.evidence, &[9; 32], system_now()).unwrap_err();
    assert_eq!(unknown.code, RefusalCode::CollateralChanged, "a bundle that is not at hand");
}

#[test]
fn software_roots_are_trusted_only_where_configuration_and_genesis_name_them() {
    let w = World::new();
    let refused = |roots: &[&[u8]]| match Trust::load(&config(&w.dir, roots), &w.cluster.definition, Arc::new(system_now)) {
        Ok(_) => panic!("loaded"),
        Err(error) => format!("{error:#}"),
    };
    assert!(refused(&[]).contains("software root"), "the genesis document names one, the configuration none");
    let own = w.cluster.roots.tdx_root_der();
    let other = SoftwareRoots::generate(system_now()).unwrap();
    assert!(refused(&[own, other.tdx_root_der()]).contains("not named by the genesis document"));
    assert!(refused(&[b"no certificate"]).contains("root-0.der"));
    let mut missing = config(&w.dir, &[own]);
    missing.software_roots[0] = w.dir.path().join("absent.der");
    assert!(Trust::load(&missing, &w.cluster.definition, Arc::new(system_now)).is_err());
}

/// A self-made AMD hierarchy: `core/attest/tests/snp`.
const ARK: &[u8] = include_bytes!("../../../../../core/attest/tests/snp/ark.der");
const AMD_LIST: &[u8] = include_bytes!("../../../../../core/attest/tests/snp/crl-none.der");
const VLEK_EVIDENCE: &[u8] = include_bytes!("../../../../../core/attest/tests/snp/vlek-evidence.bin");
/// 2026-06-01.
const AMD_NOW: UnixMillis = UnixMillis(1_780_272_000_000);

#[test]
fn a_host_cannot_hide_a_revocation_list_in_the_saved_collateral() {
    use dstack_protocol::genesis::{Genesis, collateral_id};

    let (dir, roots) = (tempfile::tempdir().unwrap(), TrustRoots::none().with_software_root(ARK).unwrap());
    let bundle = |lists| CollateralBundle::compose(&BTreeMap::new(), &dstack_attest::X509Pool::new(Vec::new(), lists).unwrap()).unwrap();
    let is_used = |first: &CollateralBundle, saved: &CollateralBundle| {
        let software_roots = roots.iter().map(|root| *root.spki_sha256()).collect();
        let genesis = Genesis { software_roots, collateral_id: collateral_id(first.bytes()), ..dstack_test_keys::genesis::document(3) };
        let definition = ClusterDefinition::new(&genesis.encode(), first.bytes()).unwrap().with_roots(roots.clone()).unwrap();
        std::fs::write(dir.path().join(SAVED_FILE), saved.bytes()).unwrap();
        first_collateral(&config(&dir, &[]), &definition, AMD_NOW).unwrap().id() == saved.id()
    };
    let mut forged = AMD_LIST.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    let [none, genuine, forged] = [vec![], vec![AMD_LIST.to_vec()], vec![forged]].map(bundle);
    assert_eq!([is_used(&none, &genuine), is_used(&genuine, &none), is_used(&none, &forged)], [true, false, false]);
}

#[test]
fn a_guest_under_a_clouds_key_passes_the_gate_and_its_policy_decides() {
    use dstack_policy::{Rules, decide};
    use dstack_protocol::policy::{AppPolicy, TcbRules};
    use dstack_protocol::release::{KeyClass, KeyRequest, Mode, ReleaseRequest};
    use dstack_protocol::{AppId, Generation};

    let w = World::new();
    let pool = |lists: Vec<Vec<u8>>| {
        let pool = dstack_attest::X509Pool::new(Vec::new(), lists).unwrap();
        CollateralBundle::compose(&BTreeMap::new(), &pool).unwrap()
    };
    let material = |config: &Config, lists| TrustMaterial {
        roots: TrustRoots::none().with_software_root(ARK).unwrap(),
        collateral: pool(lists),
        tcb: examined(config),
    };
    let strict = config(&w.dir, &[]);
    let judged = || w.trust.client_evidence()(VLEK_EVIDENCE, &w.trust.clients.collateral_id(), AMD_NOW);
    w.trust.clients.replace(material(&strict, vec![AMD_LIST.to_vec()]));
    let identity = judged().expect("the first gate examines it");

    let instance = vec![0x22; 20];
    let request = ReleaseRequest {
        cluster_id: *w.cluster.definition.cluster_id(),
        generation: Generation(0),
        beacon_pos: 0,
        beacon: [0; 32],
        mode: Mode::Client,
        evidence_hash: [0; 32],
        epk: [9; 32],
        nonce: [0; 32],
        app_id: AppId([0x11; 20]),
        key_requests: vec![KeyRequest::new(KeyClass::Disk, instance).unwrap()],
    };
    let policy = |accept_vlek| AppPolicy {
        tcb: TcbRules { accept_vlek, ..TcbRules::default() },
        ask_authority: false,
        platforms: vec![Platform::SevSnp],
        compose_hashes: vec![[0x44; 32]],
        os_images: vec![dstack_policy::Facts::from(&*identity).os_image()],
        ..Cluster::policy()
    };
    let (revoked, known) = (std::collections::BTreeSet::new(), BTreeMap::new());
    let decided = |accept_vlek| {
        let policy = policy(accept_vlek);
        let rules = Rules {
            policy: &policy,
            policy_hash: policy.hash(),
            revoked: &revoked,
            log_time: AMD_NOW,
            tcb_known: &known,
            permit: None,
            root_ca: None,
        };
        decide(&identity, &request, rules).map(|_| ()).map_err(|refusal| refusal.code)
    };
    // The TCB is then accepted, but the launch document names another KMS as the key provider.
    assert_eq!(decided(true), Err(RefusalCode::KeyProviderForeign));
    assert_eq!(decided(false), Err(RefusalCode::TcbNotAllowed));
    // For nodes the local configuration decides, and refuses by default.
    let known = BTreeMap::new();
    let as_node = |policy: &TcbPolicy| dstack_policy::check_tcb(policy, identity.tcb(), &known, AMD_NOW).map_err(|refusal| refusal.code);
    assert_eq!(as_node(&strict.node_tcb), Err(RefusalCode::TcbNotAllowed));
    assert!(as_node(&strict.node_tcb.clone().accepting_vlek()).is_ok());

    // Without the CRL that its issuer names it is refused, unless the configuration allows that.
    w.trust.clients.replace(material(&strict, Vec::new()));
    assert_eq!(judged().unwrap_err().code, RefusalCode::EvidenceInvalid);
    let wanted = w.trust.clients.wants();
    assert!(!wanted.0.is_empty(), "and it is asked for");
    let mut lax = strict;
    lax.collateral.accept_missing_crl = true;
    w.trust.clients.replace(material(&lax, Vec::new()));
    assert!(judged().is_ok());
}
