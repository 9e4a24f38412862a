//! Pairwise secrets of one holder, and their encoding.
//!
//! Owns: the result of a setup, the expelled peers, the pairs that need renewal. A run copies the pairs that it needs and wipes them at its
//! end.
//! Never: prints the secrets, or serializes them other than to [`SecretBytes`], which no node writes to disk.
//! Source: threshold.md §5.1; ADR 0029.
//!
//! ```text
//!   state = "DKMS-V1-PAIRS" ‖ version(1)=1 ‖ lp(group) ‖ inst(32) ‖ digest(32) ‖ i(2) ‖ count(2) ‖ { member(2) }* ascending
//!         ‖ count(2) ‖ { j(2) ‖ lp4(engine's zero seed, multiplication sender, multiplication receiver) }* ascending
//! ```
//! A member without an entry has lost its pair, which a two-party setup renews. Expulsions are kept in memory only: all pairs are new after
//! a restart, so the bits that a cheater learnt of the old ones are useless.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use dkls23_core::utilities::multiplication::{MulReceiver, MulSender};
use dkls23_core::utilities::zero_shares::SeedPair;
use dstack_protocol::NodeIndex;
use dstack_protocol::codec::{DecodeError, Reader, Writer, sha256};
use dstack_protocol::limits::NODES_MAX;
use dstack_secret::SecretBytes;

use crate::sign::dkls::{check_members, party};
use crate::sign::ecdsa::{EcdsaError, EcdsaGroup};

/// Limit on the encoded engine state of one pair, which takes about 52 kB.
const PAIR_BYTES_MAX: usize = 64 * 1024;

type Curve<G> = <G as EcdsaGroup>::Curve;
type Stored<G> = (SeedPair, MulSender<Curve<G>>, MulReceiver<Curve<G>>);

/// Secrets shared with one peer. The engine's types wipe themselves.
pub(crate) struct PairState<G: EcdsaGroup> {
    pub(crate) zero: SeedPair,
    pub(crate) sender: MulSender<Curve<G>>,
    pub(crate) receiver: MulReceiver<Curve<G>>,
}

impl<G: EcdsaGroup> PairState<G> {
    /// `SHA-256("DKMS-V1-PAIRBIND" ‖ inst(32) ‖ seed(32))` over the pair's secret seed. The two ends compare it, so that no run uses
    /// secrets of two different setups.
    pub(crate) fn binding(&self, inst: &[u8; 32]) -> [u8; 32] {
        sha256(&[b"DKMS-V1-PAIRBIND", inst, &self.zero.seed])
    }
}

/// One holder's pairwise secrets for all runs of a root.
pub struct Pairwise<G: EcdsaGroup> {
    inst: [u8; 32],
    digest: [u8; 32],
    me: NodeIndex,
    members: Vec<NodeIndex>,
    pairs: BTreeMap<NodeIndex, Box<PairState<G>>>,
    expelled: BTreeSet<NodeIndex>,
}

impl<G: EcdsaGroup> Pairwise<G> {
    pub(crate) fn new(
        inst: [u8; 32],
        me: NodeIndex,
        members: Vec<NodeIndex>,
        digest: [u8; 32],
        pairs: BTreeMap<NodeIndex, Box<PairState<G>>>,
    ) -> Self {
        Self { inst, digest, me, members, pairs, expelled: BTreeSet::new() }
    }

    /// The state of a holder that lost all its pairs. No run can begin before [`Pairwise::adopt`].
    ///
    /// # Errors
    /// [`EcdsaError::Members`], [`EcdsaError::NotAMember`].
    pub fn lost(inst: [u8; 32], me: NodeIndex, members: &[NodeIndex]) -> Result<Self, EcdsaError> {
        check_members(members)?;
        party(members, me)?;
        Ok(Self::new(inst, me, members.to_vec(), [0; 32], BTreeMap::new()))
    }

    /// Moves to the sharing `inst` among `members`. The secrets do not depend on the shares, so those with holders that stay are kept.
    /// Expulsions stay too, even of nodes that hold no share in this epoch.
    ///
    /// # Errors
    /// [`EcdsaError::Members`], [`EcdsaError::NotAMember`]. Nothing has changed then.
    pub fn carry(&mut self, inst: [u8; 32], members: &[NodeIndex]) -> Result<(), EcdsaError> {
        check_members(members)?;
        party(members, self.me)?;
        // Ranks move when holders leave, but the order of the two ends of a pair does not.
        self.pairs.retain(|peer, pair| party(members, *peer).map(|rank| pair.zero.index_counterparty = rank).is_ok());
        (self.inst, self.digest, self.members) = (inst, [0; 32], members.to_vec());
        Ok(())
    }

