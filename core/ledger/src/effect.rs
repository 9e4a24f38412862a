//! Local effects of an applied command.
//!
//! Effects are not part of the replicated state. A node that misses one can read what it needs from the state.

use dstack_protocol::log::{Head, RecordKind};
use dstack_protocol::receipt::Receipt;
use dstack_protocol::upgrade::TooOld;
use dstack_protocol::{RefusalCode, UnixMillis};

use crate::commands::signature::Replaced;

/// A task or notification for this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Sign this tree head and send the signature to all nodes.
    HeadDue(Head),
    /// The receipts of newly recorded intents, in the order of their leaves.
    IntentsRecorded(Vec<Receipt>),
    BeaconApplied {
        pos: u64,
        /// The new log time.
        log_time: UnixMillis,
    },
    /// A command of that kind changed the state; observers should read it again.
    Changed(RecordKind),
    /// A governance action began to wait for its timelock; the node counts from here with its monotonic clock.
    TimelockStarted([u8; 16]),
    /// An alarm: an app's key was replaced, by its own claim or by another node's release.
    AppKeyReplaced(Replaced),
    /// The cluster has switched to a format that this build does not know. Nothing is applied any more, and the node must stop.
    TooOld(TooOld),
    /// A command was rejected.
    Rejected { kind: RecordKind, code: RefusalCode },
}
