//! Verification and combination of partials into PRF outputs.
//!
//! Only `PK_prf` of the generation is trusted; the holders' keys, the epoch and the threshold are not. An invalid partial is dropped and
//! its holder reported.
//!
//! Never: verifies a receipt; the caller first checks the group's `(pos, size, log_root)` against it (threshold.md §2.7).
//! Source: threshold.md §1.3, whose step numbers are used below.

use std::collections::BTreeMap;

use curve25519_dalek::ristretto::RistrettoPoint;
use dstack_protocol::codec::Writer;
use dstack_protocol::limits::NODES_MAX;
use dstack_protocol::release::PartialPlain;
use dstack_protocol::{Epoch, Generation, NodeIndex};
use dstack_secret::Secret;
use sha2::{Digest as _, Sha512};
use zeroize::Zeroize as _;

use crate::dleq::{self, Proof, Statement};
use crate::group::{Group as _, Ristretto255};
use crate::prf::Batch;
use crate::shamir::lagrange_at_zero;

/// Limit on the sets of holders that are tried. It covers all sets of 5 out of 13.
pub const SETS_TRIED_MAX: usize = 1287;

/// An invalid partial. Its holder, or a relay that forged it, is at fault: drop it, report it and ask another holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("partial of holder {index}: {fault}")]
pub struct PartialError {
    /// The holder that the partial names as its author.
    pub index: NodeIndex,
    pub fault: PartialFault,
}

/// The defect of an invalid partial.
#[non_exhaustive]
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PartialFault {
    /// Index 0 or one that belongs to operators.
    #[error("not a node index")]
    Index,
    /// A second answer of one holder, or more answers than a cluster has nodes.
    #[error("answered already")]
    Again,
    /// It answers for another generation of the root.
    #[error("generation {got}, asked for {want}")]
    Generation { want: Generation, got: Generation },
    /// The number of elements differs from the number of inputs.
    #[error("{got} elements for {want} inputs")]
    Count { want: usize, got: usize },
    /// An element or scalar is not canonical, or is the identity.
    #[error("element or scalar is not canonical")]
    Encoding,
    /// The proof does not verify.
    #[error("proof fails")]
    Proof,
}

/// Failure to combine partials.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CombineError {
    /// `PK_prf` is not a group element. The pin is at fault.
    #[error("the pinned public key is no group element")]
    PublicKey,
    /// The threshold is below 2.
    #[error("threshold {0} is below 2")]
    Threshold(u16),
    /// There are too few usable partials: ask more holders.
    #[error("{have} usable partials of this group, {need} needed")]
    TooFew {
        /// Usable partials of the group.
        have: usize,
        need: usize,
        /// Holders whose verification key differs from the one in the log.
        culprits: Vec<NodeIndex>,
    },
    /// No set of `t` holders interpolates to `PK_prf`, so a holder is faulty or `t` is wrong. Ask more holders, or get the verification
    /// keys from the log.
    #[error("none of {} sets of holders leads to the public key", .failed_sets.len())]
    NoSet {
        /// The sets that were tried.
        failed_sets: Vec<Vec<NodeIndex>>,
        /// Holders whose verification key differs from the one in the log.
        culprits: Vec<NodeIndex>,
    },
    /// An output is the identity, which has negligible probability for inputs hashed to the group.
    #[error("an output is the identity")]
    Identity,
}

impl CombineError {
    /// Holders that are proven wrong.
    #[must_use]
    pub fn culprits(&self) -> &[NodeIndex] {
        match self {
            Self::TooFew { culprits, .. } | Self::NoSet { culprits, .. } => culprits,
            Self::PublicKey | Self::Threshold(_) | Self::Identity => &[],
        }
    }
}

/// The fields on which partials must agree in order to be combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AnswerGroup {
    /// Epoch of the shares.
    pub epoch: Epoch,
    /// Leaf number of the intent.
    pub pos: u64,
    /// Log size at the end of the intent's entry.
    pub size: u64,
    /// Log root at that size.
    pub log_root: [u8; 32],
}

/// A PRF output `Z` of 64 secret bytes; [`derive`](crate::keys::derive) makes a key of it.
pub struct PrfOutput {
    pub(crate) z: Secret<64>,
}

impl PrfOutput {
    /// Lends the 64 bytes.
    pub fn expose<T>(&self, use_it: impl FnOnce(&[u8; 64]) -> T) -> T {
        self.z.expose(use_it)
    }
}

/// A successful combination.
pub struct Combined {
    /// One output for each input, in the batch's order.
    pub outputs: Vec<PrfOutput>,
    /// The holders whose partials were used.
    pub used: Vec<NodeIndex>,
    /// Sets that did not interpolate to `PK_prf`. Each has at least one faulty member.
    pub failed_sets: Vec<Vec<NodeIndex>>,
    /// Holders that were dropped because their verification key differs from the one in the log.
    pub culprits: Vec<NodeIndex>,
}

