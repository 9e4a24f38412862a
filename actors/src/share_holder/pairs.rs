//! Pairwise secrets of the threshold ECDSA roots.
//!
//! Owns: one type over both curves, the age of each pair.
//! Never: stores or sends the secrets; they end with the process.
//! Source: threshold.md §5.1; ADR 0029.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, RootTag, UnixMillis};
use dstack_threshold::group::{NistP256, Secp256k1};
use dstack_threshold::share::has_pairwise_setup;
use dstack_threshold::sign::dkls::Pairwise;
use dstack_threshold::sign::ecdsa::EcdsaError;

use super::ShareHolderPool;

/// From this age a pair is renewed. It stays in use meanwhile.
const RENEW_AFTER_MS: u64 = 6 * 86_400_000;
/// At this age it is destroyed, so that a peer cannot keep stolen secrets valid by refusing the renewal.
const AGE_MS_MAX: u64 = 7 * 86_400_000;

/// The secrets that this node shares with every other holder of one root.
#[derive(Debug)]
pub enum Pairs {
    /// Root `ca` with `ca_alg` p256.
    Ca(Pairwise<NistP256>),
    Id(Pairwise<Secp256k1>),
}

macro_rules! each {
    ($pairs:expr, $it:ident => $do:expr) => {
        match $pairs {
            Pairs::Ca($it) => $do,
            Pairs::Id($it) => $do,
        }
    };
}

impl Pairs {
    /// The state of a holder that lost all its pairs; `None` for a root without pairs.
    ///
    /// # Errors
    /// The engine's error if `members` is invalid or does not include this node.
    fn lost(root: RootTag, ca: CaAlgorithm, inst: [u8; 32], index: NodeIndex, members: &[NodeIndex]) -> Result<Option<Self>, EcdsaError> {
        if !has_pairwise_setup(root, ca) {
            return Ok(None);
        }
        Ok(match root {
            RootTag::Prf | RootTag::Enc => None,
            RootTag::Ca => Some(Self::Ca(Pairwise::lost(inst, index, members)?)),
            RootTag::Id => Some(Self::Id(Pairwise::lost(inst, index, members)?)),
        })
    }

    #[must_use]
    pub fn root(&self) -> RootTag {
        match self {
            Self::Ca(_) => RootTag::Ca,
            Self::Id(_) => RootTag::Id,
        }
    }

    /// The instance id of the ceremony whose shares these pairs are used with.
    #[must_use]
    pub fn inst(&self) -> [u8; 32] {
        each!(self, pairs => pairs.inst())
    }

    /// The value of `setup` in Ready.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        each!(self, pairs => pairs.digest())
    }

    /// This holder's index.
    #[must_use]
    pub fn index(&self) -> NodeIndex {
        each!(self, pairs => pairs.index())
    }

    /// All holders, ascending.
    #[must_use]
    pub fn members(&self) -> &[NodeIndex] {
        each!(self, pairs => pairs.members())
    }

    /// Holders with whom the secrets are lost, ascending.
    #[must_use]
    pub fn missing(&self) -> Vec<NodeIndex> {
        each!(self, pairs => pairs.missing())
    }

    fn expelled(&self) -> Vec<NodeIndex> {
        each!(self, pairs => pairs.expelled())
    }

    /// Holders with whom this node shares secrets.
    fn paired(&self) -> Vec<NodeIndex> {
        let without = [self.missing(), self.expelled(), vec![self.index()]].concat();
        self.members().iter().copied().filter(|member| !without.contains(member)).collect()
    }

    fn expel(&mut self, peer: NodeIndex) -> bool {
        each!(self, pairs => pairs.expel(peer))
    }

    fn lose(&mut self, peer: NodeIndex) -> bool {
        each!(self, pairs => pairs.lose(peer))
    }

    fn adopt(&mut self, redone: Self) -> Result<NodeIndex, EcdsaError> {
        match (self, redone) {
            (Self::Ca(own), Self::Ca(redone)) => own.adopt(redone),
            (Self::Id(own), Self::Id(redone)) => own.adopt(redone),
            (Self::Ca(_) | Self::Id(_), _) => Err(EcdsaError::OtherHolders),
        }
    }
}

#[derive(Default)]
pub(super) struct PairsInUse {
    pub(super) ca: Option<Pairs>,
    pub(super) id: Option<Pairs>,
    /// The log time at which each pair was first seen. It has its own lock, so that the periodic check delays no release.
    since: Mutex<BTreeMap<(RootTag, NodeIndex), UnixMillis>>,
}

impl PairsInUse {
    fn since(&self) -> MutexGuard<'_, BTreeMap<(RootTag, NodeIndex), UnixMillis>> {
        self.since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The age of each existing pair of `root`, in milliseconds.
    fn ages(&self, root: RootTag, log_time: UnixMillis) -> Vec<(NodeIndex, u64)> {
        let (peers, mut since) = (self.of(root).map(Pairs::paired).unwrap_or_default(), self.since());
        since.retain(|(of, peer), _| *of != root || peers.contains(peer));
        let age = |peer| (peer, log_time.since(*since.entry((root, peer)).or_insert(log_time)));
        peers.into_iter().map(age).collect()
    }

