//! Tests of collateral that expires while the cluster runs.

use std::sync::Arc;
use std::time::Duration;

use dstack_attest::CollateralBundle;
use dstack_emulator::pccs::{Fault, Pccs};
use dstack_emulator::tdx::{CollateralSpec, bundle_json};
use dstack_emulator::{SoftwareRoots, Validity};
use dstack_processes::{Cluster, ClusterError, ClusterSpec, FORMING, MachineKind, until};
use dstack_protocol::rpc::PATH_ACTIVITY;
use dstack_protocol::{RefusalCode, UnixMillis};
use dstack_ratls::CertifiedIdentity;
use dstack_runtime::clock::{Clock as _, SystemClock};

use crate::clock::NodeClock;
use crate::dstack::soon;
use crate::releases::audit_verifies;
use crate::workload::{Workload, check_values, get, registered, runtime};

/// The first bundle ends so long after the start. Nodes accept a jump of ten minutes after an outage.
const LIVES_S: u64 = 500;

fn now_s() -> u64 {
    SystemClock::new().now().0 / 1000
}

struct World {
    dir: tempfile::TempDir,
    roots: SoftwareRoots,
    ends_s: u64,
    clock: NodeClock,
}

impl World {
    /// Roots whose collateral ends soon, where the emulated machines will look for them.
    fn new() -> Option<Self> {
        let dir = tempfile::Builder::new().prefix("dstack-").tempdir().unwrap();
        let roots = SoftwareRoots::generate(UnixMillis(now_s() * 1000)).unwrap();
        roots.save(&dir.path().join("roots")).unwrap();
        let world = Self { ends_s: now_s() + LIVES_S, clock: NodeClock::new(dir.path())?, dir, roots };
        world.write_first(&world.bundle(19, 3600, LIVES_S + 3600));
        Some(world)
    }

    fn write_first(&self, bundle: &CollateralBundle) {
        std::fs::write(self.dir.path().join("roots/collateral.json"), bundle.bytes()).unwrap();
    }

    /// Collateral issued `age_s` ago that holds for `for_s` from then on.
    fn bundle(&self, evaluation: u32, age_s: u64, for_s: u64) -> CollateralBundle {
        let from_s = now_s() - age_s;
        let spec = CollateralSpec { evaluation, ..CollateralSpec::new(Validity { from_s, until_s: from_s + for_s }) };
        CollateralBundle::parse(&bundle_json(&[self.roots.collateral(&spec).unwrap()])).unwrap()
    }

    /// A cluster on the short-lived bundle; its clients verify nodes with a long-lived one.
    fn cluster(&self, collateral: String) -> Cluster {
        let (dir, environment) = (Some(self.dir.path().to_owned()), self.clock.environment());
        let spec = ClusterSpec { dir, collateral, environment, ..ClusterSpec::prf_only() };
        let cluster = Cluster::start(&spec).unwrap();
        self.write_first(&self.bundle(19, 3600, 86_400));
        cluster
    }

    /// Moves the clocks of the nodes and of the guest ahead to this time.
    fn advance_to(&self, time_s: u64, guest: &mut Workload) {
        let ahead_s = time_s.max((guest.now)().0 / 1000).saturating_sub(now_s());
        self.clock.set_ahead(ahead_s);
        guest.now = Arc::new(move || SystemClock::new().now().plus_ms(ahead_s * 1000));
    }
}

fn evaluation(cluster: &mut Cluster, seat: u16) -> Option<u64> {
    cluster.node(seat).status().ok()?["collateral"]["platforms"][0]["tcb_evaluation"].as_u64()
}

fn until_evaluation(cluster: &mut Cluster, seat: u16, expected: u64) {
    until(&format!("evaluation {expected} at node {seat}"), FORMING, || match evaluation(cluster, seat) {
        Some(got) if got == expected => Ok(()),
        got => Err(ClusterError::Unexpected { from: format!("node {seat}"), got: format!("{got:?}") }),
    })
    .unwrap();
}

