//! Ports and keys of the ceremony actor.

use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "insecure-test-export")]
use dstack_protocol::RootTag;
use dstack_protocol::command::Command;
use dstack_protocol::{ClusterId, Refusal, RefusalCode, Seat};
use dstack_secret::{Locked, Secret};
use dstack_threshold::node_key::NodeKey;
use dstack_threshold::share_file::ShareName;

use crate::ports::{Evidence, Log};
use crate::share_holder::ShareHolderPool;
use crate::signing::pairwise::Setups;

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Judges the evidence in another node's Join: who it is, what it measures, that it binds `report_data`.
pub type VerifyNodeEvidence = Arc<dyn Fn(Seat, &[u8], &[u8; 64]) -> Result<(), Refusal> + Send + Sync>;

/// Receives a dealer constant of a root.
#[cfg(feature = "insecure-test-export")]
pub type Export = Arc<dyn Fn(RootTag, &[u8; 32]) + Send + Sync>;

/// Shares at rest, where the platform can seal.
pub trait ShareFiles: Send + Sync {
    /// The sealed share of that name, if there is one that opens.
    fn load(&self, name: &ShareName) -> Option<Secret<32>>;
    /// Seals a share.
    ///
    /// # Errors
    /// Says why; the share stays in memory only.
    fn save(&self, name: &ShareName, share: &Locked<32>) -> Result<(), String>;
}

/// What the actor works with.
#[derive(Clone)]
pub struct Parts {
    /// Cluster.
    pub cluster_id: ClusterId,
    /// This node's seat.
    pub seat: Seat,
    /// This node's key.
    pub node_key: Arc<NodeKey>,
    /// The log.
    pub log: Arc<dyn Log>,
    /// This node's device.
    pub evidence: Arc<dyn Evidence>,
    /// Judges other nodes.
    pub verify_node: VerifyNodeEvidence,
    /// Takes the shares into use.
    pub shares: ShareHolderPool,
    /// Shares at rest.
    pub files: Arc<dyn ShareFiles>,
    /// Pairwise setups of the ECDSA roots.
    pub setups: Arc<Setups>,
    /// Receives this node's dealer constants, for the memory-search test.
    #[cfg(feature = "insecure-test-export")]
    pub export: Export,
}

/// Proposes `command` and turns a rejection by `apply` into a refusal.
pub(super) async fn propose(parts: &Parts, command: Command) -> Result<(), Refusal> {
    let answer = parts.log.propose(command, PROPOSAL_TIMEOUT).await?;
    let code = answer.outcomes.first().map_or(0, |outcome| outcome.code);
    match RefusalCode::from_number(code) {
        None => Ok(()),
        Some(code) => Err(Refusal::new(code, "a step that the log accepts", "rejected")),
    }
}
