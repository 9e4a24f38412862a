//! Pool of connections to the nodes, under one client certificate or none.
//!
//! Owns: connecting, reuse, decoding of refusals.
//! Never: picks a node; sends a byte of a request before the node's evidence is verified.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dstack_protocol::limits::FRAME_BYTES_MAX;
use dstack_protocol::rpc::{MEDIA_TYPE, REQUEST_ID_HEADER};
use dstack_protocol::{Refusal, Wire};
use dstack_ratls::client::{ClientConnection, ClientDialer, ClientRequest};
use dstack_ratls::{PeerError, trace_context};
use hyper::Method;
use hyper::body::Bytes;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tracing::{Instrument as _, trace_span};

use crate::error::NodeFault;
use crate::metrics;
use crate::nodes::Nodes;
use crate::route::Route;

type Slot = Arc<Mutex<Option<ClientConnection>>>;

pub(crate) struct Channel {
    dialer: ClientDialer,
    /// By the index of the node.
    connections: Mutex<BTreeMap<usize, Slot>>,
    connect_timeout: Duration,
    route: Route,
}

/// An HTTP request to one node.
#[derive(Debug, Clone)]
pub(crate) struct NodeRequest<'a> {
    pub(crate) method: Method,
    pub(crate) path: &'a str,
    pub(crate) body: Bytes,
    pub(crate) request_id: &'a str,
    pub(crate) timeout: Duration,
}

impl Channel {
    pub(crate) fn new(dialer: ClientDialer, connect_timeout: Duration, route: Route) -> Self {
        Self { dialer, connections: Mutex::default(), connect_timeout, route }
    }

    /// A channel with the same certificate, another route and no connections yet.
    pub(crate) fn by(&self, route: Route) -> Self {
        Self::new(self.dialer.clone(), self.connect_timeout, route)
    }

    /// Sends a request to one node, decodes the answer and records the node's health.
    pub(crate) async fn ask<T: Wire>(&self, nodes: &Nodes, index: usize, node_request: &NodeRequest<'_>) -> Result<T, NodeFault> {
        let began = Instant::now();
        nodes.asked(index);
        let span = trace_span!("client.call", otel.kind = "client", node = nodes.name(index), rpc = route_of(node_request.path));
        let outcome = self.probe(nodes, index, node_request).instrument(span).await;
        match &outcome {
            Ok(_) => nodes.answered(index, began.elapsed()),
            Err(_) => nodes.faulted(index),
        }
        outcome
    }

    /// As [`Self::ask`], but the request is not counted, and an answer does not yet mark the node as healthy.
    pub(crate) async fn probe<T: Wire>(&self, nodes: &Nodes, index: usize, node_request: &NodeRequest<'_>) -> Result<T, NodeFault> {
        let outcome = self.try_ask(nodes, index, node_request).await.and_then(|bytes| T::decode(&bytes).map_err(NodeFault::Undecodable));
        if let Err(fault) = &outcome {
            metrics::node_fault(fault);
            if fault.is_unhealthy() {
                nodes.failed(index);
            }
            tracing::debug!(node = nodes.name(index), path = node_request.path, reason = %fault, "node did not serve the request");
        }
        outcome
    }

    async fn try_ask(&self, nodes: &Nodes, index: usize, node_request: &NodeRequest<'_>) -> Result<Bytes, NodeFault> {
        let (connection, is_reused) = self.connection(nodes, index).await?;
        match send(&connection, node_request).await {
            // Nodes close idle connections: reconnect, and count no fault. The bytes are the same, so nothing happens twice.
            Err(NodeFault::Connection(PeerError::Unreachable { .. })) if is_reused => {
                self.forget(nodes, index, &connection).await;
                let (connection, _) = self.connection(nodes, index).await?;
                send(&connection, node_request).await
            }
            Err(fault @ NodeFault::Connection(_)) => {
                self.forget(nodes, index, &connection).await;
                Err(fault)
            }
            outcome => outcome,
        }
    }

    async fn connection(&self, nodes: &Nodes, index: usize) -> Result<(ClientConnection, bool), NodeFault> {
        let nowhere = || NodeFault::Resolve { reason: "no such node".to_owned() };
        let (slot, url) = (self.slot(nodes, index).await, nodes.url(index).ok_or_else(nowhere)?);
        // The lock is held while connecting, so that concurrent requests share one handshake.
        let mut slot = slot.lock().await;
        if let Some(connection) = slot.as_ref().filter(|connection| !connection.is_closed()) {
            return Ok((connection.clone(), true));
        }
        let connection = self.route.connect(&self.dialer, &url, self.connect_timeout).await?;
        tracing::debug!(node = %url, software = connection.identity().software_root(), "connected to a verified node");
        *slot = Some(connection.clone());
        Ok((connection, false))
    }

    async fn forget(&self, nodes: &Nodes, index: usize, broken: &ClientConnection) {
        let mut slot = self.slot(nodes, index).await.lock_owned().await;
        // Another request may have replaced it already.
        if slot.as_ref().is_some_and(|held| held.is_closed() || held.address() == broken.address()) {
            *slot = None;
        }
    }

    async fn slot(&self, nodes: &Nodes, index: usize) -> Slot {
        let mut connections = self.connections.lock().await;
        if !connections.contains_key(&index) {
            connections.retain(|other, _| nodes.url(*other).is_some());
        }
        Arc::clone(connections.entry(index).or_default())
    }
}

/// The path without its arguments, so that spans have few names.
fn route_of(path: &str) -> &str {
    path.match_indices('/').nth(2).and_then(|(at, _)| path.get(..at)).unwrap_or(path)
}

async fn send(connection: &ClientConnection, node_request: &NodeRequest<'_>) -> Result<Bytes, NodeFault> {
    let NodeRequest { method, path, body, request_id, timeout } = node_request.clone();
    let traceparent = trace_context::current();
    let mut headers = vec![(REQUEST_ID_HEADER, request_id)];
    headers.extend(traceparent.as_deref().map(|value| (trace_context::TRACEPARENT, value)));
    let content_type = if body.is_empty() { "" } else { MEDIA_TYPE };
    let request = ClientRequest { method, path, content_type, body, headers: &headers, answer_bytes_max: FRAME_BYTES_MAX, timeout };
    match connection.request(request).await? {
        (200, answer) => Ok(answer),
        (status, answer) => match Refusal::decode(&answer) {
            Ok(refusal) => Err(NodeFault::Refused(Box::new(refusal))),
            Err(_) => Err(NodeFault::Status { status }),
        },
    }
}
