//! Dispatch of ceremonies to the group of each root.
//!
//! The root's tag and the cluster's `ca_alg` select the group at run time.
//!
//! Never: mixes two groups.
//! Source: threshold.md §0 "Roots", §3.

use dstack_protocol::ceremony::{DealBody, InstHolder, MessageKind, Open};
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::{ClusterId, NodeIndex, RootTag};
use dstack_secret::Secret;

use crate::dkg::ceremony::{Ceremony, CeremonyError, Progress, Stage};
use crate::dkg::deal::{DealPackage, authored, deal, reshare};
use crate::dkg::encryption::{EncryptionKey, Stream};
use crate::dkg::instance::{Instance, InstanceError};
use crate::dkg::public_sharing::PublicSharing;
use crate::dkg::receive::{Checked, ReceiveError, receive};
use crate::group::{Edwards25519, Group, NistP256, Ristretto255, Secp256k1, SecretScalar};

/// The run of one root, as every node computes it from the log.
#[derive(Debug, Clone)]
pub enum RootRun {
    Prf(Ceremony<Ristretto255>),
    CaEd25519(Ceremony<Edwards25519>),
    CaP256(Ceremony<NistP256>),
    Id(Ceremony<Secp256k1>),
    Enc(Ceremony<Ristretto255>),
}

macro_rules! each {
    ($self:expr, $it:ident => $do:expr) => {
        match $self {
            Self::Prf($it) => $do,
            Self::CaEd25519($it) => $do,
            Self::CaP256($it) => $do,
            Self::Id($it) => $do,
            Self::Enc($it) => $do,
        }
    };
}

impl RootRun {
    /// The run of `root` at its start, once every holder has joined. `holders`: ascending, with their keys for this root.
    /// `source`: the sharing that the dealers pass on, unless this is a key generation.
    ///
    /// # Errors
    /// [`InstanceError`].
    pub fn new(
        cluster_id: &ClusterId,
        open: &Open,
        root: RootTag,
        ca: CaAlgorithm,
        holders: &[InstHolder],
        source: Option<&PublicSharing>,
    ) -> Result<Self, InstanceError> {
        macro_rules! start {
            () => {
                Ceremony::new(match source {
                    None => Instance::new(cluster_id, open, root, holders)?,
                    Some(source) => Instance::resharing(cluster_id, open, root, holders, source)?,
                })
            };
        }
        Ok(match (root, ca) {
            (RootTag::Prf, _) => Self::Prf(start!()),
            (RootTag::Ca, CaAlgorithm::Ed25519) => Self::CaEd25519(start!()),
            (RootTag::Ca, CaAlgorithm::P256) => Self::CaP256(start!()),
            (RootTag::Ca, CaAlgorithm::None) => return Err(InstanceError::Root(root)),
            (RootTag::Id, _) => Self::Id(start!()),
            (RootTag::Enc, _) => Self::Enc(start!()),
        })
    }

    #[must_use]
    pub fn root(&self) -> RootTag {
        match self {
            Self::Prf(_) => RootTag::Prf,
            Self::CaEd25519(_) | Self::CaP256(_) => RootTag::Ca,
            Self::Id(_) => RootTag::Id,
            Self::Enc(_) => RootTag::Enc,
        }
    }

    /// The instance id, which every message of the run carries.
    #[must_use]
    pub fn inst(&self) -> [u8; 32] {
        each!(self, run => run.instance().inst())
    }

    #[must_use]
    pub fn stage(&self) -> Stage {
        each!(self, run => run.stage())
    }

    /// Members whose message the stage waits for, ascending.
    #[must_use]
    pub fn missing(&self) -> Vec<NodeIndex> {
        each!(self, run => run.missing())
    }

    /// Whether the holders run a pairwise setup before they are Ready.
    #[must_use]
    pub fn has_pairwise_setup(&self) -> bool {
        each!(self, run => run.instance().has_pairwise_setup())
    }

    /// The holders of the new sharing, ascending.
    #[must_use]
    pub fn members(&self) -> Vec<NodeIndex> {
        each!(self, run => run.instance().members().collect())
    }

    #[must_use]
    pub fn is_member(&self, index: NodeIndex) -> bool {
        each!(self, run => run.instance().is_member(index))
    }

