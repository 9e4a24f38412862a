//! Access to the inner nodes of the Merkle tree, with two implementations: in memory, and computed from leaf hashes.
//!
//! Never: reads a file.

use crate::error::AuditError;
use crate::frontier::Frontier;
use crate::tree::Hash;

/// Source of the roots of complete subtrees. Node `(level, index)` covers the leaves `index·2^level .. (index+1)·2^level`.
pub trait MerkleNodes {
    /// Root hash of one complete subtree.
    ///
    /// # Errors
    /// [`AuditError::MissingNode`] if the source does not have it.
    fn node(&self, level: u8, index: u64) -> Result<Hash, AuditError>;
}

/// Merkle tree with all nodes in memory, 64 bytes for each leaf. For tests, offline verification and logs of a few million leaves.
#[derive(Debug, Clone, Default)]
pub struct MemoryTree {
    frontier: Frontier,
    levels: Vec<Vec<Hash>>,
}

impl MemoryTree {
    /// The empty tree.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a leaf; returns its position.
    ///
    /// # Errors
    /// [`AuditError::LogFull`] at 2⁶⁴−1 leaves.
    pub fn append(&mut self, leaf: Hash) -> Result<u64, AuditError> {
        let levels = &mut self.levels;
        self.frontier.append_with(leaf, |level, _, hash| {
            // The nodes of a level are completed from left to right, so each new one is the next in its row.
            let level = usize::from(level);
            if levels.len() == level {
                levels.push(Vec::new());
            }
            if let Some(row) = levels.get_mut(level) {
                row.push(hash);
            }
        })
    }

    #[must_use]
    pub fn frontier(&self) -> &Frontier {
        &self.frontier
    }

    /// Number of leaves.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.frontier.size()
    }

    /// Root hash of the whole tree.
    #[must_use]
    pub fn root(&self) -> Hash {
        self.frontier.root()
    }
}

impl MerkleNodes for MemoryTree {
    fn node(&self, level: u8, index: u64) -> Result<Hash, AuditError> {
        let at = usize::try_from(index).ok();
        let row = self.levels.get(usize::from(level));
        row.zip(at).and_then(|(row, at)| row.get(at)).copied().ok_or(AuditError::MissingNode { level, index })
    }
}
