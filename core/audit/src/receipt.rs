//! Receipts: inclusion proofs that a release intent is recorded in the audit log.
//!
//! Owns: their creation and verification, and their comparison with the log heads that share holders report. A receipt does not prove that a
//! key was released: an intent means "may have been released". Source: threshold.md §2.7.

use dstack_protocol::log::{Record, RecordKind, body_hash};
use dstack_protocol::receipt::Receipt;
use dstack_protocol::release::Intent;
use dstack_protocol::{NodeIndex, Wire};

use crate::error::AuditError;
use crate::merkle_nodes::MerkleNodes;
use crate::proof::{inclusion_proof, root_at, verify_inclusion};
use crate::tree::{Hash, leaf_hash};

/// Creates the receipt of a recorded intent for the log of `size` leaves.
///
/// # Errors
/// [`AuditError::OutOfTree`] or [`AuditError::MissingNode`] from the tree; [`AuditError::NotTheRecord`] if `record` is of another intent.
pub fn make_receipt(intent: Intent, record: Record, nodes: &impl MerkleNodes, size: u64) -> Result<Receipt, AuditError> {
    records_intent(&record, &intent)?;
    Ok(Receipt {
        generation: intent.generation,
        path: inclusion_proof(nodes, record.pos, size)?,
        log_root: root_at(nodes, size)?,
        intent,
        record,
        size,
    })
}

/// Log head that a share holder reports inside its partial. Nobody else can produce such a partial, so the holder vouches for the head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VouchedHead {
    pub holder: NodeIndex,
    /// Position of the intent in the log.
    pub pos: u64,
    /// Log size at the end of the Raft entry that contains the intent.
    pub size: u64,
    /// Log root at that size.
    pub log_root: Hash,
}

/// Proof value: the intent is in the log at this position. Its only constructor is [`verify_receipt`].
#[derive(Debug, PartialEq, Eq)]
pub struct CommittedIntent {
    intent_id: [u8; 32],
    record: Record,
    size: u64,
    log_root: Hash,
}

/// Verifies a receipt. `own` is the intent that the caller computed from its own request.
///
/// # Errors
/// [`AuditError::OtherIntent`], [`AuditError::NotTheRecord`], or an error of [`verify_inclusion`].
pub fn verify_receipt(receipt: &Receipt, own: &Intent) -> Result<CommittedIntent, AuditError> {
    // threshold.md §2.7: the Intent equals the verifier's own (the generation is in both the receipt and the intent), …
    if receipt.intent != *own || receipt.generation != own.generation {
        return Err(AuditError::OtherIntent);
    }
    // … the record has kind 0x03, outcome 0 and the Intent's body_hash, …
    records_intent(&receipt.record, own)?;
    // … and the RFC 6962 inclusion proof leads to `log_root` at `size`.
    let leaf = leaf_hash(&receipt.record.encode());
    verify_inclusion(&leaf, receipt.record.pos, receipt.size, &receipt.path, &receipt.log_root)?;
    Ok(CommittedIntent { intent_id: own.id(), record: receipt.record, size: receipt.size, log_root: receipt.log_root })
}

impl CommittedIntent {
    /// SHA-256 of the encoded intent.
    #[must_use]
    pub fn intent_id(&self) -> &[u8; 32] {
        &self.intent_id
    }

    /// The log record of the intent.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Position of the intent in the log.
    #[must_use]
    pub fn pos(&self) -> u64 {
        self.record.pos
    }

    /// Log size of the inclusion proof.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Log root at that size.
    #[must_use]
    pub fn log_root(&self) -> &Hash {
        &self.log_root
    }

    /// Checks that **all** holders whose partials are combined report this position, size and root.
    ///
    /// A combination uses `t` partials. With fewer than `t` faulty holders at least one report comes from an honest one, so callers must not use
    /// a key before this check has passed.
    ///
    /// # Errors
    /// [`AuditError::NoVouchers`] for an empty list; [`AuditError::HolderDisagrees`] names every holder that reports another head.
    pub fn agrees_with(&self, vouched: &[VouchedHead]) -> Result<(), AuditError> {
        if vouched.is_empty() {
            return Err(AuditError::NoVouchers);
        }
        let same = |head: &VouchedHead| head.pos == self.pos() && head.size == self.size && head.log_root == self.log_root;
        let holders: Vec<NodeIndex> = vouched.iter().filter(|head| !same(head)).map(|head| head.holder).collect();
        if holders.is_empty() { Ok(()) } else { Err(AuditError::HolderDisagrees { holders }) }
    }
}

/// Checks that `record` is the record of this intent, and that the intent was applied.
fn records_intent(record: &Record, intent: &Intent) -> Result<(), AuditError> {
    let wrong = |field| Err(AuditError::NotTheRecord { pos: record.pos, field });
    if record.kind != RecordKind::Intent {
        return wrong("kind");
    }
    if record.outcome != 0 {
        return wrong("outcome");
    }
    if record.body_hash != body_hash(RecordKind::Intent, &intent.encode()) {
        return wrong("body_hash");
    }
    Ok(())
}
