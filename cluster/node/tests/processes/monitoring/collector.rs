//! An HTTP listener that decodes OTLP, with the message types of the OpenTelemetry project.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::routing::post;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use prost::Message as _;

#[derive(Debug, Clone)]
pub(super) struct Span {
    /// The service's name and instance, as in `dstack-kms 1`.
    pub(super) process: String,
    pub(super) name: String,
    pub(super) trace_id: String,
    pub(super) id: String,
    pub(super) parent_id: String,
    pub(super) fields: BTreeMap<String, String>,
    pub(super) has_events: bool,
}

#[derive(Default)]
pub(super) struct Received {
    pub(super) bodies: Mutex<Vec<Bytes>>,
    /// While set, requests are counted in `stalled` and never answered.
    pub(super) stalls: AtomicBool,
    pub(super) stalled: AtomicUsize,
}

pub(super) struct Collector {
    pub(super) url: String,
    pub(super) received: Arc<Received>,
}

impl Collector {
    pub(super) fn start(runtime: &tokio::runtime::Runtime) -> Self {
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let collector = Self { url: format!("http://{}", listener.local_addr().unwrap()), received: Arc::default() };
        let router = Router::new().route("/v1/traces", post(take)).with_state(Arc::clone(&collector.received));
        runtime.spawn(async move { axum::serve(listener, router).await });
        collector
    }

    pub(super) fn spans(&self) -> Vec<Span> {
        let bodies = self.received.bodies.lock().unwrap().clone();
        let mut spans = Vec::new();
        for batch in bodies.into_iter().flat_map(|body| ExportTraceServiceRequest::decode(body).unwrap().resource_spans) {
            let resource = fields(batch.resource.unwrap().attributes);
            let names = ["service.name", "service.instance.id"].iter().filter_map(|key| resource.get(*key).cloned());
            let process = names.collect::<Vec<_>>().join(" ");
            spans.extend(batch.scope_spans.into_iter().flat_map(|scope| scope.spans).map(|span| Span {
                process: process.clone(),
                name: span.name,
                trace_id: hex::encode(span.trace_id),
                id: hex::encode(span.span_id),
                parent_id: hex::encode(span.parent_span_id),
                fields: fields(span.attributes),
                has_events: !span.events.is_empty(),
            }));
        }
        spans
    }
}

async fn take(State(received): State<Arc<Received>>, headers: HeaderMap, body: Bytes) {
    if received.stalls.load(Ordering::SeqCst) {
        received.stalled.fetch_add(1, Ordering::SeqCst);
        std::future::pending::<()>().await;
    }
    assert_eq!(headers["content-type"], "application/x-protobuf");
    received.bodies.lock().unwrap().push(body);
}

fn fields(attributes: Vec<KeyValue>) -> BTreeMap<String, String> {
    let text = |attribute: KeyValue| match attribute.value.unwrap().value.unwrap() {
        any_value::Value::StringValue(text) => (attribute.key, text),
        other => (attribute.key, format!("{other:?}")),
    };
    attributes.into_iter().map(text).collect()
}
