//! Ports and keys of the ceremony task.

use std::collections::BTreeSet;
use std::sync::Arc;

use dstack_protocol::{ClusterId, Epoch, Generation, RootTag, Seat};
use dstack_secret::{Locked, Secret};
use dstack_threshold::node_key::NodeKey;
use dstack_threshold::share_file::ShareName;

use crate::ports::{Evidence, Log, VerifyNodeEvidence};
use crate::share_holder::ShareHolderPool;
use crate::signing::pairwise::Setups;

/// The seats that do not answer this node at present.
pub type SilentSeats = Arc<dyn Fn() -> BTreeSet<Seat> + Send + Sync>;

/// Stores [`dstack_guard::Guard::record`] durably, in the sealed store of the log.
pub type SaveTrust = Arc<dyn Fn(&[u8]) -> Result<(), String> + Send + Sync>;

/// Receives a dealer constant of a root.
#[cfg(feature = "insecure-test-export")]
pub type Export = Arc<dyn Fn(RootTag, &[u8; 32]) + Send + Sync>;

/// Shares at rest, where the platform can seal.
pub trait ShareFiles: Send + Sync {
    /// The share of that name, if its file exists and can be unsealed.
    fn load(&self, name: &ShareName) -> Option<Secret<32>>;
    /// Seals a share durably. Does nothing where the platform cannot seal.
    ///
    /// # Errors
    /// A description of the failure. The node reports Ready only after a later call succeeds.
    fn save(&self, name: &ShareName, share: &Locked<32>) -> Result<(), String>;
    /// Durably removes the shares of each generation and epoch that `is_obsolete`.
    ///
    /// # Errors
    /// A description of the failure. The node reports the erasure only after a later call succeeds.
    fn erase(&self, is_obsolete: &dyn Fn(Generation, Epoch) -> bool) -> Result<(), String>;
}

/// Dependencies of the ceremony task.
#[derive(Clone)]
pub struct Parts {
    pub cluster_id: ClusterId,
    pub seat: Seat,
    pub node_key: Arc<NodeKey>,
    pub log: Arc<dyn Log>,
    /// This node's TEE device.
    pub evidence: Arc<dyn Evidence>,
    pub verify_node: VerifyNodeEvidence,
    pub silent: SilentSeats,
    pub save_trust: SaveTrust,
    /// Receives the finished shares.
    pub shares: ShareHolderPool,
    pub files: Arc<dyn ShareFiles>,
    /// The roots that this node opens an attempt for. Only the simulator leaves some out, because their pairwise setups are slow.
    pub roots: &'static [RootTag],
    /// Pairwise setups of the ECDSA roots.
    pub setups: Arc<Setups>,
    /// Receives this node's dealer constants, for the memory-search test.
    #[cfg(feature = "insecure-test-export")]
    pub export: Export,
}
