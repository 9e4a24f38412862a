//! Effects of an applied command on this node: heads to sign, receipts to deliver, alarms.
//!
//! Never: part of the replicated state. A node that misses one loses nothing that the state does not tell.

use dstack_protocol::log::{Head, RecordKind};
use dstack_protocol::receipt::Receipt;
use dstack_protocol::{RefusalCode, UnixMillis};

use crate::commands::signature::Replaced;

/// What this node must do, or may want to know, after a command was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Sign this head and push the signature to all nodes.
    HeadDue(Head),
    /// Intents were recorded: their receipts, in the order of their leaves.
    IntentsRecorded(Vec<Receipt>),
    /// A beacon was applied.
    BeaconApplied {
        /// Its leaf number.
        pos: u64,
        /// Log time it set.
        log_time: UnixMillis,
    },
    /// Something of that kind changed: who acts on it looks at the state.
    Changed(RecordKind),
    /// A governance action began to wait for its timelock; the node counts from here with its monotonic clock.
    TimelockStarted([u8; 16]),
    /// An app's key was replaced by the app's own claim. An alarm.
    AppKeyReplaced(Replaced),
    /// A command was rejected.
    Rejected {
        /// What it was.
        kind: RecordKind,
        /// Why.
        code: RefusalCode,
    },
}
