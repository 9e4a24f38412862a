//! HTTP client of the trace collector.
//!
//! It blocks, and runs only on the thread of the batch processor. Never: passes the collector's answer to a parser.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dstack_http::{Client, Config, Destinations};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};

#[derive(Debug)]
pub(crate) struct Collector {
    client: Client,
    /// Whether the last batch failed, so that an outage is logged once.
    is_failing: AtomicBool,
}

impl Collector {
    pub(crate) fn new() -> Self {
        let client = Client::new(Config {
            user_agent: concat!("dstack/", env!("CARGO_PKG_VERSION")),
            roots: &[],
            destinations: Destinations::Any,
            resolve_timeout: Some(TIMEOUT),
            connect_timeout: TIMEOUT,
            read_timeout: None,
            total_timeout: TIMEOUT,
        });
        Self { client, is_failing: AtomicBool::new(false) }
    }

    fn post(&self, request: &Request<Bytes>) -> Result<(), String> {
        let authorization = request.headers().get("authorization").cloned();
        let response = self.client.post(&request.uri().to_string(), "application/x-protobuf", authorization, request.body());
        let response = response.map_err(|error| error.to_string())?;
        let status = response.status();
        // Only a connection whose answer was read is used again.
        let _ignored = response.read_body(ANSWER_BYTES_MAX);
        if (200..300).contains(&status) { Ok(()) } else { Err(format!("HTTP status {status}")) }
    }
}

#[async_trait::async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let sent = self.post(&request);
        metrics::counter!("kms_traces_exports_total", "outcome" => if sent.is_ok() { "ok" } else { "failed" }).increment(1);
        match (&sent, self.is_failing.swap(sent.is_err(), Ordering::Relaxed)) {
            (Err(reason), false) => {
                tracing::warn!(reason = reason.as_str(), "spans are dropped: no collector takes them at traces.endpoint")
            }
            (Ok(()), true) => tracing::info!("the collector takes spans again"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        sent?;
        Ok(Response::new(Bytes::new()))
    }
}

const TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_BYTES_MAX: u64 = 4096;
