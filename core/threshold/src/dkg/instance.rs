//! Public parameters of one run of a ceremony.

use std::collections::BTreeMap;

use curve25519_dalek::ristretto::RistrettoPoint;
use dstack_protocol::ceremony::{CeremonyKind, InstHolder, Open, inst};
use dstack_protocol::limits::NODES_MAX;
use dstack_protocol::{ClusterId, Epoch, NodeIndex, RootTag};

use crate::dkg::public_sharing::PublicSharing;
use crate::group::{Group, NistP256, Ristretto255, Secp256k1};
use crate::shamir::lagrange_at_zero;

/// An `Open` and its Joins do not form a valid instance. The proposer's fault: the entry has no effect.
#[non_exhaustive]
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InstanceError {
    /// The attempt is not a key generation from epoch 0.
    #[error("not a key generation from epoch 0")]
    NotDkg,
    /// The root is not one of this attempt.
    #[error("root {0:?} is not part of the attempt")]
    Root(RootTag),
    /// The group is not the root's. A share of one root is never used in the protocol of another.
    #[error("root {root:?} does not live in {group}")]
    Group { root: RootTag, group: &'static str },
    /// A threshold below 2 or above the number of holders, fewer than 3 nodes, or too many.
    #[error("threshold {t} of {n} holders")]
    Threshold { t: u16, n: usize },
    /// Holders must ascend and each have a key. In a key generation they are also the dealers.
    #[error("dealers, holders and joined nodes differ")]
    Members,
    /// The dealers are too few or hold no shares of the source, or their verification keys do not give its public key.
    #[error("the dealers do not hold the root")]
    Source,
    /// An encryption key is not a group element. That node's fault.
    #[error("encryption key of node {0} is not canonical")]
    Key(NodeIndex),
}

/// Members, threshold and instance id of one root's run.
#[derive(Debug, Clone, PartialEq)]
pub struct Instance<G: Group> {
    inst: [u8; 32],
    threshold: u16,
    keys: BTreeMap<NodeIndex, RistrettoPoint>,
    /// `None` in a key generation.
    source: Option<Source<G>>,
    is_backup: bool,
}

/// The sharing that the dealers pass on.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Source<G: Group> {
    threshold: usize,
    pub(super) public_key: G::Element,
    /// The verification key of each dealer.
    pub(super) dealers: BTreeMap<NodeIndex, G::Element>,
}

impl<G: Group> Source<G> {
    fn of(sharing: &PublicSharing, dealers: &[NodeIndex]) -> Option<Self> {
        let key = |dealer: &NodeIndex| G::decode(&sharing.verification_keys.iter().find(|(holder, _)| holder == dealer)?.1);
        let keys: Vec<G::Element> = dealers.iter().map(key).collect::<Option<_>>()?;
        let (threshold, public_key) = (usize::from(sharing.threshold), G::decode(&sharing.public_key)?);
        let interpolated = G::sum_of_products_public(&lagrange_at_zero::<G>(dealers).ok()?, &keys);
        let dealers: BTreeMap<_, _> = dealers.iter().copied().zip(keys).collect();
        (dealers.len() >= threshold && interpolated == public_key).then_some(Self { threshold, public_key, dealers })
    }
}

impl<G: Group> Instance<G> {
    /// The instance of `root` in the attempt that `open` opened, once every holder has joined. `holders`: ascending.
    ///
    /// # Errors
    /// [`InstanceError`].
    pub fn new(cluster_id: &ClusterId, open: &Open, root: RootTag, holders: &[InstHolder]) -> Result<Self, InstanceError> {
        if open.what != CeremonyKind::Dkg || open.old_epoch != Epoch(0) || open.new_epoch == Epoch(0) {
            return Err(InstanceError::NotDkg);
        }
        let instance = Self::with_source(cluster_id, open, root, holders, None)?;
        if open.dealers == open.holders { Ok(instance) } else { Err(InstanceError::Members) }
    }

