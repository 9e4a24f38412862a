//! Cache of verified PRF outputs, stored as hashes.
//!
//! A repeated request can skip proof verification: `PK_prf` and an input determine one output, so a combination that equals the verified
//! output is correct.
//!
//! Never: stores an output or anything that reveals it (a check value is a hash of 64 secret bytes), caches an output that did not come
//! from [`Combiner`](crate::combine::Combiner).
//! Source: threshold.md §1.3; ADR 0027.

use curve25519_dalek::ristretto::RistrettoPoint;
use dstack_protocol::bounded::LruMap;
use dstack_protocol::codec::sha256;
use dstack_protocol::release::{PartialPlain, ReleaseRequest};
use dstack_protocol::{Generation, NodeIndex};
use zeroize::Zeroize as _;

use crate::combine::{PrfOutput, finalize};
use crate::group::{Group as _, Ristretto255};
use crate::prf::Evaluation;
use crate::shamir::lagrange_at_zero;

/// Capacity of the cache. An entry takes 64 bytes.
pub const OUTPUTS_MAX: usize = 65_536;

type Name = [u8; 32];
type Check = [u8; 32];

/// Check values of verified outputs. An entry is evicted if it was used in neither of the table's last two generations.
#[derive(Debug, Default)]
pub struct OutputCache {
    checks: LruMap<Name, Check, OUTPUTS_MAX>,
}

/// The check values of a request's outputs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedOutputs {
    inputs: Vec<Vec<u8>>,
    checks: Vec<Check>,
}

/// One holder's elements without a proof.
pub struct UnprovenPartial {
    index: NodeIndex,
    elements: Vec<RistrettoPoint>,
}

impl Drop for UnprovenPartial {
    fn drop(&mut self) {
        self.elements.zeroize();
    }
}

impl OutputCache {
    /// The expected outputs of `request`; `None` unless all of them are cached.
    pub fn expected(&mut self, request: &ReleaseRequest) -> Option<ExpectedOutputs> {
        let inputs = inputs(request);
        let checks = inputs.iter().map(|input| self.checks.get(&name(request.generation, input)).copied()).collect::<Option<_>>()?;
        Some(ExpectedOutputs { inputs, checks })
    }

    /// Caches verified outputs, given in the order of the key requests.
    pub fn insert(&mut self, request: &ReleaseRequest, outputs: &[PrfOutput]) {
        for (input, output) in inputs(request).iter().zip(outputs) {
            self.checks.insert(name(request.generation, input), check(output));
        }
    }
}

impl ExpectedOutputs {
    /// Combines the partials of exactly `t` holders. Returns `None`, without naming a culprit, if the result is not the expected one.
    #[must_use]
    pub fn combine(&self, partials: &[UnprovenPartial]) -> Option<Vec<PrfOutput>> {
        let indices: Vec<NodeIndex> = partials.iter().map(|partial| partial.index).collect();
        let weights = lagrange_at_zero::<Ristretto255>(&indices).ok()?;
        let outputs = self.inputs.iter().zip(&self.checks).enumerate().map(|(place, (input, known))| {
            let mut elements = partials.iter().map(|one| one.elements.get(place).copied()).collect::<Option<Vec<RistrettoPoint>>>()?;
            let mut y = Ristretto255::sum_of_products_public(&weights, &elements);
            elements.zeroize();
            let output = finalize(input, &y);
            y.zeroize();
            output.filter(|output| check(output) == *known)
        });
        outputs.collect()
    }
}

impl UnprovenPartial {
    /// The elements of an opened answer; `None` where one is not canonical.
    #[must_use]
    pub fn of(plain: &PartialPlain) -> Option<Self> {
        // Allocate once, because growing would leave copies of the elements in freed memory.
        let mut this = Self { index: plain.index, elements: Vec::with_capacity(plain.elements.len()) };
        for bytes in plain.elements.iter() {
            this.elements.push(Ristretto255::decode(bytes)?);
        }
        Some(this)
    }

    /// Wraps an evaluation that this process made.
    #[must_use]
    pub fn own(evaluation: Evaluation) -> Self {
        let (index, elements) = evaluation.into_elements();
        Self { index, elements }
    }
}

fn inputs(request: &ReleaseRequest) -> Vec<Vec<u8>> {
    request.key_requests.iter().map(|key_request| key_request.prf_input(&request.cluster_id, &request.app_id)).collect()
}

fn name(generation: Generation, input: &[u8]) -> Name {
    sha256(&[b"DKMS-V1-KNOWN-INPUT", &generation.0.to_be_bytes(), input])
}

fn check(output: &PrfOutput) -> Check {
    output.expose(|z| sha256(&[b"DKMS-V1-KNOWN-OUTPUT", z]))
}

#[cfg(test)]
mod tests {
    use dstack_protocol::release::{KeyClass, KeyRequest, Mode};
    use dstack_protocol::{AppId, ClusterId, Epoch};

    use super::*;
    use crate::combine::Combiner;
    use crate::group::SecretScalar;
    use crate::prf::{Batch, PrfShare, evaluate, evaluate_unproven};
    use crate::testing::scalar;