    /// Replaces one pair with the result of a two-party setup, and returns the peer's index.
    ///
    /// # Errors
    /// [`EcdsaError::OtherHolders`] unless the setup was between this holder and one other member; [`EcdsaError::Expelled`].
    pub fn adopt(&mut self, mut redone: Self) -> Result<NodeIndex, EcdsaError> {
        let (Some((peer, mut pair)), true) = (redone.pairs.pop_first(), redone.pairs.is_empty()) else {
            return Err(EcdsaError::OtherHolders);
        };
        if redone.me != self.me || peer == self.me {
            return Err(EcdsaError::OtherHolders);
        }
        // Renumber the peer from its rank in the two-party setup to its rank among all holders.
        pair.zero.index_counterparty = party(&self.members, peer).map_err(|_| EcdsaError::OtherHolders)?;
        if self.expelled.contains(&peer) {
            return Err(EcdsaError::Expelled(peer));
        }
        self.pairs.insert(peer, pair);
        Ok(peer)
    }

    /// `setup` of `Ready`: the same at all holders of one setup. Zero after [`Pairwise::lost`] and [`Pairwise::carry`].
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// The instance id of the ceremony whose shares these secrets are used with.
    #[must_use]
    pub fn inst(&self) -> [u8; 32] {
        self.inst
    }

    /// This holder's index.
    #[must_use]
    pub fn index(&self) -> NodeIndex {
        self.me
    }

    /// All holders of the setup, ascending.
    #[must_use]
    pub fn members(&self) -> &[NodeIndex] {
        &self.members
    }

    /// Destroys the secrets with a peer that cheated, and excludes it from new runs (threshold.md §5.1). The caller must drop the runs in
    /// progress with it. Returns true if it was not expelled before.
    pub fn expel(&mut self, peer: NodeIndex) -> bool {
        self.pairs.remove(&peer);
        peer != self.me && self.members.contains(&peer) && self.expelled.insert(peer)
    }

    /// Destroys the secrets with a peer that holds different ones, so that the pair can be renewed. Returns true if there were any.
    pub fn lose(&mut self, peer: NodeIndex) -> bool {
        self.pairs.remove(&peer).is_some()
    }

    /// Members that no run may include any more, ascending.
    #[must_use]
    pub fn expelled(&self) -> Vec<NodeIndex> {
        self.members.iter().filter(|member| self.expelled.contains(member)).copied().collect()
    }

    /// Members whose pair needs renewal, ascending. Expelled members are omitted.
    #[must_use]
    pub fn missing(&self) -> Vec<NodeIndex> {
        let there = |i: &NodeIndex| *i == self.me || self.pairs.contains_key(i) || self.expelled.contains(i);
        self.members.iter().filter(|i| !there(i)).copied().collect()
    }

    /// The secrets with a peer.
    pub(crate) fn pair(&self, peer: NodeIndex) -> Result<&PairState<G>, EcdsaError> {
        let none = || if self.expelled.contains(&peer) { EcdsaError::Expelled(peer) } else { EcdsaError::NoPair(peer) };
        self.pairs.get(&peer).map(|pair| &**pair).ok_or_else(none)
    }

    /// Encodes the state as secret bytes, which tests search for in memory and benchmarks measure.
    ///
    /// # Errors
    /// [`EcdsaError::Encode`].
    pub fn to_secret(&self) -> Result<SecretBytes, EcdsaError> {
        let mut head = Writer::default();
        head.label_v1("DKMS-V1-PAIRS").lp(G::NAME.as_bytes()).raw(&self.inst).raw(&self.digest).u16(self.me.0);
        head.count2(self.members.len());
        for member in &self.members {
            head.u16(member.0);
        }
        head.count2(self.pairs.len());
        let head = head.into_bytes();
        let sizes = self.pairs.values().map(|pair| size_of_pair(pair)).collect::<Result<Vec<_>, _>>()?;
        let len = sizes.iter().fold(head.len(), |sum, size| sum.saturating_add(6).saturating_add(*size));
        // Written in place: no buffer grows, so no copy is left behind.
        SecretBytes::try_from_fn(len, |mut to| {
            put(&mut to, &head)?;
            for ((peer, pair), size) in self.pairs.iter().zip(sizes) {
                put(&mut to, &peer.0.to_be_bytes())?;
                put(&mut to, &u32::try_from(size).map_err(|_| EcdsaError::Encode)?.to_be_bytes())?;
                let (body, rest) = std::mem::take(&mut to).split_at_mut_checked(size).ok_or(EcdsaError::Encode)?;
                postcard::to_slice(&(&pair.zero, &pair.sender, &pair.receiver), body).map_err(|_| EcdsaError::Encode)?;
                to = rest;
            }
            Ok(())
        })
    }