#[test]
fn the_leader_renews_collateral_before_it_ends() {
    let Some(world) = World::new() else { return };
    let server = Pccs::start(0).unwrap();
    let mut cluster = world.cluster(format!("intel = [\"{}\"]\nrefresh_every_s = 1", server.url()));
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let mut web = Workload::boot(&cluster, "web", &app);
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));

    // Older and forged collateral is refused, however often it is served.
    let leader = cluster.leader().unwrap();
    for (bundle, fault) in [(world.bundle(18, 60, 86_400), Fault::None), (world.bundle(30, 60, 86_400), Fault::Altered)] {
        server.serve(&bundle);
        server.fault(fault);
        let asked = server.requests();
        until("the leader to ask twice", FORMING, || match server.requests() >= asked + 8 {
            true => Ok(()),
            false => Err(ClusterError::Unexpected { from: "pccs".to_owned(), got: format!("{} requests", server.requests()) }),
        })
        .unwrap();
        assert_eq!(evaluation(&mut cluster, leader), Some(19));
    }

    // Newer collateral is accepted, also by a node that was down.
    let away = (1..=3).find(|seat| *seat != leader).unwrap();
    cluster.node(away).kill();
    server.serve(&world.bundle(20, 60, 86_400));
    server.fault(Fault::None);
    until_evaluation(&mut cluster, leader, 20);
    cluster.start_all().unwrap();
    for seat in 1..=3 {
        until_evaluation(&mut cluster, seat, 20);
    }
    // Running nodes accept only a small jump of their clocks, so most of the time passes in an outage.
    cluster.terminate_all().unwrap();
    world.advance_to(world.ends_s - 30, &mut web);
    cluster.start_all().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    world.advance_to(world.ends_s + 2, &mut web);
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.kms_urls()))), keys, "released after the first bundle ended");

    // A restart keeps it, though the server now has only older collateral. One node has no state then, as if it could not seal.
    server.serve(&world.bundle(19, 30, 86_400));
    cluster.terminate_all().unwrap();
    std::fs::remove_dir_all(cluster.node(leader).data_dir().join("raft")).unwrap();
    cluster.start_all().unwrap();
    cluster.wait_ready(FORMING).unwrap();
    for seat in 1..=3 {
        assert_eq!(evaluation(&mut cluster, seat), Some(20));
    }
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.kms_urls()))), keys);
    audit_verifies(&mut cluster);
}

#[test]
fn an_operator_brings_collateral_after_everything_has_expired() {
    let Some(world) = World::new() else { return };
    let mut cluster = world.cluster("mode = \"pinned\"".to_owned());
    let runtime = runtime();
    let app = registered(&cluster, "web", MachineKind::Tdx);
    let mut web = Workload::boot(&cluster, "web", &app);
    let keys = check_values(&runtime.block_on(web.keys(&cluster.kms_urls())));
    let address = cluster.node(1).address;
    let beacon = runtime.block_on(web.beacon(address));
    cluster.terminate_all().unwrap();
    world.advance_to(world.ends_s + 2, &mut web);
    // Nodes come back and cannot prove themselves to each other: no quorum, and log time stands still.
    cluster.start_all().unwrap();
    // A guest learns only that its handshake failed. The operator can read why.
    soon("the reason", || {
        runtime.block_on(async {
            let anonymous = web.try_anonymous(address).await.map_err(|error| error.to_string())?;
            let certificate = CertifiedIdentity::for_node((web.now)(), Duration::from_secs(600), |data| web.evidence(data)).unwrap();
            drop(web.connect(address, beacon, certificate).await);
            let shown = String::from_utf8(get(&anonymous, PATH_ACTIVITY).await.1).unwrap();
            if shown.contains(RefusalCode::CollateralExpired.text()) && shown.contains("over since") { Ok(()) } else { Err(shown) }
        })
    });

    let folder = world.dir.path().join("fresh");
    std::fs::create_dir(&folder).unwrap();
    let import = |cluster: &Cluster, flag: &str| {
        let mut command = cluster.dstack().unwrap();
        command.args(["collateral", "import"]).arg(&folder).arg("--genesis").arg(cluster.genesis());
        command.arg("--key").arg(&cluster.operators[0].key).args(["--timeout", "60s", flag]);
        command.envs(world.clock.environment()).output().unwrap()
    };
    std::fs::write(folder.join("bundle.json"), world.bundle(18, 60, 86_400).bytes()).unwrap();
    let older = import(&cluster, "--yes");
    assert_eq!(older.status.code(), Some(1), "{}", String::from_utf8_lossy(&older.stderr));
    assert!(String::from_utf8_lossy(&older.stderr).contains("COLLATERAL_OLDER"), "{}", String::from_utf8_lossy(&older.stderr));

    std::fs::write(folder.join("bundle.json"), world.bundle(20, 60, 86_400).bytes()).unwrap();
    assert!(import(&cluster, "--dry-run").stdout.ends_with(b"state=dry-run\n"));
    assert!(!cluster.genesis().join("current-collateral.json").exists());
    let brought = import(&cluster, "--yes");
    assert!(brought.status.success(), "{}", String::from_utf8_lossy(&brought.stderr));
    for seat in 1..=3 {
        until_evaluation(&mut cluster, seat, 20);
    }
    cluster.wait_ready(FORMING).unwrap();
    assert_eq!(check_values(&runtime.block_on(web.keys(&cluster.kms_urls()))), keys);
    audit_verifies(&mut cluster);
}