    /// As [`Self::new`], for a resharing, a backup or a recovery, in which holders of `source` deal their shares.
    ///
    /// # Errors
    /// [`InstanceError`].
    pub fn resharing(
        cluster_id: &ClusterId,
        open: &Open,
        root: RootTag,
        holders: &[InstHolder],
        source: &PublicSharing,
    ) -> Result<Self, InstanceError> {
        let source = Source::of(source, &open.dealers).filter(|_| open.what != CeremonyKind::Dkg).ok_or(InstanceError::Source)?;
        Self::with_source(cluster_id, open, root, holders, Some(source))
    }

    fn with_source(
        cluster_id: &ClusterId,
        open: &Open,
        root: RootTag,
        holders: &[InstHolder],
        source: Option<Source<G>>,
    ) -> Result<Self, InstanceError> {
        if !open.roots.contains(&root) {
            return Err(InstanceError::Root(root));
        }
        if !lives_in(root, G::NAME) {
            return Err(InstanceError::Group { root, group: G::NAME });
        }
        let (n, is_backup) = (open.holders.len(), open.what == CeremonyKind::Backup);
        if open.t < 2 || usize::from(open.t) > n || n > NODES_MAX || (n < 3 && !is_backup) {
            return Err(InstanceError::Threshold { t: open.t, n });
        }
        let ascending = open.holders.windows(2).all(|pair| pair.first() < pair.last());
        let indices = open.holders.iter().all(|i| i.0 != 0 && i.is_custodian() == is_backup);
        if !ascending || !indices || !holders.iter().map(|h| &h.index).eq(&open.holders) {
            return Err(InstanceError::Members);
        }
        let keys = holders
            .iter()
            .map(|h| {
                let key = Ristretto255::decode(&h.ek).ok_or(InstanceError::Key(h.index))?;
                Ok((h.index, key))
            })
            .collect::<Result<_, _>>()?;
        Ok(Self { inst: inst(cluster_id, open, root, holders), threshold: open.t, keys, source, is_backup })
    }

    /// The instance id, which every message of this run carries.
    #[must_use]
    pub fn inst(&self) -> [u8; 32] {
        self.inst
    }

    #[must_use]
    pub fn threshold(&self) -> u16 {
        self.threshold
    }

    /// Whether Ready waits for a pairwise setup: only when a threshold ECDSA root is generated (threshold.md §5.1).
    #[must_use]
    pub fn has_pairwise_setup(&self) -> bool {
        self.source.is_none() && (G::NAME == Secp256k1::NAME || G::NAME == NistP256::NAME)
    }

    pub(super) fn source(&self) -> Option<&Source<G>> {
        self.source.as_ref()
    }

    /// Whether the holders are custodians. They are absent, so the run ends with its Deals.
    pub(super) fn is_backup(&self) -> bool {
        self.is_backup
    }

    /// Those who may deal, ascending.
    pub(super) fn dealers(&self) -> Vec<NodeIndex> {
        self.source.as_ref().map_or_else(|| self.members().collect(), |source| source.dealers.keys().copied().collect())
    }

    /// The number of Deals that make the sharing. The first in the log count.
    pub(super) fn deals_needed(&self) -> usize {
        self.source.as_ref().map_or(self.keys.len(), |source| source.threshold)
    }

    /// The holders of the new sharing, ascending.
    pub fn members(&self) -> impl Iterator<Item = NodeIndex> + '_ {
        self.keys.keys().copied()
    }

    #[must_use]
    pub fn members_count(&self) -> usize {
        self.keys.len()
    }

    #[must_use]
    pub fn is_member(&self, index: NodeIndex) -> bool {
        self.keys.contains_key(&index)
    }

    /// `ek_j` of a member.
    pub(crate) fn key(&self, index: NodeIndex) -> Option<&RistrettoPoint> {
        self.keys.get(&index)
    }

    /// Members with their `ek_j`, ascending.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (NodeIndex, &RistrettoPoint)> {
        self.keys.iter().map(|(index, key)| (*index, key))
    }
}

/// The table of roots in threshold.md §0.
fn lives_in(root: RootTag, group: &str) -> bool {
    match root {
        RootTag::Prf | RootTag::Enc => group == "ristretto255",
        RootTag::Ca => group == "edwards25519" || group == "p256",
        RootTag::Id => group == "secp256k1",
    }
}
