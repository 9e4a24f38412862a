//! A dealer's contribution to a ceremony.
//!
//! A Deal holds commitments, two proofs and encrypted sub-shares. This module creates one and checks its public part.
//! Source: threshold.md §3 steps 1 and 2, §4.

use std::collections::BTreeMap;

use curve25519_dalek::Scalar;
use curve25519_dalek::ristretto::RistrettoPoint;
use dstack_protocol::ceremony::{DealBody, DealtShare, body_digest};
use dstack_protocol::codec::sha256;
use dstack_protocol::{DecodeError, NodeIndex};

use crate::dkg::encryption::{Envelope, SharedPoint, Stream};
use crate::dkg::instance::Instance;
use crate::group::{Group, Ristretto255, SecretScalar};
use crate::shamir::{Commitment, Polynomial};

/// The defect of an invalid Deal. The dealer signed it and is at fault.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DealFault {
    /// It is not the deal that was committed to.
    #[error("deal differs from its commitment")]
    NotCommitted,
    /// The body does not decode as a Deal in this group.
    #[error("deal: {0}")]
    Malformed(#[from] DecodeError),
    /// The number of commitments is not `t`.
    #[error("{got} commitments, threshold is {want}")]
    Degree { want: u16, got: usize },
    /// A commitment is not canonical, or is the identity.
    #[error("commitment {0} is not canonical")]
    Commitment(usize),
    /// The proof that the dealer knows its constant, or its ephemeral scalars, fails.
    #[error("proof of possession fails")]
    Possession,
    /// The constant term is not the dealer's share.
    #[error("the dealt value is not the dealer's share")]
    NotItsShare,
    /// There is not exactly one sub-share for each holder.
    #[error("recipients are not the holders")]
    Recipients,
    /// An ephemeral key is not canonical, or is the identity.
    #[error("ephemeral key for {0} is not canonical")]
    Ephemeral(NodeIndex),
}

/// A dealer's two messages. The body is published only after all commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DealPackage {
    /// Body of the Commit message, `h_i`.
    pub commit: [u8; 32],
    /// Body of the Deal message.
    pub body: Vec<u8>,
    /// The dealer's secret constant. For the memory-search test only.
    #[cfg(feature = "insecure-test-export")]
    pub dealer_constant: std::sync::Arc<dstack_secret::Secret<32>>,
}

/// `h_i = SHA-256("DKMS-V1-DKG0" ‖ inst(32) ‖ i(2) ‖ bd(body_i))`.
#[must_use]
pub fn commit_hash(inst: &[u8; 32], dealer: NodeIndex, body: &[u8]) -> [u8; 32] {
    sha256(&[b"DKMS-V1-DKG0", inst, &dealer.0.to_be_bytes(), &body_digest(body)])
}

/// Deals once: the polynomial and the ephemeral scalars are wiped when this returns.
pub(super) fn deal<G: Group>(instance: &Instance<G>, dealer: NodeIndex, stream: &mut Stream) -> DealPackage {
    let polynomial = Polynomial::<G>::deal(instance.threshold(), || stream.scalar());
    let commitment = polynomial.commit();
    let inst = instance.inst();

    // Proof of possession of the constant: R = k·B, c = H_s(…), z = k + c·a_0.
    let nonce = stream.scalar::<G>();
    let c = possession_challenge::<G>(&inst, dealer, &commitment.constant(), &nonce.public());
    let z = polynomial.with_constant(|a| nonce.expose(|k| *k + c * *a)).expect("the threshold is at least 2");

    let (shares, ephemeral_scalars) = encrypt(instance, dealer, &polynomial, stream);
    let unproven = assemble(&commitment, (G::encode_scalar(&c), G::encode_scalar(&z)), shares);
    let body = authored::<Ristretto255>(&inst, dealer, unproven, &ephemeral_scalars, stream);
    DealPackage {
        commit: commit_hash(&inst, dealer, &body),
        body,
        #[cfg(feature = "insecure-test-export")]
        dealer_constant: std::sync::Arc::new(dstack_secret::Secret::from_fn(|bytes| {
            *bytes = polynomial.with_constant(G::encode_scalar).unwrap_or_default();
        })),
    }
}

/// Deals `share` as the constant term of a fresh polynomial, and returns the body of the Deal.
pub(super) fn reshare<G: Group>(instance: &Instance<G>, dealer: NodeIndex, share: SecretScalar<G>, stream: &mut Stream) -> Vec<u8> {
    // The polynomial takes the share, and a secret scalar has no `clone`.
    let secret = [share.times(G::scalar_from_u64(1))];
    let mut constant = Some(share);
    let polynomial = Polynomial::<G>::deal(instance.threshold(), || constant.take().unwrap_or_else(|| stream.scalar()));
    let (shares, ephemeral_scalars) = encrypt(instance, dealer, &polynomial, stream);

    // R = k·G, z = k + Σ_m c^m·e_m
    let mut z = stream.scalar::<Ristretto255>();
    let commitment = polynomial.commit();
    let c = ephemerals_challenge(&instance.inst(), dealer, G::encode(&commitment.constant()).as_ref(), &shares, &z.public());
    for (power, scalar) in powers(c).zip(&ephemeral_scalars) {
        z.accumulate(&scalar.times(power));
    }
    let unproven = assemble(&commitment, (c.to_bytes(), z.expose(Scalar::to_bytes)), shares);
    authored::<G>(&instance.inst(), dealer, unproven, &secret, stream)
}

