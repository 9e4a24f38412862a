//! History of one run: everything that the simulator or the harness did and observed, in order.
//!
//! An observer may miss events of nodes, but never invents one. It records no observation of the lying node, and no secret.

use std::collections::BTreeSet;

use dstack_protocol::log::{CosignedTreeHead, Record};
use dstack_protocol::release::Mode;
use dstack_protocol::{AppId, Epoch, Generation, NodeIndex, RefusalCode, RootTag, Seat, UnixMillis};

/// SHA-256 of something that is only compared.
pub type Digest = [u8; 32];

#[derive(Debug, Clone)]
pub struct History {
    /// One line that describes the run.
    pub title: String,
    /// The command that repeats the run.
    pub command: String,
    /// The seats of the genesis document are numbered from 1 to `nodes`. Rosters may add others.
    pub nodes: u16,
    /// The threshold of the genesis document.
    pub threshold: u16,
    pub liar: Option<Seat>,
    /// The true time at `at_ms` 0.
    pub began: UnixMillis,
    /// In the order of observation, which also decides between events of the same millisecond.
    pub events: Vec<Timed>,
}

#[derive(Debug, Clone)]
pub struct Timed {
    pub at_ms: u64,
    pub event: Event,
}

#[derive(Debug, Clone)]
pub enum Event {
    /// A fault or an attack begins. `id` is unique within the run.
    Fault {
        id: u64,
        name: &'static str,
        nodes: Vec<Seat>,
        detail: String,
    },
    /// The fault had an effect: it dropped a message, failed a write, or ended a running process. It counts once.
    Hit {
        id: u64,
    },
    Healed {
        id: u64,
    },
    /// The last fault has ended, and `t` shares survive. Calls that begin `grace_ms` later must be served.
    Calm {
        grace_ms: u64,
    },
    /// The liar was elected and sends different logs to its followers from here on. Raft does not tolerate that (architecture.md §2).
    Equivocation,
    /// All nodes are gone. New ones continue from an export, with a Raft log of their own.
    Recovery,
    /// An attack achieved what it must not.
    Breach {
        attack: &'static str,
        detail: String,
    },

    /// A process starts. Without `kept_records` its disk is empty, unreadable or an older copy.
    Started {
        node: Seat,
        kept_records: bool,
    },
    Stopped {
        node: Seat,
        cause: StopCause,
    },
    /// From here on the node's wall clock differs from the true time by this much. It starts at 0.
    Clock {
        node: Seat,
        offset_ms: i64,
    },
    /// A sample of Raft's state in memory; the positions are Raft indices.
    Status {
        node: Seat,
        term: u64,
        is_leader: bool,
        committed: u64,
        applied: u64,
    },
    /// The node told `leader` that it has its vote, or that it follows it. This must survive a restart.
    Voted {
        node: Seat,
        term: u64,
        leader: Seat,
    },
    /// The node started with this vote on its disk; term 0 if there is none.
    VoteLoaded {
        node: Seat,
        term: u64,
        leader: Seat,
    },
    /// A leaf of the node's audit log. It may be observed repeatedly, and long after it was applied. Snapshots leave gaps.
    Leaf {
        node: Seat,
        record: Record,
        body: Vec<u8>,
    },
    /// The node's replicated state after the Raft entry `index`.
    State {
        node: Seat,
        index: u64,
        digest: Digest,
    },
    /// The node accepts this tree head as cosigned by a quorum.
    Cosigned {
        node: Seat,
        head: CosignedTreeHead,
    },
    /// A root is in force at the node.
    Root {
        node: Seat,
        generation: Generation,
        root: RootTag,
        epoch: Epoch,
        threshold: u16,
        public_key: Vec<u8>,
        holders: BTreeSet<NodeIndex>,
    },
    /// The node has put its shares of root `prf` into use, of each generation. An observer that records erasures records all of these.
    ShareInUse {
        node: Seat,
        epoch: Epoch,
    },
    /// The node itself has removed a share from its memory or its disk.
    ShareErased {
        node: Seat,
        epoch: Epoch,
    },
    /// More than `t` honest nodes have run since the last fault, but the shares or the seat of this one are not in order.
    Unrepaired {
        node: Seat,
        detail: String,
    },
    /// A holder of `root` that has lost neither its disk nor its sealing key has no share of it.
    ShareMissing {
        node: Seat,
        root: RootTag,
    },
    /// The node gave out a partial for the intent.
    Partial {
        node: Seat,
        intent_id: Digest,
    },
    /// A line of the node's log, for the reader. No rule depends on it.
    Logged {
        node: Seat,
        text: String,
    },

    /// A client begins an operation. `op` is unique within the run; `node` is `None` if the client chooses among the nodes.
    Called {
        op: u64,
        node: Option<Seat>,
        call: Call,
    },
    /// One attempt of the operation failed, and the client tries again.
    Retried {
        op: u64,
        code: String,
    },
    Returned {
        op: u64,
        answer: Answer,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopCause {
    /// A fault or the end of the run stopped it.
    Killed,
    /// It stopped by itself after an injected disk error.
    BadDisk,
    /// It stopped by itself on the proof of a fork.
    Fork(String),
    /// It stopped by itself for another reason, could not start, or panicked.
    Itself(String),
}

#[derive(Debug, Clone)]
pub enum Call {
    /// Proposes, exactly once, a command whose leaf has this `body_hash`. Governance entries are such writes.
    Write { what: &'static str, body_hash: Digest },
    /// A linearizable read.
    Read,
    /// A key request that the app's policy allows unless the app is revoked. Only a client-mode request knows its intent beforehand.
    Release { app: AppId, mode: Mode, intent_id: Option<Digest> },
}

impl Call {
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Write { what, .. } => what,
            Self::Read => "read",
            Self::Release { mode: Mode::Client, .. } => "client-mode release",
            Self::Release { mode: Mode::Legacy, .. } => "legacy-mode release",
            Self::Release { mode: Mode::Env, .. } => "env-key release",
        }
    }
}

#[derive(Debug, Clone)]
pub enum Answer {
    /// The leaf of the command, and the outcome of `apply`: 0 or the number of a refusal code.
    Written { pos: u64, outcome: u16 },
    /// The number of leaves that a read saw.
    Size(u64),
    /// The version of an app's policy that a read saw, and whether the app was revoked.
    Policy { app: AppId, version: u64, revoked: bool },
    /// A legacy-mode guest on the wire gets keys without a receipt.
    Keys { keys: Vec<Key>, receipt: Option<Receipt> },
    /// A refusal, or no answer. `code` is the name of a `RefusalCode`, or another upper-case word. A write may still take effect.
    Failed { code: String, detail: String },
}

impl Answer {
    pub(crate) fn is_refusal_as_revoked(&self) -> bool {
        matches!(self, Self::Failed { code, .. } if code == RefusalCode::AppRevoked.text())
    }
}

#[derive(Debug, Clone)]
pub struct Key {
    /// Class, context and generation. Together with the app they determine the key.
    pub name: String,
    pub digest: Digest,
}

/// The basis of a release, as far as its receiver knows it.
#[derive(Debug, Clone)]
pub struct Receipt {
    pub intent_id: Digest,
    /// The leaf of the intent, and the size and root of a log that includes it.
    pub pos: u64,
    pub size: u64,
    pub log_root: Digest,
    /// Holder and epoch of each combined partial; empty if the observer did not see them.
    pub partials: Vec<(NodeIndex, Epoch)>,
}