    /// Reads what [`Pairwise::to_secret`] wrote.
    ///
    /// # Errors
    /// [`EcdsaError::State`].
    pub fn from_secret(bytes: &SecretBytes) -> Result<Self, EcdsaError> {
        bytes.expose(Self::read)
    }

    fn read(bytes: &[u8]) -> Result<Self, EcdsaError> {
        let field = |field, reason| EcdsaError::State(DecodeError::Field { field, reason });
        let mut r = Reader::new(bytes);
        r.label_v1("DKMS-V1-PAIRS").map_err(EcdsaError::State)?;
        if r.lp("group", 32).map_err(EcdsaError::State)? != G::NAME.as_bytes() {
            return Err(field("group", "another group"));
        }
        let head = (|| {
            let (inst, digest) = (r.array("inst")?, r.array("digest")?);
            let me = NodeIndex::read("i", &mut r)?;
            let count = usize::from(r.u16("members")?);
            let members = r.list("members", count, 2, |r| NodeIndex::read("member", r))?;
            Ok((inst, digest, me, members))
        })();
        let (inst, digest, me, members) = head.map_err(EcdsaError::State)?;
        check_members(&members).map_err(|_| field("members", "not ascending indices of nodes"))?;
        party(&members, me).map_err(|_| field("i", "no member"))?;
        let count = usize::from(r.u16("pairs").map_err(EcdsaError::State)?);
        if count > NODES_MAX {
            return Err(field("pairs", "more than there are nodes"));
        }
        let mut pairs = BTreeMap::new();
        let mut last = NodeIndex(0);
        for _ in 0..count {
            let peer = NodeIndex::read("j", &mut r).map_err(EcdsaError::State)?;
            if peer <= last || peer == me {
                return Err(field("pairs", "not ascending, or with itself"));
            }
            last = peer;
            let other = party(&members, peer).map_err(|_| field("j", "no member"))?;
            let body = r.lp4("pair", PAIR_BYTES_MAX).map_err(EcdsaError::State)?;
            let pair = read_pair::<G>(body).ok_or_else(|| field("pair", "not the engine's state"))?;
            if pair.zero.index_counterparty != other || pair.zero.lowest_index != (me < peer) {
                return Err(field("pair", "state of another pair"));
            }
            pairs.insert(peer, pair);
        }
        r.finish().map_err(EcdsaError::State)?;
        Ok(Self::new(inst, me, members, digest, pairs))
    }
}

impl<G: EcdsaGroup> fmt::Debug for Pairwise<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pairwise").field("me", &self.me).field("members", &self.members).finish_non_exhaustive()
    }
}

fn size_of_pair<G: EcdsaGroup>(pair: &PairState<G>) -> Result<usize, EcdsaError> {
    postcard::experimental::serialized_size(&(&pair.zero, &pair.sender, &pair.receiver)).map_err(|_| EcdsaError::Encode)
}

fn read_pair<G: EcdsaGroup>(body: &[u8]) -> Option<Box<PairState<G>>> {
    let ((zero, sender, receiver), rest) = postcard::take_from_bytes::<Stored<G>>(body).ok()?;
    let sound = rest.is_empty() && sender.check_state().is_ok() && receiver.check_state(None).is_ok();
    sound.then(|| Box::new(PairState { zero, sender, receiver }))
}

/// Writes `bytes` at the front of `to` and advances it.
fn put(to: &mut &mut [u8], bytes: &[u8]) -> Result<(), EcdsaError> {
    let (front, rest) = std::mem::take(to).split_at_mut_checked(bytes.len()).ok_or(EcdsaError::Encode)?;
    front.copy_from_slice(bytes);
    *to = rest;
    Ok(())
}
