//! Tests of the monitoring interfaces: activity, traces, metrics, and the rules and dashboard in `monitoring/`.

mod activity;
mod collector;
mod system;
mod traces;

use dstack_processes::process::run;
use dstack_processes::{App, Cluster, ClusterSpec, MachineKind, emulated_guests};

use crate::dstack::{Guests, soon, spec};
use crate::workload::{Workload, compose_file, runtime};
use collector::Collector;

/// One cluster with one app, which all parts of the test share.
struct World {
    cluster: Cluster,
    app: App,
    guests: Guests,
    runtime: tokio::runtime::Runtime,
}

impl World {
    fn guest(&self) -> Workload {
        Workload::boot(&self.cluster, "web", &self.app)
    }

    /// `GetAppKey` at node 1.
    fn app_key(&mut self) -> serde_json::Value {
        let guest = self.guest();
        let certificate = self.guests.certificate(&guest.pin.cluster_id, &guest);
        self.guests.asked(&mut self.cluster, 1, "GetAppKey", Some(&serde_json::json!({"api_version": 1})), &certificate)
    }
}

/// Starts a cluster that exports all its traces to the collector, and registers an app.
fn start() -> (World, Collector) {
    let runtime = runtime();
    let collector = Collector::start(&runtime);
    let collateral = format!("{}\n\n[traces]\nendpoint = \"{}\"\nsample_ratio = 1", spec().collateral, collector.url);
    let mut cluster = Cluster::start(&ClusterSpec { collateral, ..spec() }).unwrap();
    let (guests, _) = Guests::new(&mut cluster);
    let app = cluster.measure("web", &compose_file(cluster.dir(), "web", "alpine:3"), MachineKind::Tdx).unwrap();
    let mut propose = cluster.policy("propose").unwrap();
    propose.args(["--app-id", &app.app_id, "--name", "web", "--platform", "tdx", "--compose-hash", &app.compose_hash, "--allow-legacy"]);
    propose.args(["--class", "disk,env,k256,custom", "--path", "prefix:db/"]);
    run(propose.args(emulated_guests(MachineKind::Tdx))).unwrap();
    for node in cluster.nodes() {
        soon("the policy", || node.status().is_ok_and(|status| status["state"]["apps"] == 1).then_some(()).ok_or_else(String::new));
    }
    (World { cluster, app, guests, runtime }, collector)
}

#[test]
fn requests_show_in_activity_traces_and_metrics() {
    let mut world = after_all_requests();
    all_metrics_are_listed(&world.cluster.node(1).metrics().unwrap());
}

/// Starts a cluster, makes requests of every kind, and checks how they show in activity and traces.
fn after_all_requests() -> World {
    let (mut world, collector) = start();
    activity::is_attributed_only_where_proved(&mut world);
    traces::an_agents_request_is_one_trace(&mut world, &collector);
    traces::get_app_key_is_one_trace(&mut world, &collector);
    traces::callers_force_few_traces(&mut world, &collector);
    traces::nothing_unlisted_left(&collector);
    traces::a_stalled_collector_delays_nothing(&mut world, &collector);
    world
}

/// Rules and panels rest on the list, so it must have every metric and label that a node serves.
fn all_metrics_are_listed(text: &str) {
    let list = dstack_fixtures::pages::read("metrics.md");
    for sample in text.lines().filter(|line| line.starts_with("kms_")) {
        let (series, rest) = sample.split_at(sample.find(['{', ' ']).unwrap());
        let names = ["", "_bucket", "_sum", "_count"].iter().filter_map(|end| series.strip_suffix(end));
        let row = names.filter_map(|name| list.lines().find(|row| row.starts_with(&format!("| `{name}` |")))).next();
        let listed = row.unwrap_or_else(|| panic!("{series} is not listed")).split('|').nth(3).unwrap();
        let labels = rest.split(['{', ',']).filter_map(|pair| Some(pair.split_once('=')?.0));
        assert!(labels.filter(|label| !["le", "quantile"].contains(label)).all(|label| listed.contains(label)), "{sample}");
    }
}
