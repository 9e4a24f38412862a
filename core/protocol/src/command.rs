//! Commands of the replicated log, and their outcomes.
//!
//! A command is the payload of a Raft entry, and contains public data only. Source: architecture.md §7.

use crate::adopt::Adopt;
use crate::ceremony::{Message, Open, Step};
use crate::chain::SignedView;
use crate::codec::{DecodeError, Reader, Wire, Writer};
use crate::collateral::Pin;
use crate::env::EnvAttempt;
use crate::generation::AppEpochProof;
use crate::governance::{ActionKind, Entry};
use crate::intent_batch::IntentBatch;
use crate::limits::{COLLATERAL_BYTES_MAX, COMMAND_BYTES_MAX, GENESIS_BYTES_MAX, INTENT_BATCH_MAX};
use crate::log::BeaconBody;
use crate::removal::RemovalProof;
use crate::renewal::Renewal;
use crate::roster::Retirement;
use crate::sign::{SignAsk, Signed};
use crate::upgrade::{Format, Support};

/// Input of the replicated state machine: `"DKMS-V1-CMD" ‖ version(1)=1 ‖ tag(1) ‖ body`, with tags from 1 in the order below.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Opens the log. The record's body is the genesis document alone, which contains the hash of the bundle.
    Genesis {
        /// Encoded genesis document.
        genesis: Vec<u8>,
        /// Collateral bundle.
        collateral: Vec<u8>,
    },
    /// Moves log time.
    Beacon(BeaconBody),
    /// Release intents, signed by the node that records them. Each makes one leaf, unless it is a duplicate or rate-limited.
    Intents(IntentBatch),
    /// Admission or ceremony message.
    Ceremony(Message),
    /// Opens an attempt of a ceremony.
    Open(Open),
    /// Advances or ends the open attempt.
    Step(Step),
    /// Governance entry.
    Governance(Entry),
    /// Marks a checkpoint position.
    Checkpoint,
    /// Replaces the collateral in force.
    Collateral(Pin),
    /// Requests a signature of a root.
    Sign(SignAsk),
    /// Stores a requested signature.
    Signed(Signed),
    /// Begins an attempt to compute an app's env public key.
    Env(EnvAttempt),
    /// Adds an app that only the webhook authority knows.
    Adopt(Adopt),
    /// Continues the log in the lineage with this id. The record's body is the [`crate::recovery::Recover`] document, which every node has.
    Recover([u8; 32]),
    /// Removes a seat from the signers.
    Retire(Retirement),
    /// States the newest format of a node's build.
    Support(Support),
    /// Switches to a format that all nodes know.
    Upgrade(Format),
    /// Records that an app has reached an epoch (ADR 0059).
    AppEpoch(AppEpochProof),
    /// Sets the blocks at which nodes ask the contracts (ADR 0069).
    View(SignedView),
    /// A governance entry that revokes nodes, with the proof that the others can go on (ADR 0075). Its record is that of the entry alone.
    Removal(Entry, RemovalProof),
    /// Replaces the signing keys of nodes (ADR 0076).
    Renew(Renewal),
}

impl Command {
    /// The first format whose builds can decode this command. Before the log has switched to it, newer builds must not decode it either.
    #[must_use]
    pub fn format(&self) -> Format {
        let is_of_generations = match self {
            Self::View(_) => return Format::COMPACT_INTENTS,
            Self::Governance(Entry::Propose { action, .. }) if action.kind == ActionKind::SetChain => return Format::COMPACT_INTENTS,
            Self::Governance(Entry::Propose { action, .. }) => action.kind == ActionKind::MoveApps,
            Self::Sign(ask) => ask.object.key().app_epoch() > 0,
            Self::Signed(signed) => signed.key.app_epoch() > 0,
            Self::Env(attempt) => attempt.app_epoch > 0,
            Self::AppEpoch(_) => true,
            _ => false,
        };
        if is_of_generations { Format::GENERATIONS } else { Format::FIRST }
    }
}

