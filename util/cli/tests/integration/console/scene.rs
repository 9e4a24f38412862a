//! The cluster that the console is tested against: two regions, many apps, releases, refusals and a pending change.

use dstack_processes::process::run;
use dstack_processes::{App, Cluster, ClusterSpec, FORMING, MachineKind, emulated_guests, value};
use dstack_protocol::RefusalCode;
use dstack_protocol::release::KeyClass;
use dstack_traffic::apps::register;
use dstack_traffic::workload::{Workload, compose_file, key_request, key_requests, registered, runtime};

use super::soon;

/// An app's name with markup, a terminal escape and a change of writing direction.
pub(crate) const HOSTILE_NAME: &str = "<img src=x onerror=alert(1)>\u{1b}[2J\u{202e}evil";
/// The same as the terminal and the page must show it.
pub(crate) const HOSTILE_NAME_SHOWN: &str = "<img src=x onerror=alert(1)>\\u001b[2J\\u202eevil";

pub(crate) struct Scene {
    pub(crate) cluster: Cluster,
    pub(crate) shop: App,
    /// The next version of the shop, which its policy does not list yet.
    pub(crate) next: App,
    /// The id of the pending action that would list it.
    pub(crate) action: String,
    /// Guests of the shop, of its next version, and of the app `billing`.
    guests: [Workload; 3],
    runtime: tokio::runtime::Runtime,
}

fn name(index: usize) -> String {
    match index {
        0 => HOSTILE_NAME.to_owned(),
        1 | 2 => "twin".to_owned(),
        _ => format!("tenant-{index}"),
    }
}

impl Scene {
    /// Starts a cluster that has `apps` apps in all.
    pub(crate) fn start(apps: usize) -> Self {
        let machines = ["shop", "next", "billing"].map(|name| (name.to_owned(), MachineKind::Tdx));
        let mut cluster = Cluster::plan(&ClusterSpec { approvals: 2, guests: machines.into(), ..ClusterSpec::default() }).unwrap();
        for (node, region) in cluster.nodes().iter().zip(["eu-west", "eu-west", "us-east"]) {
            node.reconfigure("[node]\n", &format!("[node]\nregion = \"{region}\"\n")).unwrap();
        }
        cluster.start_all().unwrap();
        cluster.init().unwrap();
        cluster.wait_ready(FORMING).unwrap();
        let [shop, billing] = ["shop", "billing"].map(|name| registered(&cluster, name, MachineKind::Tdx));
        let next = cluster.measure("next", &compose_file(cluster.dir(), "next", "alpine:4"), MachineKind::Tdx).unwrap();
        let guests = [
            Workload::boot(&cluster, "shop", &shop),
            Workload::boot_document(&cluster, "next", &std::fs::read(&next.compose).unwrap(), &shop.app_id),
            Workload::boot(&cluster, "billing", &billing),
        ];
        let mut propose = cluster.policy("propose").unwrap();
        propose.args(["--app-id", &shop.app_id, "--name", "shop", "--platform", "tdx", "--class", "disk,env,k256,custom"]);
        propose.args(["--path", "prefix:db/", "--compose-hash", &shop.compose_hash, &next.compose_hash]);
        let action = value(&run(propose.args(emulated_guests(MachineKind::Tdx))).unwrap(), "action").unwrap();
        register(&mut cluster, &guests[0], 0..apps - 2, name);
        let scene = Self { cluster, shop, next, action, guests, runtime: runtime() };
        scene.request_keys(0);
        scene
    }

    /// Makes releases of two apps and refusals with two codes, in numbers that vary with `round`.
    pub(crate) fn request_keys(&self, round: usize) {
        let [shop, next, billing] = &self.guests;
        let urls = self.cluster.kms_urls();
        self.runtime.block_on(async {
            for (guest, count) in [(shop, 3 + round * 7 % 5), (billing, 1 + round * 3 % 4)] {
                let client = guest.client(&urls);
                for _ in 0..count {
                    client.release(&guest.app_id, &key_requests()).await.unwrap();
                }
            }
            if round.is_multiple_of(4) {
                billing.client(&urls).release(&billing.app_id, &[key_request(KeyClass::P256, "")]).await.unwrap_err();
            }
            if round.is_multiple_of(3) {
                assert_eq!(next.refusal(&urls).await.code, RefusalCode::ComposeNotAllowed);
            }
        });
    }

    /// Waits until the guest of the shop's next version gets its keys.
    pub(crate) fn next_gets_keys(&self) {
        let [_, next, _] = &self.guests;
        let release = async || next.client(&self.cluster.kms_urls()).release(&next.app_id, &key_requests()).await;
        soon("keys", || self.runtime.block_on(release()).map(drop).map_err(|error| error.to_string()));
    }
}
