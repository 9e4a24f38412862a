//! Ports of a member, beside those of `dstack_actors::ports` and Raft's `Transport` and `LeafSink`.

use std::path::Path;
use std::time::Duration;

use dstack_actors::ports::{Later, Peers};
use dstack_audit::Frontier;
use dstack_ledger::Leaf;
use dstack_ledger::start::Marker;
use dstack_protocol::ceremony::AdmitBody;
use dstack_protocol::genesis::AllowedNode;
use dstack_protocol::{Refusal, Seat, UnixMillis};
use dstack_threshold::node_key::NodeKey;

/// Reads the leaf at a position of the audit log, if this node has it.
pub type ReadLeaf = Box<dyn Fn(u64) -> Option<Leaf> + Send + Sync>;

/// A Merkle frontier of the audit log whose size is at most the given one, and as near to it as this node can tell.
pub type ReadFrontier = Box<dyn Fn(u64) -> Option<Frontier> + Send + Sync>;

/// A peer's answer, with the host identity and the node key that its connection proves.
pub struct HostAnswer {
    pub host: [u8; 32],
    pub node_key: [u8; 32],
    pub body: Vec<u8>,
}

/// Connections to the other seats.
pub trait Network: Peers {
    /// Like [`Peers::post`], but the time of the answer does not count towards the peer's latency.
    fn probe(&self, seat: Seat, path: &'static str, timeout: Duration) -> Later<Result<Vec<u8>, Refusal>>;

    /// Like [`Peers::post`] with an empty body, for a caller that counts hosts. `None` if the peer is silent or refuses.
    fn ask_host(&self, seat: Seat, path: &'static str, timeout: Duration) -> Later<Option<HostAnswer>>;

    /// Waits for a connection to the address of `seat`, an open one or a new one. The error is a text for operators.
    fn connect(&self, seat: Seat, timeout: Duration) -> Later<Result<(), String>>;
}

/// Public files in the data folder, by their relative paths. The host can read and alter them.
pub trait Files: Send + Sync {
    /// The content, or `None` if the file is absent or unreadable.
    fn read(&self, name: &str) -> Option<Vec<u8>>;

    /// Replaces the file atomically and durably.
    ///
    /// # Errors
    /// The file cannot be written.
    fn write(&self, name: &str, bytes: &[u8]) -> anyhow::Result<()>;

    /// The folder, for messages to operators.
    fn location(&self) -> &Path;
}

/// The durable records from which the next start derives its phase.
pub trait StartRecords: Send + Sync {
    /// Seals the held keys, or notes that the node key is about to be used where nothing can be sealed, so that no later start is blank. It
    /// writes only what has changed.
    ///
    /// # Errors
    /// The file cannot be written; the newest key must not be used.
    fn keep_key(&self, node_key: &NodeKey) -> anyhow::Result<()>;

    /// Replaces the marker in the sealed store.
    ///
    /// # Errors
    /// The marker cannot be written; the node must end.
    fn keep_marker(&self, marker: Option<Marker>) -> anyhow::Result<()>;
}

/// Verification of the evidence of nodes. Calls may compute for milliseconds.
pub trait NodeVerifier: Send + Sync {
    /// The platform and the measurement that `evidence` proves.
    ///
    /// # Errors
    /// The evidence does not verify.
    fn measurement(&self, evidence: &[u8], now: UnixMillis) -> Result<AllowedNode, Refusal>;

    /// The host identity that `evidence` proves.
    ///
    /// # Errors
    /// The evidence does not verify.
    fn host(&self, evidence: &[u8], now: UnixMillis) -> Result<[u8; 32], Refusal>;

    /// Verifies that the evidence of an Admit covers `report_data`, comes from the machine of its seat, and proves the allowed measurement
    /// and the host that the Admit states.
    ///
    /// # Errors
    /// The first of these checks that fails.
    fn verify_admit(&self, body: &AdmitBody, report_data: &[u8; 64], now: UnixMillis) -> Result<(), Refusal>;
}