impl Wire for Command {
    const BYTES_MAX: usize = COMMAND_BYTES_MAX;

    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-CMD");
        match self {
            Self::Genesis { genesis, collateral } => w.u8(1).lp4(genesis).lp4(collateral),
            Self::Beacon(body) => w.u8(2).value(body),
            Self::Intents(batch) => w.u8(3).value(batch),
            Self::Ceremony(message) => w.u8(4).value(message),
            Self::Open(open) => w.u8(5).value(open),
            Self::Step(step) => w.u8(6).value(step),
            Self::Governance(entry) => w.u8(7).value(entry),
            Self::Checkpoint => w.u8(8),
            Self::Collateral(pin) => w.u8(9).value(pin),
            Self::Sign(ask) => w.u8(10).value(ask),
            Self::Signed(signed) => w.u8(11).value(signed),
            Self::Env(attempt) => w.u8(12).value(attempt),
            Self::Adopt(adopt) => w.u8(13).value(adopt),
            Self::Recover(lineage_id) => w.u8(14).raw(lineage_id),
            Self::Retire(retirement) => w.u8(15).value(retirement),
            Self::Support(support) => w.u8(16).value(support),
            Self::Upgrade(format) => w.u8(17).u16(format.0),
            Self::AppEpoch(proof) => w.u8(18).value(proof),
            Self::View(signed) => w.u8(19).value(signed),
            Self::Removal(entry, proof) => w.u8(20).value(entry).value(proof),
            Self::Renew(renewal) => w.u8(21).value(renewal),
        };
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-CMD")?;
        match r.u8("command")? {
            1 => Ok(Self::Genesis {
                genesis: r.lp4("genesis", GENESIS_BYTES_MAX)?.to_vec(),
                collateral: r.lp4("collateral", COLLATERAL_BYTES_MAX)?.to_vec(),
            }),
            2 => BeaconBody::read(r).map(Self::Beacon),
            3 => IntentBatch::read(r).map(Self::Intents),
            4 => Message::read(r).map(Self::Ceremony),
            5 => Open::read(r).map(Self::Open),
            6 => Step::read(r).map(Self::Step),
            7 => Entry::read(r).map(Self::Governance),
            8 => Ok(Self::Checkpoint),
            9 => Pin::read(r).map(Self::Collateral),
            10 => SignAsk::read(r).map(Self::Sign),
            11 => Signed::read(r).map(Self::Signed),
            12 => EnvAttempt::read(r).map(Self::Env),
            13 => Adopt::read(r).map(Self::Adopt),
            14 => r.array("lineage_id").map(Self::Recover),
            15 => Retirement::read(r).map(Self::Retire),
            16 => Support::read(r).map(Self::Support),
            17 => r.u16("format").map(Format).map(Self::Upgrade),
            18 => AppEpochProof::read(r).map(Self::AppEpoch),
            19 => SignedView::read(r).map(Self::View),
            20 => Ok(Self::Removal(Entry::read(r)?, RemovalProof::read(r)?)),
            21 => Renewal::read(r).map(Self::Renew),
            _ => Err(DecodeError::Field { field: "command", reason: "unknown command" }),
        }
    }
}

/// Result of one command, or of one intent of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outcome {
    /// Leaf number. A repeated intent or signing request gets the number of its first occurrence.
    pub pos: u64,
    /// 0 if the command was applied, else the refusal code.
    pub code: u16,
    /// Retry hint of a refusal, ms.
    pub retry_after_ms: u32,
}

/// Result of `apply` for the proposer: the outcomes, and the tree head after the entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandAnswer {
    /// In the order of the command; one unless it is a batch of intents.
    pub outcomes: Vec<Outcome>,
    /// Number of leaves after the entry.
    pub size: u64,
    /// Log root after the entry.
    pub log_root: [u8; 32],
}

impl Wire for CommandAnswer {
    const BYTES_MAX: usize = 128 + 14 * INTENT_BATCH_MAX;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-CMDANS").count2(self.outcomes.len());
        for outcome in &self.outcomes {
            w.u64(outcome.pos).u16(outcome.code).u32(outcome.retry_after_ms);
        }
        w.u64(self.size).raw(&self.log_root);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-CMDANS")?;
        let count = usize::from(r.u16("outcomes")?);
        Ok(Self {
            outcomes: r.list("outcomes", count, 14, |r| {
                Ok(Outcome { pos: r.u64("pos")?, code: r.u16("code")?, retry_after_ms: r.u32("retry_after_ms")? })
            })?,
            size: r.u64("size")?,
            log_root: r.array("log_root")?,
        })
    }
}
