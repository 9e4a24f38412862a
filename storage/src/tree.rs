//! Trees: the separate key spaces of a store.

use std::fmt;

/// The separate key spaces of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Tree {
    /// The Raft vote and committed position.
    Vote = 1,
    /// The Raft log.
    Log = 2,
    /// State machine blobs.
    State = 3,
    /// The newest snapshot, in pieces.
    Snapshot = 4,
    /// Sealed shares.
    Shares = 5,
    /// Header and head record of the authenticated store ([`crate::sealed`]).
    Meta = 6,
}

impl Tree {
    /// All trees, in order of their number.
    pub const ALL: [Tree; 6] = [Tree::Vote, Tree::Log, Tree::State, Tree::Snapshot, Tree::Shares, Tree::Meta];

    /// Stable name, used as table name in the engines and in errors.
    pub fn as_str(self) -> &'static str {
        match self {
            Tree::Vote => "vote",
            Tree::Log => "log",
            Tree::State => "state",
            Tree::Snapshot => "snapshot",
            Tree::Shares => "shares",
            Tree::Meta => "meta",
        }
    }

    /// Stable number. It is part of the associated data of a record.
    pub fn number(self) -> u8 {
        self as u8
    }

    /// Position in [`Tree::ALL`].
    pub(crate) fn slot(self) -> usize {
        usize::from(self.number()).saturating_sub(1)
    }
}

impl fmt::Display for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