    /// As [`Ceremony::apply`].
    ///
    /// # Errors
    /// [`CeremonyError`].
    pub fn apply(&mut self, kind: MessageKind, from: NodeIndex, body: &[u8]) -> Result<Progress, CeremonyError> {
        each!(self, run => run.apply(kind, from, body))
    }

    /// The public result as soon as all deals are in and none was refused; before `Switched` it is not in force.
    #[must_use]
    pub fn dealt(&self) -> Option<PublicSharing> {
        each!(self, run => run.deals().map(|(_, sharing)| PublicSharing::of(sharing)))
    }

    /// The dealers whose Deals lack a valid proof of authorship, once all are in. No holder may accept such a Deal, or complain about it.
    #[must_use]
    pub fn unproven_dealers(&self) -> Vec<NodeIndex> {
        fn typed<G: Group>(run: &Ceremony<G>) -> Vec<NodeIndex> {
            let deals = run.deals().into_iter().flat_map(|(deals, _)| deals);
            deals.filter(|(_, deal)| !deal.is_authored).map(|(dealer, _)| *dealer).collect()
        }
        each!(self, run => typed(run))
    }

    /// The Deal `body` of a resharing with a new proof of authorship by `share`, as a dealer makes it who cheats. Only tests need that.
    #[doc(hidden)]
    #[must_use]
    pub fn authored_again(&self, dealer: NodeIndex, share: &Secret<32>, body: &[u8], seed: Secret<64>) -> Option<Vec<u8>> {
        fn again<G: Group>(run: &Ceremony<G>, dealer: NodeIndex, share: &Secret<32>, body: &[u8], seed: Secret<64>) -> Option<Vec<u8>> {
            let (inst, deal) = (run.instance().inst(), DealBody::decode(body, G::ELEMENT_BYTES).ok()?);
            Some(authored::<G>(&inst, dealer, deal, &[SecretScalar::from_secret(share)?], &mut Stream::new(seed, &inst)))
        }
        each!(self, run => again(run, dealer, share, body, seed))
    }

    /// As [`Ceremony::switched`].
    ///
    /// # Errors
    /// [`CeremonyError::Incomplete`], [`CeremonyError::Ended`].
    pub fn switched(&self) -> Result<PublicSharing, CeremonyError> {
        each!(self, run => run.switched().map(PublicSharing::of))
    }

    /// Deals a fresh secret in a key generation. `seed`: 64 fresh bytes from the operating system, here and below.
    #[must_use]
    pub fn deal(&self, dealer: NodeIndex, seed: Secret<64>) -> DealPackage {
        each!(self, run => deal(run.instance(), dealer, &mut Stream::new(seed, &self.inst())))
    }

    /// Deals `share` in a resharing, a backup or a recovery, and returns the body of the Deal. The caller must have verified who the holders
    /// are. `None` unless `share` is that dealer's share of the source.
    #[must_use]
    pub fn reshare(&self, dealer: NodeIndex, share: &Secret<32>, seed: Secret<64>) -> Option<Vec<u8>> {
        fn typed<G: Group>(instance: &Instance<G>, dealer: NodeIndex, share: &Secret<32>, seed: Secret<64>) -> Option<Vec<u8>> {
            let expected = instance.source()?.dealers.get(&dealer)?;
            let share = SecretScalar::<G>::from_secret(share).filter(|share| share.public() == *expected)?;
            Some(reshare(instance, dealer, share, &mut Stream::new(seed, &instance.inst())))
        }
        each!(self, run => typed(run.instance(), dealer, share, seed))
    }

    /// Opens and checks the sub-shares of `holder`, once all Deals are in. Its share comes with [`Checked::Ready`].
    ///
    /// # Errors
    /// [`ReceiveError::NotAMember`] for another key than the holder's; [`ReceiveError::NotDealt`].
    pub fn receive(&self, holder: NodeIndex, key: &EncryptionKey, seed: Secret<64>) -> Result<(Checked, Option<Secret<32>>), ReceiveError> {
        let mut stream = Stream::new(seed, &self.inst());
        each!(self, run => receive(run, holder, key, &mut stream).map(|(checked, share)| (checked, share.map(|share| share.to_secret()))))
    }
}