    fn request(path: &str) -> ReleaseRequest {
        ReleaseRequest {
            cluster_id: ClusterId([1; 32]),
            generation: Generation(0),
            beacon_pos: 0,
            beacon: [0; 32],
            mode: Mode::Legacy,
            evidence_hash: [0; 32],
            epk: [0; 32],
            nonce: [0; 32],
            app_id: AppId([2; 20]),
            key_requests: vec![
                KeyRequest::new(KeyClass::Env, Vec::new()).unwrap(),
                KeyRequest::new(KeyClass::Custom, path.as_bytes().to_vec()).unwrap(),
            ],
        }
    }

    /// Share `index` of the line `secret + slope · x`.
    fn share(index: u16, slope: u64) -> PrfShare {
        let value = |name: &[u8], number: u64| scalar::<Ristretto255>(name, number).expose(|scalar| *scalar);
        let at = value(b"secret", 1) + value(b"slope", slope) * Ristretto255::scalar_from_u64(u64::from(index));
        let share = SecretScalar::<Ristretto255>::new(at);
        let vk = Ristretto255::encode(&share.public());
        PrfShare::new(NodeIndex(index), Generation(0), Epoch(1), share.to_secret(), &vk).unwrap()
    }

    fn proven(request: &ReleaseRequest) -> Vec<PrfOutput> {
        let public = Ristretto255::encode(&scalar::<Ristretto255>(b"secret", 1).public());
        let batch = Batch::of_request(request).unwrap();
        let mut combiner = Combiner::new(batch.clone(), Generation(0), &public).unwrap();
        let mut group = None;
        for index in [1, 3] {
            group = Some(combiner.add(&evaluate(&share(index, 1), &batch, &[7; 64]).into_plain(1, 2, [0; 32])).unwrap());
        }
        combiner.combine(&group.unwrap(), 2, None).unwrap().outputs
    }

    fn partials(request: &ReleaseRequest, holders: &[(u16, u64)]) -> Vec<UnprovenPartial> {
        let batch = Batch::of_request(request).unwrap();
        holders.iter().map(|(index, slope)| UnprovenPartial::own(evaluate_unproven(&share(*index, *slope), &batch))).collect()
    }

    #[test]
    fn cached_outputs_match_any_valid_set_of_partials_and_no_other() {
        let mut known = OutputCache::default();
        let request = request("a");
        assert_eq!(known.expected(&request), None);
        let outputs = proven(&request);
        known.insert(&request, &outputs);
        let expected = known.expected(&request).unwrap();
        let plain = |outputs: &[PrfOutput]| outputs.iter().map(|output| output.expose(|z| z.to_vec())).collect::<Vec<_>>();
        for holders in [[(1, 1), (3, 1)], [(1, 1), (2, 1)], [(2, 1), (3, 1)]] {
            assert_eq!(plain(&expected.combine(&partials(&request, &holders)).unwrap()), plain(&outputs), "{holders:?}");
        }
        // The partials come from another polynomial, are too few, are duplicates, or are for other inputs.
        for holders in [vec![(1, 1), (3, 2)], vec![(1, 1)], vec![(1, 1), (1, 1)], vec![]] {
            assert!(expected.combine(&partials(&request, &holders)).is_none(), "{holders:?}");
        }
        let other = super::tests::request("b");
        assert!(expected.combine(&partials(&other, &[(1, 1), (3, 1)])).is_none());
        assert_eq!(known.expected(&other), None, "one of its two outputs is new");
        assert_eq!(known.expected(&ReleaseRequest { generation: Generation(1), ..request }), None, "of another generation");
    }

    #[test]
    fn an_opened_answer_gives_the_same_elements() {
        let (mut known, request) = (OutputCache::default(), request("a"));
        known.insert(&request, &proven(&request));
        let batch = Batch::of_request(&request).unwrap();
        let opened = |index| UnprovenPartial::of(&evaluate(&share(index, 1), &batch, &[7; 64]).into_plain(1, 2, [0; 32])).unwrap();
        assert!(known.expected(&request).unwrap().combine(&[opened(2), opened(3)]).is_some());
        let mut spoilt = evaluate(&share(1, 1), &batch, &[7; 64]).into_plain(1, 2, [0; 32]);
        spoilt.elements[1] = [0xff; 32];
        assert!(UnprovenPartial::of(&spoilt).is_none());
    }

    #[test]
    fn the_table_is_bounded_and_what_is_used_stays() {
        let mut known = OutputCache::default();
        let name = |number: usize| sha256(&[&number.to_be_bytes()]);
        for number in 0..3 * OUTPUTS_MAX {
            known.checks.insert(name(number), [1; 32]);
            if number % 1000 == 0 {
                assert!(known.checks.get(&name(0)).is_some(), "{number}");
            }
            assert!(known.checks.count() <= OUTPUTS_MAX);
        }
        assert_eq!(known.checks.get(&name(1)), None);
    }
}
