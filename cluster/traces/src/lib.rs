//! OpenTelemetry traces of key requests, exported by OTLP over HTTP.
//!
//! Owns: the lists of spans and fields that may leave the process, sampling, and W3C trace context. Other crates open plain `tracing`
//! spans at level trace, which cost nothing while no collector is configured.
//! Never: exports a log event, or lets a request wait for the collector. Source: ADR 0053.

#![forbid(unsafe_code)]

mod collector;
mod config;
mod sampler;

use std::collections::HashMap;
use std::time::Duration;

use dstack_http::HeaderMap;
use dstack_ratls::trace_context::{self, TRACEPARENT};
use dstack_runtime::telemetry::{MetricRow, SpanLayer};
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{RetryPolicy, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, SdkTracerProvider};
use tracing::{Metadata, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::filter_fn;

use crate::collector::Collector;
pub use crate::config::TracesConfig;
use crate::sampler::BoundedSampler;

/// `(name, kind, labels, meaning)` of every metric here.
pub const METRICS: &[MetricRow] =
    &[("kms_traces_exports_total", "counter", "outcome", "Batches of spans sent to the trace collector: ok, or failed and dropped.")];

/// The spans that are exported.
const SPANS: [&str; 9] = [
    "client.release",
    "client.call",
    "node.release",
    "node.get_app_key",
    "coordinator.verify",
    "coordinator.gather",
    "coordinator.record",
    "peer.call",
    "holder.answer",
];
/// The fields that they may have. A span with another field is not exported at all.
const FIELDS: [&str; 8] = ["app_id", "request_id", "node", "peer_id", "rpc", "outcome", "otel.kind", "otel.status_code"];

/// Spans that wait for the exporter's thread. Further ones are dropped.
const QUEUED_MAX: usize = 2048;
const EXPORT_EVERY: Duration = Duration::from_secs(1);
/// Time that an exiting process waits for its last spans to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The exporter rejects its settings, which include the `OTEL_EXPORTER_OTLP_*` variables. The operator's mistake.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("traces cannot start: {0}")]
pub struct TracesError(String);

/// The running exporter. Dropping it sends the last spans.
#[derive(Debug)]
pub struct Traces(SdkTracerProvider);

impl Traces {
    /// Starts the exporter's thread. `service` and `instance` name this process to the collector.
    ///
    /// # Errors
    /// [`TracesError`].
    pub fn start(config: &TracesConfig, service: &'static str, instance: Option<String>) -> Result<Self, TracesError> {
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(Collector::new())
            .with_endpoint(config.endpoint())
            .with_retry_policy(RetryPolicy::disabled())
            .build()
            .map_err(|error| TracesError(error.to_string()))?;
        let batches = BatchConfigBuilder::default().with_max_queue_size(QUEUED_MAX).with_scheduled_delay(EXPORT_EVERY).build();
        let resource = Resource::builder_empty()
            .with_service_name(service)
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .with_attributes(instance.map(|instance| KeyValue::new("service.instance.id", instance)));
        let provider = SdkTracerProvider::builder()
            .with_span_processor(BatchSpanProcessor::builder(exporter).with_batch_config(batches).build())
            .with_sampler(BoundedSampler::new(config.sample_ratio()))
            .with_resource(resource.build());
        trace_context::install(traceparent);
        Ok(Self(provider.build()))
    }

    /// The layer that hands the listed spans to this exporter.
    pub fn layer(&self) -> SpanLayer {
        tracing_opentelemetry::layer()
            .with_tracer(self.0.tracer("dstack"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_tracked_inactivity(false)
            .with_filter(filter_fn(is_exported))
            .boxed()
    }
}

impl Drop for Traces {
    fn drop(&mut self) {
        let _collector_is_away = self.0.shutdown_with_timeout(FLUSH_TIMEOUT);
    }
}

/// Makes `span`, which must not have been entered yet, a child of the caller's span. Only `traceparent` is read, because `tracestate` is
/// free text that would be exported.
pub fn continue_trace(span: &Span, headers: &HeaderMap) {
    if span.is_disabled() {
        return;
    }
    let Some(value) = headers.get(TRACEPARENT).and_then(|value| value.to_str().ok()) else { return };
    let carrier = HashMap::from([(TRACEPARENT.to_owned(), value.to_owned())]);
    let _only_logged = span.set_parent(TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier));
}

/// The header for a request that is made now. There is none outside a sampled trace.
fn traceparent() -> Option<String> {
    let context = Context::current();
    if !context.span().span_context().is_sampled() {
        return None;
    }
    let mut carrier = HashMap::<String, String>::new();
    TraceContextPropagator::new().inject_context(&context, &mut carrier);
    carrier.remove(TRACEPARENT)
}

fn is_exported(metadata: &Metadata<'_>) -> bool {
    metadata.is_span()
        && metadata.target().starts_with("dstack_")
        && SPANS.contains(&metadata.name())
        && metadata.fields().iter().all(|field| FIELDS.contains(&field.name()))
}

#[cfg(test)]
mod tests {
    use tracing::trace_span;

    use super::*;

    #[test]
    fn only_listed_spans_with_listed_fields_are_exported() {
        tracing::subscriber::with_default(tracing_subscriber::registry(), || {
            let exported = |span: Span| is_exported(span.metadata().unwrap());
            assert!(exported(trace_span!("node.release", app_id = "a")));
            assert!(!exported(trace_span!("node.release", app_id = "a", path = "db/password")));
            assert!(!exported(trace_span!("release", app_id = "a")));
            assert!(!exported(trace_span!(target: "hyper", "node.release")));
        });
    }
}
