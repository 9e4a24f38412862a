//! Fork evidence: two contradicting heads or entries of the log, and the nodes that signed both.
//!
//! Never: decides what follows; a node stops (`FORK`), an auditor reports. Source: threshold.md §2.6 "A node never un-applies";
//! architecture.md §2.

use dstack_protocol::NodeIndex;
use dstack_protocol::log::{CosignedTreeHead, Head};

use crate::signers::CertifiedHead;

/// Evidence of a fork: both contradicting sides. A node writes its `Debug` form to `FORK.txt`.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fork {
    /// Two cosigned tree heads of the same size differ.
    Certificates {
        /// The cosigned tree head that was seen first.
        first: Box<CosignedTreeHead>,
        second: Box<CosignedTreeHead>,
        /// Nodes that signed both heads, ascending. Not empty if both heads have the same members version, because two quorums of one signer
        /// set overlap.
        signed_both: Vec<NodeIndex>,
    },
    /// A cosigned tree head differs from the log that this node applied.
    OwnLog {
        /// Head of this node's log at that size.
        own: Head,
        /// The contradicting cosigned tree head.
        certificate: Box<CosignedTreeHead>,
        /// Nodes that signed the cosigned tree head, and of which a signature of this node's head is available too, ascending.
        signed_both: Vec<NodeIndex>,
    },
    /// The leader sent an entry that differs from the applied entry of the same index.
    Leader {
        /// Raft log index of the entry.
        log_index: u64,
        /// SHA-256 of the applied entry.
        applied: [u8; 32],
        /// SHA-256 of the entry that the leader sent.
        sent: [u8; 32],
        /// Node that sent the entry.
        leader: NodeIndex,
    },
}

impl Fork {
    /// Compares two cosigned tree heads. `None` if they are equal or their sizes differ.
    #[must_use]
    pub fn between(first: &CertifiedHead, second: &CertifiedHead) -> Option<Self> {
        let contradicts = first.head().size == second.head().size && first.head() != second.head();
        contradicts.then(|| Self::Certificates {
            first: Box::new(first.cosigned().clone()),
            second: Box::new(second.cosigned().clone()),
            signed_both: both(first.signers(), second.signers()),
        })
    }

    /// Compares a cosigned tree head with this node's own head of that size. `None` if they are equal or their sizes differ.
    ///
    /// `own_signers`: nodes of which a valid signature of the own head is available.
    #[must_use]
    pub fn with_own_log(own: &Head, own_signers: &[NodeIndex], certified: &CertifiedHead) -> Option<Self> {
        let contradicts = own.size == certified.head().size && own != certified.head();
        contradicts.then(|| Self::OwnLog {
            own: *own,
            certificate: Box::new(certified.cosigned().clone()),
            signed_both: both(certified.signers(), own_signers.iter().copied()),
        })
    }

    /// Nodes that this evidence proves to be faulty, ascending: they signed two heads of the same size, or sent the contradicting entry.
    #[must_use]
    pub fn culprits(&self) -> &[NodeIndex] {
        match self {
            Self::Certificates { signed_both, .. } | Self::OwnLog { signed_both, .. } => signed_both,
            Self::Leader { leader, .. } => std::slice::from_ref(leader),
        }
    }
}

impl std::fmt::Display for Fork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<String> = self.culprits().iter().map(ToString::to_string).collect();
        let names = if names.is_empty() { "nobody".to_owned() } else { names.join(", ") };
        match self {
            Self::Certificates { first, .. } => {
                write!(f, "fork at size {}: two certified heads differ, signed by both sides: {names}", first.head.size)
            }
            Self::OwnLog { own, .. } => {
                write!(f, "fork at size {}: a certified head differs from the applied log, signed by both sides: {names}", own.size)
            }
            Self::Leader { log_index, .. } => {
                write!(f, "fork at log index {log_index}: the leader contradicts an applied entry, sent by: {names}")
            }
        }
    }
}

/// Intersection of both lists, ascending.
fn both(one: impl Iterator<Item = NodeIndex>, other: impl Iterator<Item = NodeIndex>) -> Vec<NodeIndex> {
    let other: std::collections::BTreeSet<NodeIndex> = other.collect();
    let mut shared: Vec<NodeIndex> = one.filter(|index| other.contains(index)).collect();
    shared.sort_unstable();
    shared
}
