//! Collection of the partials of one release request, from one answer or several, until they combine into keys.
//!
//! Owns: decryption, the list of rejected partials.
//! Never: combines partials whose holders do not confirm the log head of the receipt.
//! Source: threshold.md §1.3, §2.7.

use std::collections::BTreeMap;

use dstack_audit::{AuditError, CommittedIntent, VouchedHead};
use dstack_protocol::NodeIndex;
use dstack_protocol::release::{Out, ReleaseRequest};
use dstack_sealed::SealedError;
use dstack_threshold::answer::{AnswerContext, RecipientKey, open_partial};
use dstack_threshold::combine::{AnswerGroup, CombineError, Combined, Combiner};
use dstack_threshold::decryption::VerifiedKey;
use dstack_threshold::keys::{TypedKey, derive};
use dstack_threshold::prf::Batch;

use crate::error::{BadPartial, BadPartialFault, ClientError};
use crate::pin::Pin;

/// Most sets of holders tried, over all sizes, before more partials are requested.
const SETS_TRIED_MAX: usize = 1500;

/// Partials of one request collected so far.
pub(crate) struct Collector<'a> {
    request: &'a ReleaseRequest,
    req_hash: [u8; 32],
    recipient: &'a RecipientKey,
    combiner: Combiner,
    bad: BTreeMap<NodeIndex, BadPartialFault>,
}

/// Result of adding an answer.
pub(crate) enum Collected {
    /// The keys, in the order of the key requests, and the holders whose partials were combined.
    Keys(Vec<TypedKey>, Vec<NodeIndex>),
    /// The partials do not combine yet. `pool`: holders with well-formed partials, of which some do not fit.
    Short { pool: Vec<NodeIndex>, source: CombineError },
    /// No holder confirms the log head of the receipt: whoever made the receipt is at fault.
    ReceiptContradicted(AuditError),
}

impl<'a> Collector<'a> {
    pub(crate) fn new(request: &'a ReleaseRequest, recipient: &'a RecipientKey, pin: &Pin) -> Result<Self, ClientError> {
        let failed = |source| ClientError::Partials { bad: Vec::new(), source };
        let combiner = match request.wrapped_key() {
            Some(wrapped) => VerifiedKey::verify(&wrapped).map_err(SealedError::from)?.into_combiner(),
            // The request was encoded and decoded before, so it has 1 to 16 key requests.
            None => Batch::of_request(request)
                .map_err(|_| CombineError::TooFew { have: 0, need: 0, culprits: Vec::new() })
                .and_then(|batch| Combiner::new(batch, pin.generation, &pin.pk_prf)),
        };
        let combiner = combiner.map_err(failed)?;
        Ok(Self { request, req_hash: request.req_hash(), recipient, combiner, bad: BTreeMap::new() })
    }

    /// Partials rejected so far.
    pub(crate) fn bad(&self) -> Vec<BadPartial> {
        self.bad.iter().map(|(index, fault)| BadPartial { index: *index, fault: fault.clone() }).collect()
    }

    /// Adds the partials of one answer, then tries to combine all collected so far.
    pub(crate) fn take(&mut self, outs: &[Out], committed: &CommittedIntent) -> Result<Collected, ClientError> {
        for (index, out) in outs.iter().enumerate() {
            let is_first = outs.iter().take(index).all(|earlier| earlier.index != out.index);
            if is_first {
                self.open(out);
            }
        }
        let groups = self.combiner.groups();
        let vouched =
            |group: &AnswerGroup| (group.pos, group.size, group.log_root) == (committed.pos(), committed.size(), *committed.log_root());
        let mut short = None;
        // Newest epoch first. Holders that still answer under an older one are not faulty; they are asked again.
        for (group, pool) in groups.iter().rev().filter(|(group, _)| vouched(group)) {
            match self.combine(group, pool) {
                Ok(combined) => return self.keys(group, pool, combined, committed),
                Err(source) => short = short.or_else(|| Some(Collected::Short { pool: pool.clone(), source })),
            }
        }
        if let Some(short) = short {
            return Ok(short);
        }
        let heads: Vec<VouchedHead> = groups.iter().flat_map(|(group, pool)| heads(group, pool)).collect();
        match committed.agrees_with(&heads) {
            Err(error @ AuditError::HolderDisagrees { .. }) => Ok(Collected::ReceiptContradicted(error)),
            // No partial was well formed.
            _ => Ok(Collected::Short { pool: Vec::new(), source: CombineError::TooFew { have: 0, need: 2, culprits: Vec::new() } }),
        }
    }

    fn open(&mut self, out: &Out) {
        let context = AnswerContext { cluster_id: &self.request.cluster_id, generation: self.request.generation, req_hash: &self.req_hash };
        let plain = match open_partial(out, &context, self.recipient) {
            Ok(plain) => plain,
            Err(error) => {
                self.bad.insert(out.index, BadPartialFault::Sealed(error));
                return;
            }
        };
        // Anyone can seal a partial in another holder's name. The earlier one led to no key, so the newer one replaces it.
        self.combiner.remove(out.index);
        match self.combiner.add(&plain) {
            Ok(_) => {
                self.bad.remove(&out.index);
            }
            Err(error) => {
                self.bad.insert(out.index, BadPartialFault::Evaluation(error.fault));
            }
        }
    }

    /// Combines the largest set of partials that leads to the pinned key. The threshold is neither known nor needed here: proofs and the
    /// pinned key decide (threshold.md §1.3), and more than `t` honest holders lead to the same key as `t`.
    fn combine(&self, group: &AnswerGroup, pool: &[NodeIndex]) -> Result<Combined, CombineError> {
        let mut worst = CombineError::TooFew { have: pool.len(), need: 2, culprits: Vec::new() };
        let mut tried = 0_usize;
        for size in (2..=pool.len()).rev() {
            match self.combiner.combine(group, u16::try_from(size).unwrap_or(u16::MAX), None) {
                Ok(combined) => return Ok(combined),
                Err(error) => {
                    if let CombineError::NoSet { failed_sets, .. } = &error {
                        tried = tried.saturating_add(failed_sets.len());
                    }
                    worst = error;
                }
            }
            if tried > SETS_TRIED_MAX {
                break;
            }
        }
        Err(worst)
    }

    fn keys(
        &mut self,
        group: &AnswerGroup,
        pool: &[NodeIndex],
        combined: Combined,
        committed: &CommittedIntent,
    ) -> Result<Collected, ClientError> {
        // threshold.md §2.7: `(pos, size, log_root)` equal those in all responses of Q. No key is used without a receipt.
        if let Err(error) = committed.agrees_with(&heads(group, &combined.used)) {
            return Ok(Collected::ReceiptContradicted(error));
        }
        for index in pool.iter().filter(|index| !combined.used.contains(index)) {
            self.bad.insert(*index, BadPartialFault::OffThePolynomial);
        }
        let key_requests = &self.request.key_requests;
        assert_eq!(combined.outputs.len(), key_requests.len(), "one output a key request, by the combiner's contract");
        let keys =
            key_requests.iter().zip(&combined.outputs).map(|(key_request, output)| derive(key_request, &self.request.app_id, output));
        Ok(Collected::Keys(keys.collect::<Result<_, _>>()?, combined.used))
    }
}

fn heads(group: &AnswerGroup, holders: &[NodeIndex]) -> Vec<VouchedHead> {
    let AnswerGroup { pos, size, log_root, .. } = *group;
    holders.iter().map(|holder| VouchedHead { holder: *holder, pos, size, log_root }).collect()
}
