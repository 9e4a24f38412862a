//! The cluster that most scenarios run on: three nodes, one app, and guests of both protocols.

use std::path::{Path, PathBuf};

use dstack_benches::cpu::memory_mb;
use dstack_processes::{App, Cluster, ClusterSpec, MachineKind, emulated_guests};
use dstack_tee::SharedDevice;
use dstack_tee::software::protocol::{Boot, HexBytes};
use dstack_traffic::load::Load;
use dstack_traffic::workload::Workload;
use tokio::runtime::Runtime;

use crate::guests::Guests;

/// Each machine runs one instance of the app.
const MACHINES: usize = 64;
/// The machine that the agent runs on.
pub(crate) const AGENT: &str = "agent";

pub(crate) struct Scene {
    pub(crate) runtime: Runtime,
    pub(crate) cluster: Cluster,
    pub(crate) app: App,
    /// Guests of dstack's protocol, which run `app`.
    pub(crate) guests: Guests,
    /// A native guest of another app.
    pub(crate) native: Workload,
}

impl Scene {
    pub(crate) fn start() -> Self {
        Self::with(MACHINES)
    }

    pub(crate) fn with(machines: usize) -> Self {
        let mut spec = ClusterSpec { dstack: true, ..ClusterSpec::default() };
        spec.guests.extend((0..machines).map(machine).chain([AGENT.to_owned()]).map(|name| (name, MachineKind::Tdx)));
        let mut cluster = Cluster::start(&spec).unwrap();
        let native = Load::guest(&mut cluster);
        let app = cluster.measure("guests", &compose(), MachineKind::Tdx).unwrap();
        let mut propose = cluster.policy("propose").unwrap();
        propose.args(["--app-id", &app.app_id, "--name", &app.name, "--platform", "tdx", "--compose-hash", &app.compose_hash]);
        propose.args(["--allow-legacy", "--class", "disk,env,k256,custom,p256", "--path", "prefix:"]);
        cluster.apply(propose.args(emulated_guests(app.kind)).args(["--rate", "100000", "--burst", "1000000"])).unwrap();

        let machines = (0..machines).map(|number| boot(&cluster.device.text(&machine(number)), &app.compose, number)).collect();
        let runtime = Runtime::new().unwrap();
        let guests = runtime.block_on(Guests::of_new_cluster(&cluster.dstack_urls(), machines, true));
        Self { runtime, cluster, app, guests, native }
    }
}

/// The docker-compose file of the guests' app.
pub(crate) fn compose() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/web-db/docker-compose.yml")
}

/// Boots instance `number` of an app on an emulated machine.
pub(crate) fn boot(device: &str, app_compose: &Path, number: usize) -> SharedDevice {
    let device = dstack_tee::open(device).unwrap();
    let (compose, seed) = (HexBytes(std::fs::read(app_compose).unwrap()), HexBytes(number.to_be_bytes().to_vec()));
    device.boot_app(Boot { compose, app_id: None, instance_seed: Some(seed), key_provider: None }).unwrap();
    device
}

fn machine(number: usize) -> String {
    format!("guest-{number}")
}

/// The most memory that a node has now, and that any has had.
pub(crate) fn largest_node(cluster: &mut Cluster) -> String {
    let mut largest = |field| cluster.nodes().iter().map(|node| memory_mb(node.pid().unwrap(), field)).max().unwrap();
    format!("{} MB, peak {}", largest("VmRSS"), largest("VmHWM"))
}
