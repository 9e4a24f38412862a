//! Traces of real processes, as a collector receives them.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use dstack_processes::process::Process;
use dstack_processes::{Agent, AgentSpec};
use dstack_protocol::rpc::{MEDIA_TYPE, PATH_PEER_GO, PATH_PEER_PARTIAL, PATH_PEER_UNPROVEN, PATH_RELEASE};
use dstack_ratls::client::{ClientConnection, ClientRequest};

use super::World;
use super::collector::{Collector, Span};
use crate::dstack::soon;
use crate::workload::key_requests;

/// The ancestors of a span and the span itself, root first. It is shorter while one has not arrived.
fn lineage(spans: &[Span], leaf: &Span) -> Vec<Span> {
    let parent = |span: &Span| spans.iter().find(|other| other.trace_id == span.trace_id && other.id == span.parent_id).cloned();
    let mut found: Vec<Span> = std::iter::successors(Some(leaf.clone()), parent).collect();
    found.reverse();
    found
}

/// Waits for a holder's evaluation whose lineage has these names, and returns the lineage.
fn evaluation_below(collector: &Collector, names: &[&str]) -> Vec<Span> {
    soon("a whole trace", || {
        let spans = collector.spans();
        let evaluations = spans.iter().filter(|span| {
            span.fields.get("rpc").is_some_and(|rpc| [PATH_PEER_GO, PATH_PEER_PARTIAL, PATH_PEER_UNPROVEN].contains(&rpc.as_str()))
        });
        let is_wanted = |line: &Vec<Span>| line.iter().map(|span| &span.name).eq(names) && line[0].parent_id.is_empty();
        evaluations.map(|leaf| lineage(&spans, leaf)).find(is_wanted).ok_or_else(|| format!("{spans:#?}"))
    })
}

pub(super) fn an_agents_request_is_one_trace(world: &mut World, collector: &Collector) {
    let spec = AgentSpec { machine: "web", device: None, app: &world.app, app_id: None, instance_seed: None, name: "agent" };
    Agent::start(&world.cluster, &spec).unwrap().stop().unwrap();
    assert!(collector.spans().iter().all(|span| span.process != "dstack-agent"), "traces are off by default");

    let mut command = Command::new(world.cluster.binaries.path("dstack-agent").unwrap());
    command.arg("--config").arg(world.cluster.dir().join("agent.toml"));
    command.env("DSTACK_AGENT__TRACES__ENDPOINT", &collector.url).env("DSTACK_AGENT__TRACES__SAMPLE_RATIO", "1");
    let _agent = Process::spawn("agent", &command, &world.cluster.dir().join("traced-agent.log")).unwrap();
    let names = ["client.release", "client.call", "node.release", "coordinator.gather", "peer.call", "holder.answer"];
    let line = evaluation_below(collector, &names);
    let (agent, coordinator, holder) = (&line[0], &line[2], &line[5]);
    assert_eq!(agent.process, "dstack-agent");
    assert!(coordinator.process.starts_with("dstack-kms ") && holder.process.starts_with("dstack-kms "), "{line:#?}");
    assert_ne!(coordinator.process, holder.process);
    assert_eq!((&agent.fields["app_id"], &coordinator.fields["app_id"]), (&world.app.app_id, &world.app.app_id));
    assert_eq!(agent.fields["request_id"], coordinator.fields["request_id"]);
    assert_eq!([&agent.fields["outcome"], &coordinator.fields["outcome"], &holder.fields["outcome"]], ["ok"; 3]);
    let spans = collector.spans();
    for (name, parent) in [("coordinator.verify", &line[2]), ("coordinator.record", &line[3])] {
        assert!(spans.iter().any(|span| span.name == name && span.parent_id == parent.id), "{name}");
    }
}

pub(super) fn get_app_key_is_one_trace(world: &mut World, collector: &Collector) {
    let keys = world.app_key();
    let line = evaluation_below(collector, &["node.get_app_key", "coordinator.gather", "peer.call", "holder.answer"]);
    assert_eq!(line[0].process, "dstack-kms 1");
    assert_ne!(line[3].process, line[0].process);
    assert_never_exported(collector, keys["disk_crypt_key"].as_str().unwrap());
}