/// Encodes `deal` with a Schnorr signature by `secrets` over all its other fields: `R = k·G`, `z = k + Σ_m c^m·secret_m`.
///
/// Whoever can forge a state can put any Deal into it, in any name. With both proofs a Deal can come only from somebody who knows its
/// constant and all its ephemeral scalars. Otherwise a forger could spoil one ciphertext of an honest Deal, and read the true sub-share
/// with the key that the complaint publishes. Or he could invent a resharing in which only his victim's share is valid.
pub(super) fn authored<G: Group>(
    inst: &[u8; 32],
    dealer: NodeIndex,
    deal: DealBody,
    secrets: &[SecretScalar<G>],
    stream: &mut Stream,
) -> Vec<u8> {
    let mut z = stream.scalar::<G>();
    let c = authorship_challenge::<G>(inst, dealer, &deal, &z.public());
    for (power, secret) in powers(c).zip(secrets) {
        z.accumulate(&secret.times(power));
    }
    DealBody { authorship: Some((G::encode_scalar(&c), z.expose(G::encode_scalar))), ..deal }.encode()
}

/// `H_s("DKMS-V1-AUTHOR" ‖ inst ‖ i(2) ‖ bd(the body without this proof) ‖ R)`.
fn authorship_challenge<G: Group>(inst: &[u8; 32], dealer: NodeIndex, deal: &DealBody, r: &G::Element) -> G::Scalar {
    let digest = body_digest(&DealBody { authorship: None, ..deal.clone() }.encode());
    G::hash_to_scalar(&[b"DKMS-V1-AUTHOR", inst, &dealer.0.to_be_bytes(), &digest, G::encode(r).as_ref()])
}

/// `R = z·G − Σ_m c^m·P_m`
fn proves_authorship<G: Group>(inst: &[u8; 32], dealer: NodeIndex, deal: &DealBody, points: &[G::Element]) -> bool {
    let Some((Some(c), Some(z))) = deal.authorship.map(|(c, z)| (G::decode_scalar(&c), G::decode_scalar(&z))) else { return false };
    let powers: Vec<G::Scalar> = powers(c).take(points.len()).collect();
    let r = G::mul_base(&z) - G::sum_of_products_public(&powers, points);
    authorship_challenge::<G>(inst, dealer, deal, &r) == c
}

/// Encrypts a sub-share to each holder. Also returns the ephemeral scalars.
fn encrypt<G: Group>(
    instance: &Instance<G>,
    dealer: NodeIndex,
    polynomial: &Polynomial<G>,
    stream: &mut Stream,
) -> (Vec<DealtShare>, Vec<SecretScalar<Ristretto255>>) {
    let inst = instance.inst();
    let encrypted = instance.keys().map(|(recipient, key)| {
        let secret = stream.scalar::<Ristretto255>();
        let ephemeral = secret.public();
        let envelope = Envelope { inst: &inst, dealer, recipient, ephemeral: &ephemeral, key };
        let shared = SharedPoint(secret.expose(|e| Ristretto255::mul(key, e)));
        let ct = envelope.seal(&shared, &polynomial.eval(recipient));
        (DealtShare { to: recipient, ephemeral: Ristretto255::encode(&ephemeral), ct }, secret)
    });
    encrypted.unzip()
}

fn assemble<G: Group>(commitment: &Commitment<G>, possession: ([u8; 32], [u8; 32]), shares: Vec<DealtShare>) -> DealBody {
    let commitments = commitment.points.iter().map(|point| G::encode(point).as_ref().to_vec()).collect();
    DealBody { commitments, possession, authorship: None, shares }
}

/// `H2S("DKMS-V1-EPHEMERALS" ‖ inst ‖ i(2) ‖ C_i0 ‖ { E_ij }* ‖ R)`, the challenge of a batched Schnorr proof (Gennaro et al., 2004).
///
/// Without this proof a dealer could copy an honest dealer's `E_ij`. The complaint of `j` would then open the honest sub-share, which in a
/// resharing helps to compute a share in force. It covers the constant, so that nobody can become the author of these
/// ephemerals under a constant of his own. The Deals of release 0.2.0 lack that, and are never accused.
fn ephemerals_challenge(inst: &[u8; 32], dealer: NodeIndex, constant: &[u8], shares: &[DealtShare], r: &RistrettoPoint) -> Scalar {
    let ephemerals: Vec<u8> = shares.iter().flat_map(|share| share.ephemeral).collect();
    Ristretto255::hash_to_scalar(&[b"DKMS-V1-EPHEMERALS", inst, &dealer.0.to_be_bytes(), constant, &ephemerals, &Ristretto255::encode(r)])
}