    fn of(&self, root: RootTag) -> Option<&Pairs> {
        match root {
            RootTag::Prf | RootTag::Enc => None,
            RootTag::Ca => self.ca.as_ref(),
            RootTag::Id => self.id.as_ref(),
        }
    }

    fn of_mut(&mut self, root: RootTag) -> Option<&mut Pairs> {
        match root {
            RootTag::Prf | RootTag::Enc => None,
            RootTag::Ca => self.ca.as_mut(),
            RootTag::Id => self.id.as_mut(),
        }
    }
}

impl ShareHolderPool {
    pub fn install_pairs(&self, pairs: Pairs) {
        self.change(|shares| match pairs {
            Pairs::Ca(_) => shares.pairs.ca = Some(pairs),
            Pairs::Id(_) => shares.pairs.id = Some(pairs),
        });
    }

    /// Moves the pairs of `root` to the sharing `inst` among `members`. Pairs with holders that stay are kept, and the others are missing.
    ///
    /// # Errors
    /// [`RefusalCode::Internal`] if `members` is invalid or lacks `index`.
    pub(crate) fn carry_pairs(
        &self,
        root: RootTag,
        ca: CaAlgorithm,
        inst: [u8; 32],
        index: NodeIndex,
        members: &[NodeIndex],
    ) -> Result<(), Refusal> {
        let invalid = |error: EcdsaError| Refusal::new(RefusalCode::Internal, "holders that include this node", error.to_string());
        let carry = |pairs: &mut Pairs| each!(pairs, pairs => pairs.carry(inst, members));
        if let Some(carried) = self.change(|shares| shares.pairs.of_mut(root).filter(|pairs| pairs.index() == index).map(carry)) {
            return carried.map_err(invalid);
        }
        if let Some(pairs) = Pairs::lost(root, ca, inst, index, members).map_err(invalid)? {
            self.install_pairs(pairs);
        }
        Ok(())
    }

    /// Destroys the pairs of `root` that are too old, and returns the peers whose pairs are missing or due for renewal.
    pub fn expire_pairs(&self, root: RootTag, log_time: UnixMillis) -> Vec<NodeIndex> {
        let mut due = self.pairs_missing(root).unwrap_or_default();
        let ages = self.view(|shares| Some(shares.pairs.ages(root, log_time))).unwrap_or_default();
        for (peer, age_ms) in ages.into_iter().filter(|(_, age_ms)| *age_ms >= RENEW_AFTER_MS) {
            if age_ms >= AGE_MS_MAX {
                self.lose_pair(root, peer);
            }
            due.push(peer);
        }
        due
    }

    /// Number of peers with which this node shares secrets for `root`.
    #[must_use]
    pub fn pairs_count(&self, root: RootTag) -> usize {
        self.view(|shares| shares.pairs.of(root).map(|pairs| pairs.paired().len())).unwrap_or(0)
    }

    /// Peers whose pairs need renewal; `None` if the root has no pairs or none are installed yet.
    #[must_use]
    pub fn pairs_missing(&self, root: RootTag) -> Option<Vec<NodeIndex>> {
        self.view(|shares| shares.pairs.of(root).map(Pairs::missing))
    }

    /// Excludes `peer` from all runs of `root` until this process ends (threshold.md §5.1).
    pub fn expel(&self, root: RootTag, peer: NodeIndex) -> bool {
        self.change(|shares| shares.pairs.of_mut(root).is_some_and(|pairs| pairs.expel(peer)))
    }

    /// Peers that are excluded from runs of `root`.
    #[must_use]
    pub fn expelled(&self, root: RootTag) -> Vec<NodeIndex> {
        self.view(|shares| shares.pairs.of(root).map(Pairs::expelled)).unwrap_or_default()
    }

    /// Discards the secrets with a peer that holds those of another setup, so that the pair is renewed.
    pub fn lose_pair(&self, root: RootTag, peer: NodeIndex) -> bool {
        self.change(|shares| shares.pairs.of_mut(root).is_some_and(|pairs| pairs.lose(peer)))
    }

    /// Installs a renewed pair and returns the peer's index.
    ///
    /// # Errors
    /// [`RefusalCode::SignerExpelled`]; [`RefusalCode::SignRun`] if the setup was not between this node and another holder.
    pub fn adopt_pair(&self, redone: Pairs) -> Result<NodeIndex, Refusal> {
        let root = redone.root();
        let outcome = self.change(|shares| {
            let outcome = shares.pairs.of_mut(root).map_or(Err(EcdsaError::OtherHolders), |pairs| pairs.adopt(redone));
            outcome.inspect(|peer| _ = shares.pairs.since().remove(&(root, *peer)))
        });
        outcome.map_err(|error| {
            let code = if matches!(error, EcdsaError::Expelled(_)) { RefusalCode::SignerExpelled } else { RefusalCode::SignRun };
            Refusal::new(code, "secrets of a pair of this root's holders", error.to_string())
        })
    }
}
