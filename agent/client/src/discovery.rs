//! Discovery of the cluster's nodes (`GET /v1/nodes`).
//!
//! Owns: when a round starts, which nodes are asked, which answers count.
//! Never: accepts an address that the pinned cluster id does not prove; removes a configured node; delays a release.
//! Source: ADRs 0030 and 0055.
//!
//! A node answers with the signed [`Records`] and with the seats that it reports as filled. So addresses are only those that the operators
//! wrote down, and one answer proves them. The filled seats are a hint: a seat is used if any node reports it, and no longer used if
//! neither of two nodes does. A malicious node can withhold a newer roster, as a silent one can, and has no influence on configured nodes.
//! The evidence of a learnt node is verified at each connection, as of any other.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dstack_protocol::Seat;
use dstack_protocol::rpc::{NodesAnswer, PATH_NODES};
use hyper::Method;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

use crate::channel::{Channel, NodeRequest};
use crate::metrics;
use crate::nodes::Nodes;
use crate::records::Records;

/// Answers that complete a round.
const ANSWERS: usize = 2;
/// Most nodes asked in one round.
const ASKED_MAX: usize = 4;
/// Shortest interval between two rounds while nodes fail.
const AFTER_FAULTS: Duration = Duration::from_secs(5);

/// Schedule of the discovery rounds of one client.
pub(crate) struct Discovery {
    every: Option<Duration>,
    schedule: Mutex<Schedule>,
}

#[derive(Default)]
struct Schedule {
    began: Option<Instant>,
    /// Count of node faults when the last round began.
    faults: u64,
    /// Number of the last round.
    turn: usize,
    /// The running round. It is aborted when the client is dropped.
    task: JoinSet<()>,
}

/// One discovery round. It asks the preferred node first, then others in rotation, so that in time every node is tried.
pub(crate) struct Round {
    pub(crate) records: Records,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) channel: Arc<Channel>,
    pub(crate) timeout: Duration,
    pub(crate) request_id: String,
}

impl Discovery {
    /// `every` is the interval between rounds; `None` disables discovery.
    pub(crate) fn new(every: Option<Duration>) -> Self {
        Self { every, schedule: Mutex::default() }
    }

    /// Starts a round in the background: at the first request, then at the interval, and sooner after nodes failed.
    pub(crate) fn discover_if_due(&self, round: impl FnOnce() -> Round, faults: u64) {
        let Some(every) = self.every else { return };
        // Plain data, consistent even if a thread panicked while it held the lock.
        let mut schedule = self.schedule.lock().unwrap_or_else(PoisonError::into_inner);
        while schedule.task.try_join_next().is_some() {}
        let wait = if schedule.faults == faults { every } else { every.min(AFTER_FAULTS) };
        if !schedule.task.is_empty() || schedule.began.is_some_and(|began| began.elapsed() < wait) {
            return;
        }
        (schedule.began, schedule.faults, schedule.turn) = (Some(Instant::now()), faults, schedule.turn.wrapping_add(1));
        let turn = schedule.turn;
        schedule.task.spawn(round().run(turn));
    }
}

impl Round {
    async fn run(self, turn: usize) {
        let records = self.records.clone();
        let _cancelled = spawn_blocking(move || records.read_given()).await;
        self.learn(&BTreeSet::new());
        let mut order = self.nodes.order();
        if let Some((_, others)) = order.split_first_mut()
            && !others.is_empty()
        {
            others.rotate_left(turn % others.len());
        }
        let (mut named, mut answers) = (BTreeSet::new(), 0_usize);
        for index in order.into_iter().take(ASKED_MAX) {
            let Some(answer) = self.ask(index).await else { continue };
            named.extend(answer.seats);
            self.nodes.serves(index, answer.own);
            self.learn(&named);
            answers = answers.saturating_add(1);
            if answers == ANSWERS {
                break;
            }
        }
        metrics::discovery_round(answers > 0, self.nodes.len());
        // A single answer takes no node out of use.
        if answers == ANSWERS {
            self.nodes.keep(&named);
        }
        tracing::debug!(nodes = self.nodes.len(), answers, "looked for nodes of the cluster");
    }

    fn learn(&self, named: &BTreeSet<Seat>) {
        if let Some(directory) = self.records.directory() {
            self.nodes.learn(&directory, named);
        }
    }

    async fn ask(&self, index: usize) -> Option<NodesAnswer> {
        let node_request = NodeRequest {
            method: Method::GET,
            path: PATH_NODES,
            body: Vec::new().into(),
            request_id: &self.request_id,
            timeout: self.timeout,
        };
        let answer: NodesAnswer = self.channel.probe(&self.nodes, index, &node_request).await.ok()?;
        let records = self.records.clone();
        let fault = match spawn_blocking(move || records.accept(&answer.genesis, &answer.proof).map(|()| answer)).await.ok()? {
            Ok(answer) => return Some(answer),
            Err(fault) => fault,
        };
        metrics::node_fault(&fault);
        self.nodes.failed(index);
        tracing::warn!(node = self.nodes.name(index), reason = %fault, "list of nodes refused");
        None
    }
}