/// `c, c², c³, …`
fn powers<S: Copy + std::ops::Mul<Output = S>>(c: S) -> impl Iterator<Item = S> {
    std::iter::successors(Some(c), move |power| Some(*power * c))
}

/// `H_s("DKMS-V1-POP" ‖ inst ‖ i(2) ‖ C_i0 ‖ R)`.
fn possession_challenge<G: Group>(inst: &[u8; 32], dealer: NodeIndex, constant: &G::Element, r: &G::Element) -> G::Scalar {
    G::hash_to_scalar(&[b"DKMS-V1-POP", inst, &dealer.0.to_be_bytes(), G::encode(constant).as_ref(), G::encode(r).as_ref()])
}

/// A Deal with a valid public part. Only its recipient can check a sub-share.
#[derive(Debug, Clone, PartialEq)]
pub struct CheckedDeal<G: Group> {
    pub(super) digest: [u8; 32],
    /// Whether it has a valid proof of authorship. Old backups lack one, so that is for its recipients to require.
    pub(super) is_authored: bool,
    pub(super) commitment: Commitment<G>,
    pub(super) shares: BTreeMap<NodeIndex, SealedSubshare>,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct SealedSubshare {
    pub(super) ephemeral: RistrettoPoint,
    pub(super) ct: [u8; 48],
}

/// Checks a Deal against the dealer's Commit and everything in it that is public.
///
/// # Errors
/// [`DealFault`]: the dealer is guilty.
pub fn check_deal<G: Group>(
    instance: &Instance<G>,
    dealer: NodeIndex,
    commit: &[u8; 32],
    body: &[u8],
) -> Result<CheckedDeal<G>, DealFault> {
    if commit_hash(&instance.inst(), dealer, body) != *commit {
        return Err(DealFault::NotCommitted);
    }
    check_public(instance, dealer, body)
}

/// As [`check_deal`], for a run without a Commit round.
pub(super) fn check_public<G: Group>(instance: &Instance<G>, dealer: NodeIndex, body: &[u8]) -> Result<CheckedDeal<G>, DealFault> {
    let deal = DealBody::decode(body, G::ELEMENT_BYTES)?;
    if deal.commitments.len() != usize::from(instance.threshold()) {
        return Err(DealFault::Degree { want: instance.threshold(), got: deal.commitments.len() });
    }
    let points =
        deal.commitments.iter().enumerate().map(|(k, bytes)| G::decode(bytes).ok_or(DealFault::Commitment(k))).collect::<Result<_, _>>()?;
    let commitment = Commitment::<G> { points };
    if !deal.shares.iter().map(|share| share.to).eq(instance.members()) {
        return Err(DealFault::Recipients);
    }
    let shares: BTreeMap<NodeIndex, SealedSubshare> = deal
        .shares
        .iter()
        .map(|share| {
            let ephemeral = Ristretto255::decode(&share.ephemeral).ok_or(DealFault::Ephemeral(share.to))?;
            Ok((share.to, SealedSubshare { ephemeral, ct: share.ct }))
        })
        .collect::<Result<_, DealFault>>()?;
    let (inst, constant) = (instance.inst(), commitment.constant());
    let ephemerals: Vec<RistrettoPoint> = shares.values().map(|share| share.ephemeral).collect();
    let (is_proven, is_authored) = match instance.source() {
        None => {
            (proves_constant::<G>(&inst, dealer, &deal, &constant), proves_authorship::<Ristretto255>(&inst, dealer, &deal, &ephemerals))
        }
        Some(source) if source.dealers.get(&dealer) != Some(&constant) => return Err(DealFault::NotItsShare),
        Some(_) => (proves_ephemerals(&inst, dealer, &deal, &ephemerals), proves_authorship::<G>(&inst, dealer, &deal, &[constant])),
    };
    if is_proven { Ok(CheckedDeal { digest: body_digest(body), is_authored, commitment, shares }) } else { Err(DealFault::Possession) }
}

/// `R = z·B − c·C_i0`
fn proves_constant<G: Group>(inst: &[u8; 32], dealer: NodeIndex, deal: &DealBody, constant: &G::Element) -> bool {
    let (Some(c), Some(z)) = (G::decode_scalar(&deal.possession.0), G::decode_scalar(&deal.possession.1)) else { return false };
    let r = G::mul_base(&z) - G::sum_of_products_public(&[c], &[*constant]);
    possession_challenge::<G>(inst, dealer, constant, &r) == c
}

/// `R = z·G − Σ_m c^m·E_m`
fn proves_ephemerals(inst: &[u8; 32], dealer: NodeIndex, deal: &DealBody, ephemerals: &[RistrettoPoint]) -> bool {
    let [Some(c), Some(z)] = [&deal.possession.0, &deal.possession.1].map(Ristretto255::decode_scalar) else { return false };
    let powers: Vec<Scalar> = powers(c).take(ephemerals.len()).collect();
    let r = Ristretto255::mul_base(&z) - Ristretto255::sum_of_products_public(&powers, ephemerals);
    let constant = deal.authorship.and(deal.commitments.first()).map_or(&[][..], Vec::as_slice);
    ephemerals_challenge(inst, dealer, constant, &deal.shares, &r) == c
}
