//! Signed batches of release intents.
//!
//! The coordinator signs each batch. Its signature determines whose rate limit the intents count against and, in legacy and env-key mode,
//! which node combines the partials. Never: verifies the signature (`apply` does). Source: threshold.md §2.2, §2.4, §2.5; ADR 0032, 0033,
//! 0037.

use crate::codec::{DecodeError, Reader, Wire, Writer, sha256};
use crate::ids::{ClusterId, NodeIndex};
use crate::limits::{COMMAND_BYTES_MAX, INTENT_BATCH_MAX};
use crate::release::{Intent, Mode};

/// A batch of intents, with one signature for all of them.
///
/// `"DKMS-V1-COORDINATED" ‖ version(1)=1 ‖ i(2) ‖ sig(64) ‖ count(2) ‖ { lp(Intent) }* ‖ { statement_id(32) }*`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IntentBatch {
    /// The node that signs the batch, and combines the partials in legacy and env-key mode.
    pub coordinator: NodeIndex,
    /// Ed25519 by its node key over [`BatchSignature::signed_bytes`].
    pub sig: [u8; 64],
    /// 1 to 256 intents, of any mode.
    pub intents: Vec<Intent>,
    /// [`statement_id`](crate::binding::statement_id) of the evidence for each intent in legacy or env-key mode, in their order. Env-key
    /// mode has no evidence and uses 32 zero bytes.
    pub statements: Vec<[u8; 32]>,
}

impl IntentBatch {
    /// The signature with the fields that it covers, as the audit log stores it.
    #[must_use]
    pub fn signature(&self) -> BatchSignature {
        self.signature_over(&self.intent_ids())
    }

    /// The id of each intent.
    #[must_use]
    pub fn intent_ids(&self) -> Vec<[u8; 32]> {
        self.intents.iter().map(Intent::id).collect()
    }

    /// As [`Self::signature`], for a caller that has the result of [`Self::intent_ids`].
    #[must_use]
    pub fn signature_over(&self, ids: &[[u8; 32]]) -> BatchSignature {
        let ids_of = |named| self.intents.iter().zip(ids).filter(move |(intent, _)| is_named(intent) == named).map(|(_, id)| *id);
        let named = ids_of(true).zip(self.named()).map(|(intent_id, (_, statement_id))| Named { intent_id, statement_id });
        let of_clients: Vec<[u8; 32]> = ids_of(false).collect();
        let of_clients = sha256(&of_clients.iter().map(<[u8; 32]>::as_slice).collect::<Vec<_>>());
        BatchSignature { coordinator: self.coordinator, named: named.collect(), of_clients, sig: self.sig }
    }

    /// Intents in legacy and env-key mode, each with its statement id.
    fn named(&self) -> impl Iterator<Item = (&Intent, [u8; 32])> {
        let statements = self.statements.iter().copied().chain(std::iter::repeat([0; 32]));
        self.intents.iter().filter(|intent| is_named(intent)).zip(statements)
    }
}

/// Whether the intent names a node as its combiner.
fn is_named(intent: &Intent) -> bool {
    intent.mode != Mode::Client
}

/// Writes `count(2) ‖ { lp(Intent) }*`.
fn write_intents(w: &mut Writer, intents: &[Intent]) {
    w.count2(intents.len());
    for intent in intents {
        w.lp(&intent.encode());
    }
}

/// Reads `count(2) ‖ { lp(Intent) }*`, 1 to 256 of them.
fn read_intents(r: &mut Reader<'_>) -> Result<Vec<Intent>, DecodeError> {
    let count = counted("intents", r)?;
    r.list("intents", count, 2, |r| Intent::decode(r.lp("intent", Intent::BYTES_MAX)?))
}

fn counted(field: &'static str, r: &mut Reader<'_>) -> Result<usize, DecodeError> {
    let count = usize::from(r.u16(field)?);
    if count == 0 || count > INTENT_BATCH_MAX {
        return Err(DecodeError::TooLong { field, max: INTENT_BATCH_MAX, got: count });
    }
    Ok(count)
}

impl Wire for IntentBatch {
    const BYTES_MAX: usize = COMMAND_BYTES_MAX;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-COORDINATED").u16(self.coordinator.0).raw(&self.sig);
        write_intents(w, &self.intents);
        for (_, statement_id) in self.named() {
            w.raw(&statement_id);
        }
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-COORDINATED")?;
        let (coordinator, sig, intents) = (NodeIndex::read("i", r)?, r.array("sig")?, read_intents(r)?);
        let count = intents.iter().filter(|intent| is_named(intent)).count();
        let statements = r.list("statements", count, 32, |r| r.array("statement_id"))?;
        Ok(Self { coordinator, sig, intents, statements })
    }
}

/// The coordinator's signature over a batch. It is the body of the record that precedes those of the intents.
///
/// `"DKMS-V1-COORD" ‖ version(1)=1 ‖ i(2) ‖ count(2) ‖ { intent_id(32) ‖ statement_id(32) }* ‖ of_clients(32) ‖ sig(64)`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchSignature {
    /// The signing node.
    pub coordinator: NodeIndex,
    /// The batch's intents in legacy and env-key mode, including refused and repeated ones.
    pub named: Vec<Named>,
    /// SHA-256 of the concatenated ids of the batch's intents in client mode, which also count against the coordinator's rate limit.
    pub of_clients: [u8; 32],
    /// Ed25519 by its node key.
    pub sig: [u8; 64],
}

/// Reference to an intent whose partials the coordinator combines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Named {
    /// [`Intent::id`] of the intent.
    pub intent_id: [u8; 32],
    /// Identifies the evidence independently of its encoding. The state records when it first appeared (threshold.md §2.4).
    pub statement_id: [u8; 32],
}

impl BatchSignature {
    /// `"DKMS-V1-COORDMSG" ‖ cluster_id(32) ‖ i(2) ‖ count(2) ‖ { intent_id(32) ‖ statement_id(32) }* ‖ of_clients(32)`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-COORDMSG");
        w.raw(&cluster_id.0);
        self.write_named(&mut w);
        w.into_bytes()
    }

    fn write_named(&self, w: &mut Writer) {
        w.u16(self.coordinator.0).count2(self.named.len());
        for named in &self.named {
            w.raw(&named.intent_id).raw(&named.statement_id);
        }
        w.raw(&self.of_clients);
    }
}

impl Wire for BatchSignature {
    const BYTES_MAX: usize = 128 + 64 * INTENT_BATCH_MAX;
    fn write(&self, w: &mut Writer) {
        w.label_v1("DKMS-V1-COORD");
        self.write_named(w);
        w.raw(&self.sig);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        r.label_v1("DKMS-V1-COORD")?;
        let coordinator = NodeIndex::read("i", r)?;
        let count = counted("named", r)?;
        let one = |r: &mut Reader<'_>| Ok(Named { intent_id: r.array("intent_id")?, statement_id: r.array("statement_id")? });
        let named = r.list("named", count, 64, one)?;
        Ok(Self { coordinator, named, of_clients: r.array("of_clients")?, sig: r.array("sig")? })
    }
}