pub(super) fn callers_force_few_traces(world: &mut World, collector: &Collector) {
    const OF_GUESTS_MAX: u64 = 20;
    let (guest, address) = (world.guest(), world.cluster.node(1).address);
    let (of_stranger, of_guest) = ("01".repeat(16), "02".repeat(16));
    let allowed = world.runtime.block_on(async {
        let (anonymous, session) = (guest.anonymous(address).await, guest.session(address).await);
        send(&anonymous, &[("traceparent", &format!("00-{of_stranger}-0303030303030303-01"))]).await;
        let traceparent = format!("00-{of_guest}-0303030303030303-01");
        let headers = [("traceparent", traceparent.as_str()), ("tracestate", "a=smuggled")];
        let (began, mut sent) = (Instant::now(), 0);
        let allowed = || OF_GUESTS_MAX * (began.elapsed().as_secs() + 2);
        while sent < (3 * allowed()).min(3000) {
            futures::future::join_all((0..10).map(|_| send(&session.connection, &headers))).await;
            sent += 10;
        }
        send(&session.connection, &[(dstack_protocol::rpc::REQUEST_ID_HEADER, "last")]).await;
        allowed()
    });
    // A node exports in order.
    let spans = soon("the last request", || {
        let spans = collector.spans();
        let is_last = |span: &Span| span.fields.get("request_id").is_some_and(|id| id == "last") && span.fields["outcome"] == "MALFORMED";
        if spans.iter().any(is_last) { Ok(spans) } else { Err(format!("{} spans", spans.len())) }
    });
    let count = |trace_id: &str| u64::try_from(spans.iter().filter(|span| span.trace_id == trace_id).count()).unwrap();
    assert_eq!(count(&of_stranger), 0);
    assert!((1..=allowed).contains(&count(&of_guest)), "{} of {allowed}", count(&of_guest));
}

/// Sends a key request that does not decode.
async fn send(connection: &ClientConnection, headers: &[(&str, &str)]) {
    let (method, body, timeout) = ("POST".parse().unwrap(), vec![0].into(), Duration::from_secs(20));
    let request = ClientRequest { method, path: PATH_RELEASE, content_type: MEDIA_TYPE, body, headers, answer_bytes_max: 4096, timeout };
    connection.request(request).await.unwrap();
}

pub(super) fn nothing_unlisted_left(collector: &Collector) {
    let spans = collector.spans();
    let fields: BTreeSet<&str> = spans.iter().flat_map(|span| span.fields.keys()).map(String::as_str).collect();
    assert_eq!(fields, BTreeSet::from(["app_id", "node", "outcome", "peer_id", "request_id", "rpc"]));
    assert!(spans.iter().all(|span| !span.has_events));
    let roots: BTreeSet<&str> = spans.iter().filter(|span| span.parent_id.is_empty()).map(|span| span.name.as_str()).collect();
    assert_eq!(roots, BTreeSet::from(["client.release", "node.get_app_key", "node.release"]), "background work is not traced");
    assert!(spans.iter().any(|span| span.fields.get("outcome").is_some_and(|outcome| outcome == "PATH_NOT_ALLOWED")));
    for text in ["db/password", "wallet/cold", "smuggled"] {
        assert_never_exported(collector, text);
    }
}

fn assert_never_exported(collector: &Collector, text: &str) {
    let bodies = collector.received.bodies.lock().unwrap().concat();
    for form in [Some(text.as_bytes().to_vec()), Some(hex::encode(text).into_bytes()), hex::decode(text).ok()].into_iter().flatten() {
        assert_eq!(memchr::memmem::find(&bodies, &form), None, "{text}");
    }
}

pub(super) fn a_stalled_collector_delays_nothing(world: &mut World, collector: &Collector) {
    /// The nodes wait this long for the collector.
    const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
    let (guest, url) = (world.guest(), world.cluster.node(1).url());
    let client = world.runtime.block_on(async { guest.client(&url) });
    let release = || {
        let began = Instant::now();
        world.runtime.block_on(client.release(&guest.app_id, &key_requests())).unwrap();
        began.elapsed()
    };
    collector.received.stalls.store(true, Ordering::SeqCst);
    release();
    soon("a stalled export", || (collector.received.stalled.load(Ordering::SeqCst) > 0).then_some(()).ok_or_else(String::new));
    // If releases waited for the collector, all would be slow. One that a busy machine delays shows nothing.
    soon("a release that does not wait", || Some(release()).filter(|took| *took < EXPORT_TIMEOUT / 2).ok_or_else(String::new));
    let node = world.cluster.node(1);
    soon("the warning", || node.log_text().contains("spans are dropped").then_some(()).ok_or_else(String::new));
    assert!(node.metrics().unwrap().contains("kms_traces_exports_total{outcome=\"failed\"}"));
}