struct Accepted {
    group: AnswerGroup,
    vk: RistrettoPoint,
    vk_encoded: [u8; 32],
    elements: Vec<RistrettoPoint>,
}

impl Drop for Accepted {
    fn drop(&mut self) {
        self.elements.zeroize();
    }
}

/// Collects verified partials of one batch and combines them.
pub struct Combiner {
    batch: Batch,
    generation: Generation,
    public_key: RistrettoPoint,
    accepted: BTreeMap<NodeIndex, Accepted>,
}

impl Combiner {
    /// A combiner for `batch`. `pk_prf`: the pinned public key of `generation`, the only thing that is trusted.
    ///
    /// # Errors
    /// [`CombineError::PublicKey`].
    pub fn new(batch: Batch, generation: Generation, pk_prf: &[u8; 32]) -> Result<Self, CombineError> {
        let public_key = Ristretto255::decode(pk_prf).ok_or(CombineError::PublicKey)?;
        Ok(Self { batch, generation, public_key, accepted: BTreeMap::new() })
    }

    /// Steps 1 and 3: accepts a decrypted partial if it is well-formed and its proof verifies. Returns its group.
    ///
    /// # Errors
    /// [`PartialError`] names the holder; nothing is kept of a refused answer.
    pub fn add(&mut self, plain: &PartialPlain) -> Result<AnswerGroup, PartialError> {
        let fail = |fault| PartialError { index: plain.index, fault };
        if plain.index.0 == 0 || plain.index.0 >= 0x8000 {
            return Err(fail(PartialFault::Index));
        }
        if self.accepted.contains_key(&plain.index) || self.accepted.len() >= NODES_MAX {
            return Err(fail(PartialFault::Again));
        }
        if plain.generation != self.generation {
            let fault = PartialFault::Generation { want: self.generation, got: plain.generation };
            return Err(fail(fault));
        }
        if plain.elements.len() != self.batch.len() {
            let fault = PartialFault::Count { want: self.batch.len(), got: plain.elements.len() };
            return Err(fail(fault));
        }
        // Step 1: `decode` refuses non-canonical elements and the identity.
        let vk = Ristretto255::decode(&plain.vk).ok_or(fail(PartialFault::Encoding))?;
        let group = AnswerGroup { epoch: plain.epoch, pos: plain.pos, size: plain.size, log_root: plain.log_root };
        // Allocate once, because growing would leave copies of the elements in freed memory.
        let mut accepted = Accepted { group, vk, vk_encoded: plain.vk, elements: Vec::with_capacity(plain.elements.len()) };
        for bytes in plain.elements.iter() {
            accepted.elements.push(Ristretto255::decode(bytes).ok_or(fail(PartialFault::Encoding))?);
        }
        let proof = Proof::decode(&plain.c, &plain.s).ok_or(fail(PartialFault::Encoding))?;
        // Step 3: verify each response separately.
        let statement = Statement {
            b: &accepted.vk,
            c: self.batch.points(),
            d: &accepted.elements,
            b_bytes: &plain.vk,
            c_bytes: self.batch.encoded(),
            d_bytes: &plain.elements,
        };
        if !dleq::verify_statement(statement, &proof) {
            return Err(fail(PartialFault::Proof));
        }
        self.accepted.insert(plain.index, accepted);
        Ok(group)
    }

    /// Removes a holder's partial, so that it can be asked again. Anyone can make a valid proof in another holder's name, and only the
    /// combination reveals that.
    pub fn remove(&mut self, index: NodeIndex) {
        self.accepted.remove(&index);
    }

    /// Step 2: the groups that answers fall into, with their holders.
    #[must_use]
    pub fn groups(&self) -> BTreeMap<AnswerGroup, Vec<NodeIndex>> {
        let mut groups: BTreeMap<AnswerGroup, Vec<NodeIndex>> = BTreeMap::new();
        for (index, accepted) in &self.accepted {
            groups.entry(accepted.group).or_default().push(*index);
        }
        groups
    }

