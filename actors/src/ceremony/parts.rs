//! Ports and keys of the ceremony task.

use std::collections::BTreeSet;
use std::sync::Arc;

use dstack_protocol::codec::sha256;
use dstack_protocol::{ClusterId, Epoch, Generation, RootTag, Seat};
use dstack_secret::{Locked, Secret};
use dstack_threshold::node_key::NodeKey;
use dstack_threshold::share_file::ShareName;

use crate::ports::{Evidence, Log, VerifyNodeEvidence};
use crate::share_holder::ShareHolderPool;
use crate::signing::pairwise::Setups;

/// The seats that do not answer this node at present.
pub type SilentSeats = Arc<dyn Fn() -> BTreeSet<Seat> + Send + Sync>;

/// The sharings of root `prf` in force. Their holders have signed their transcripts, so no forged state can name others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sharing {
    /// See `Sharing::transcript_of`.
    pub transcript: [u8; 32],
    pub t: u16,
    pub holders: BTreeSet<Seat>,
}

impl Sharing {
    /// The name of the sharings of all generations. It covers each, so that a forged one cannot open the real one beside it.
    pub(super) fn transcript_of(transcripts: impl Iterator<Item = [u8; 32]>) -> [u8; 32] {
        transcripts.reduce(|older, newer| sha256(&[b"DKMS-V1-SHARINGS", &older, &newer])).unwrap_or_default()
    }
}

/// The durable record of the sharings that this node trusts its state with (ADR 0055).
pub trait ShareTrust: Send + Sync {
    /// Whether this node may use a share of `sharing`, or make one from it. `false` has its holders asked to confirm the state.
    fn allows(&self, sharing: &Sharing) -> bool;
    /// Notes the transcript of a sharing in which this node has made a share: from an allowed sharing, or as one of the first holders.
    fn note_made(&self, from: Option<&Sharing>, transcript: [u8; 32]);
}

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
    /// Durably removes the shares of all epochs before `epoch`, and those of all generations before `generation`.
    ///
    /// # Errors
    /// A description of the failure. The node reports the erasure only after a later call succeeds.
    fn erase_before(&self, epoch: Epoch, generation: Generation) -> Result<(), String>;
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
    pub trust: Arc<dyn ShareTrust>,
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
