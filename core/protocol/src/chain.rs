//! The chain whose contracts decide about apps, and the blocks at which nodes ask them.
//!
//! Source: ADR 0069.

use crate::codec::{DecodeError, Reader, Wire, Writer, ascending};
use crate::enums::enum_bytes;
use crate::hosts::{read_hosts, write_hosts};
use crate::ids::{ClusterId, NodeIndex};
use crate::layout::impl_field;
use crate::limits::{HOST_BYTES_MAX, NODES_MAX, SEAT_HOSTS_MAX};
use crate::{enum_names, wire_layout};

/// How far the time of a block may be ahead of a node's clock, seconds.
pub const BLOCK_AHEAD_S_MAX: u64 = 30;

/// The blocks in which a contract must allow a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Grant {
    /// The newest block.
    Head = 0,
    /// The newest block and the one that providers call `safe`.
    Safe = 1,
    /// The newest block and the one that providers call `finalized`.
    Finalized = 2,
}

enum_names!(Grant: Head => "head", Safe => "safe", Finalized => "finalized",);
enum_bytes!(Grant as "grant", else "unknown grant");

/// Body of [`crate::governance::ActionKind::SetChain`]:
/// `chain_id(8) ‖ kms_contract(20) ‖ age_s(2) ‖ renew_s(1) ‖ grant(1) ‖ q(1) ‖ count(1) ‖ { lp(host) }* ascending`.
/// An empty body ends the use of a chain.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ChainSettings {
    /// The chain's id of EIP-155.
    pub chain_id: u64,
    /// Address of the `DstackKms` contract.
    pub kms_contract: [u8; 20],
    /// Age of the newest block from which nothing is released: 5 to 300 seconds.
    pub age_s: u16,
    /// Longest time for which a node serves without looking for a newer block: 1 to 60 seconds, and less than `age_s`.
    pub renew_s: u8,
    /// Where an app must be allowed.
    pub grant: Grant,
    /// Number of a node's providers that must give equal answers.
    pub quorum: u8,
    /// The 1 to 8 hosts at which nodes may have providers.
    pub hosts: Vec<String>,
}

impl ChainSettings {
    /// Checks the ranges of the numbers.
    ///
    /// # Errors
    /// [`DecodeError::Field`] names the rule.
    pub fn check(&self) -> Result<(), DecodeError> {
        let require = |holds: bool, field, reason| holds.then_some(()).ok_or(DecodeError::Field { field, reason });
        require(self.chain_id != 0 && self.kms_contract != [0; 20], "chain", "the chain id and the contract must not be zero")?;
        require((5..=300).contains(&self.age_s), "age_s", "must be 5 to 300")?;
        require((1..=60).contains(&self.renew_s) && u16::from(self.renew_s) < self.age_s, "renew_s", "must be 1 to 60, and below the age")?;
        require((1..=self.hosts.len()).contains(&self.quorum.into()), "quorum", "must be at least 1, and at most the number of hosts")
    }
}

impl Wire for ChainSettings {
    const BYTES_MAX: usize = 34 + SEAT_HOSTS_MAX * (2 + HOST_BYTES_MAX);
    fn write(&self, w: &mut Writer) {
        w.u64(self.chain_id).raw(&self.kms_contract).u16(self.age_s).u8(self.renew_s).u8(self.grant.byte()).u8(self.quorum);
        write_hosts(w, &self.hosts);
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let settings = Self {
            chain_id: r.u64("chain_id")?,
            kms_contract: r.array("kms_contract")?,
            age_s: r.u16("age_s")?,
            renew_s: r.u8("renew_s")?,
            grant: Grant::read(r)?,
            quorum: r.u8("quorum")?,
            hosts: read_hosts(r, 1)?,
        };
        settings.check().map(|()| settings)
    }
}

/// What providers must agree on about a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Block {
    /// Its height.
    pub number: u64,
    /// Its timestamp, Unix seconds.
    pub time: u64,
    /// The hash by which calls name it.
    pub hash: [u8; 32],
    /// Root of the state after it.
    pub state_root: [u8; 32],
}

wire_layout! {
    Block, max 80;
    number,
    time,
    hash,
    state_root,
}
impl_field!(Block);

/// The blocks by which all nodes judge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct View {
    /// The newest block.
    pub head: Block,
    /// A block that must never be replaced: the safe one with [`Grant::Safe`], else the finalized one.
    pub settled: Block,
}

wire_layout! {
    View, max 160;
    head,
    settled,
}

impl View {
    /// `"DKMS-V1-VIEWMSG" ‖ cluster_id(32) ‖ SHA-256(SetChain action) ‖ head ‖ settled`.
    #[must_use]
    pub fn signed_bytes(&self, cluster_id: &ClusterId, action_hash: &[u8; 32]) -> Vec<u8> {
        let mut w = Writer::labelled("DKMS-V1-VIEWMSG");
        w.raw(&cluster_id.0).raw(action_hash).value(self);
        w.into_bytes()
    }

    /// Whether its head is later than that of `last`. Time comes first, because a reorganisation can shorten a chain.
    #[must_use]
    pub fn is_after(&self, last: &Self) -> bool {
        (self.head.time, self.head.number) > (last.head.time, last.head.number)
    }
}

/// A view with the signatures of the nodes whose own providers show it: `View ‖ count(2) ‖ { i(2) ‖ sig(64) }* ascending`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedView {
    /// The blocks.
    pub view: View,
    /// Ed25519 signatures by node keys over [`View::signed_bytes`].
    pub signatures: Vec<(NodeIndex, [u8; 64])>,
}

impl Wire for SignedView {
    const BYTES_MAX: usize = View::BYTES_MAX + 2 + 66 * NODES_MAX;
    fn write(&self, w: &mut Writer) {
        w.value(&self.view).count2(self.signatures.len());
        self.signatures.iter().for_each(|(index, sig)| _ = w.u16(index.0).raw(sig));
    }
    fn read(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (view, count) = (View::read(r)?, r.count2("signatures", NODES_MAX)?);
        let signatures = r.list("signatures", count, 66, |r| Ok((NodeIndex(r.u16("i")?), r.array("sig")?)))?;
        ascending("signatures", signatures.iter().map(|(index, _)| index))?;
        Ok(Self { view, signatures })
    }
}