    /// Steps 4 to 6 over the partials of `group`, which the caller has checked against the receipt.
    ///
    /// `threshold` is a hint: a wrong one only makes the search fail. `certified` holds the epoch's verification keys from the log, if
    /// available. They identify faulty holders at once, so the first set succeeds.
    ///
    /// # Errors
    /// [`CombineError::TooFew`] if more partials are needed; [`CombineError::NoSet`] if a holder is faulty.
    pub fn combine(
        &self,
        group: &AnswerGroup,
        threshold: u16,
        certified: Option<&BTreeMap<NodeIndex, [u8; 32]>>,
    ) -> Result<Combined, CombineError> {
        if threshold < 2 {
            return Err(CombineError::Threshold(threshold));
        }
        let need = usize::from(threshold);
        let mut culprits = Vec::new();
        let mut members: Vec<(NodeIndex, &Accepted)> = Vec::new();
        for (index, accepted) in self.accepted.iter().filter(|(_, a)| a.group == *group) {
            let honest = certified.is_none_or(|keys| keys.get(index) == Some(&accepted.vk_encoded));
            if honest {
                members.push((*index, accepted));
            } else {
                culprits.push(*index);
            }
        }
        if members.len() < need {
            return Err(CombineError::TooFew { have: members.len(), need, culprits });
        }

        let mut failed_sets = Vec::new();
        let mut sets = Subsets::new(members.len(), need);
        while let Some(places) = sets.next() {
            if failed_sets.len() >= SETS_TRIED_MAX {
                break;
            }
            let set: Vec<(NodeIndex, &Accepted)> = places.iter().filter_map(|place| members.get(*place)).copied().collect();
            let used: Vec<NodeIndex> = set.iter().map(|(index, _)| *index).collect();
            let weights = lagrange_at_zero::<Ristretto255>(&used).expect("indices are distinct and not 0");
            let keys: Vec<RistrettoPoint> = set.iter().map(|(_, a)| a.vk).collect();
            // Step 4: Σ λ_i·VK_i == PK_prf. With step 3 this implies Y_j = s·P_j.
            if Ristretto255::sum_of_products_public(&weights, &keys) != self.public_key {
                failed_sets.push(used);
                continue;
            }
            let outputs = self
                .batch
                .inputs()
                .iter()
                .enumerate()
                .map(|(j, input)| {
                    let mut partials: Vec<RistrettoPoint> = set.iter().filter_map(|(_, a)| a.elements.get(j)).copied().collect();
                    let mut y = Ristretto255::sum_of_products_public(&weights, &partials);
                    partials.zeroize();
                    let output = finalize(input, &y);
                    y.zeroize();
                    output
                })
                .collect::<Option<Vec<_>>>()
                .ok_or(CombineError::Identity)?;
            return Ok(Combined { outputs, used, failed_sets, culprits });
        }
        Err(CombineError::NoSet { failed_sets, culprits })
    }
}

/// Step 6: `Z = SHA-512(lp(x) ‖ lp(enc(Y)) ‖ "Finalize")`; `None` for the identity (step 5).
pub(crate) fn finalize(input: &[u8], y: &RistrettoPoint) -> Option<PrfOutput> {
    if *y == Ristretto255::identity() {
        return None;
    }
    let mut encoded = Ristretto255::encode(y);
    let mut head = Writer::default();
    head.lp(input).u16(32);
    let z = Secret::from_fn(|z| {
        let mut hash = Sha512::new();
        hash.update(head.into_bytes());
        hash.update(encoded);
        hash.update(b"Finalize");
        hash.finalize_into(z.into());
    });
    encoded.zeroize();
    Some(PrfOutput { z })
}

/// Subsets of `0..n` with `k` elements in lexicographic order.
struct Subsets {
    n: usize,
    places: Vec<usize>,
    started: bool,
}

impl Subsets {
    fn new(n: usize, k: usize) -> Self {
        Self { n, places: (0..k).collect(), started: false }
    }

    fn next(&mut self) -> Option<&[usize]> {
        if !self.started {
            self.started = true;
            return (self.places.len() <= self.n).then_some(self.places.as_slice());
        }
        // Advance the last position that can move, and reset those after it.
        let k = self.places.len();
        let slack = self.n.checked_sub(k)?;
        let (moved, value) =
            self.places.iter().enumerate().rev().find(|(at, value)| **value < slack + at).map(|(at, value)| (at, *value))?;
        for (offset, place) in self.places.iter_mut().skip(moved).enumerate() {
            *place = value + 1 + offset;
        }
        Some(&self.places)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subsets_are_complete_and_distinct() {
        for (n, k, count) in [(3, 2, 3), (5, 3, 10), (9, 5, 126), (4, 4, 1), (3, 4, 0)] {
            let mut subsets = Subsets::new(n, k);
            let mut seen = std::collections::BTreeSet::new();
            while let Some(set) = subsets.next() {
                assert!(set.windows(2).all(|w| w[0] < w[1]) && set.iter().all(|p| *p < n));
                assert!(seen.insert(set.to_vec()));
            }
            assert_eq!(seen.len(), count, "{k} of {n}");
        }
    }

    #[test]
    fn the_identity_has_no_output() {
        assert!(finalize(b"x", &Ristretto255::identity()).is_none());
    }
}
