//! Format versions, and the messages by which a cluster moves from one to the next.
//!
//! A format version names everything on which nodes must agree: the commands, the rules of `apply`, the layout of the state, and the
//! messages between nodes. A build behaves exactly like its predecessor until the log has switched to its format. Source: ADR 0058.

use std::fmt;

use crate::codec::{DecodeError, Reader, Writer};
use crate::ids::{ClusterId, NodeIndex};
use crate::layout::Field;
use crate::wire_layout;

/// A format version. Every cluster begins with [`Format::FOUNDING`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Format(pub u16);

impl Format {
    /// The format of release 0.1.0.
    pub const FIRST: Self = Self(1);
    /// Adds generations and app epochs.
    pub const GENERATIONS: Self = Self(2);
    /// The format of release 0.2.0. Open intents expire sooner, and have a compact encoding. Holders answer without a `go`. The state is
    /// hashed by pages, and its size is limited. Contracts on a chain can be the authority.
    pub const COMPACT_INTENTS: Self = Self(3);
    /// Every version of an object has its signed action in the state, and Joins answer the dealers' challenges (ADR 0073).
    pub const SIGNED_VERSIONS: Self = Self(4);
    /// The state counts the unerased shares of each past epoch.
    pub const OLD_SHARES: Self = Self(5);
    /// The same format. A new generation has root `enc`, and a policy may have minimum versions of files.
    pub const SEALED_FILES: Self = Self::OLD_SHARES;
    /// The format of a new or recovered cluster, and the oldest in which this build takes part. Older states are read only from backups.
    pub const FOUNDING: Self = Self::SIGNED_VERSIONS;
    /// The newest format that this build knows.
    pub const NEWEST: Self = Self::OLD_SHARES;
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Field for Format {
    fn write_field(&self, w: &mut Writer) {
        w.u16(self.0);
    }
    fn read_field(field: &'static str, r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.u16(field).map(Self)
    }
}

/// A node's statement of the newest format that its build knows: `i(2) ‖ in_force(2) ‖ serial(4) ‖ newest(2) ‖ sig(64)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Support {
    /// The author.
    pub index: NodeIndex,
    /// The cluster's format when the statement was made.
    pub in_force: Format,
    /// Counts the author's statements under `in_force`, from 1, so that none can be replayed.
    pub serial: u32,
    /// The newest format of the author's build.
    pub newest: Format,
    /// Ed25519 by the node key over [`Support::signed_bytes`].
    pub sig: [u8; 64],
}

impl Support {
    /// `"DKMS-V1-SUPPORT" ‖ cluster_id ‖ i ‖ in_force ‖ serial ‖ newest`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-SUPPORT");
        w.raw(&cluster_id.0).u16(self.index.0).u16(self.in_force.0).u32(self.serial).u16(self.newest.0);
        w.into_bytes()
    }
}

wire_layout! {
    Support, max 74;
    index as "i",
    in_force,
    serial,
    newest,
    sig,
}

/// A build that is older than its cluster. The operator must install a newer one; the cluster cannot go back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("BUILD_TOO_OLD: the cluster uses format {in_force}, and this build knows formats up to {newest}; install a newer release")]
pub struct TooOld {
    /// The cluster's format.
    pub in_force: Format,
    /// The newest format of the build.
    pub newest: Format,
}
