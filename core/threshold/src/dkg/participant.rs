//! Private state of one node in a run.
//!
//! Owns: `dk_j`, the received sub-shares, the sum of them. The polynomial and the ephemeral scalars live only while dealing. Dropping
//! the participant, on abort or after [`Participant::finish`], wipes everything; nothing is persisted before.
//! Source: threshold.md §3 steps 2, 3 and 5.

use std::fmt;

use dstack_protocol::NodeIndex;
use dstack_protocol::ceremony::{ComplainBody, ReadyBody};
use dstack_secret::Secret;

use crate::dkg::ceremony::{Ceremony, CeremonyError};
use crate::dkg::complaint::complain;
use crate::dkg::deal::{DealPackage, deal};
use crate::dkg::encryption::{EncryptionKey, Envelope, Stream};
use crate::dkg::instance::Instance;
use crate::dkg::sharing::Sharing;
use crate::group::{Group, Ristretto255, SecretScalar};
use crate::prf::{PrfError, PrfShare};

/// The reason why a participant cannot continue.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParticipantError {
    /// This node is not a member, or its key is not the one in its Join. Our fault: the attempt will time out.
    #[error("node {0} does not take part with this key")]
    NotAMember(NodeIndex),
    /// The ceremony is another run.
    #[error("ceremony of another run")]
    OtherRun,
    /// Deals are still missing, or the run has ended.
    #[error("deals are not complete")]
    NotDealt,
    /// [`Participant::check`] has not accepted the deals of this run.
    #[error("sub-shares have not been checked")]
    NotChecked,
    /// `Switched` is not valid.
    #[error(transparent)]
    NotSwitched(#[from] CeremonyError),
    /// The share does not match the log. This cannot happen after a successful check.
    #[error(transparent)]
    NotAShare(#[from] PrfError),
}

/// The message to post once all deals are in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Checked {
    /// Every sub-share is valid.
    Ready(ReadyBody),
    /// One complaint for each invalid sub-share. Never empty.
    Complaints(Vec<ComplainBody>),
}

/// Opens and checks every sub-share for `index`. The share `Σ_i w_i·f_i(j)` comes with [`Checked::Ready`].
pub(super) fn receive<G: Group>(
    ceremony: &Ceremony<G>,
    index: NodeIndex,
    key: &EncryptionKey,
    stream: &mut Stream,
) -> Result<(Checked, Option<SecretScalar<G>>), ParticipantError> {
    if ceremony.instance().key(index) != Some(key.element()) {
        return Err(ParticipantError::NotAMember(index));
    }
    let (deals, sharing) = ceremony.deals().ok_or(ParticipantError::NotDealt)?;
    let inst = ceremony.instance().inst();
    let mut sum = SecretScalar::new(G::scalar_from_u64(0));
    let mut complaints = Vec::new();
    for ((dealer, deal), weight) in deals.iter().zip(&sharing.weights) {
        let sealed = deal.shares.get(&index).ok_or(ParticipantError::NotDealt)?;
        let envelope = Envelope { inst: &inst, dealer: *dealer, recipient: index, ephemeral: &sealed.ephemeral, key: key.element() };
        match envelope.open(&key.shared(&sealed.ephemeral), &sealed.ct, &deal.commitment) {
            Ok(subshare) => sum.accumulate(&subshare.times(*weight)),
            Err(_) => complaints.push(complain(*dealer, key, &sealed.ephemeral, &stream.bytes())),
        }
    }
    if !complaints.is_empty() {
        return Ok((Checked::Complaints(complaints), None));
    }
    let ready = sharing.ready_body(index).ok_or(ParticipantError::NotAMember(index))?;
    assert!(
        Some(&sum.public()) == sharing.verification_key(index),
        "sub-shares that match their commitments sum to the share of the summed commitment"
    );
    Ok((Checked::Ready(ready), Some(sum)))
}

/// One node's secrets in a key generation, from its Join until `Switched`.
pub struct Participant<G: Group> {
    instance: Instance<G>,
    index: NodeIndex,
    key: EncryptionKey,
    stream: Stream,
    package: DealPackage,
    share: Option<SecretScalar<G>>,
}

impl<G: Group> Participant<G> {
    /// Deals for `index`. `key`: the one whose public half is in its Join. `seed`: 64 fresh bytes from the operating system; the same
    /// seed gives the same deal.
    ///
    /// # Errors
    /// [`ParticipantError::NotAMember`].
    pub fn new(instance: Instance<G>, index: NodeIndex, key: EncryptionKey, seed: Secret<64>) -> Result<Self, ParticipantError> {
        if instance.key(index) != Some(key.element()) {
            return Err(ParticipantError::NotAMember(index));
        }
        let mut stream = Stream::new(seed, &instance.inst());
        let package = deal(&instance, index, &mut stream);
        Ok(Self { instance, index, key, stream, package, share: None })
    }

    /// The messages to publish: the commit at once, the body when all commits are in the log.
    #[must_use]
    pub fn package(&self) -> &DealPackage {
        &self.package
    }

    /// Opens and checks every sub-share for this node, once all deals are in the log.
    ///
    /// # Errors
    /// [`ParticipantError::OtherRun`], [`ParticipantError::NotDealt`].
    pub fn check(&mut self, ceremony: &Ceremony<G>) -> Result<Checked, ParticipantError> {
        if *ceremony.instance() != self.instance {
            return Err(ParticipantError::OtherRun);
        }
        let (checked, share) = receive(ceremony, self.index, &self.key, &mut self.stream)?;
        self.share = share;
        Ok(checked)
    }

    /// Returns the share once `Switched` is valid, and wipes the other secrets of the run.
    ///
    /// # Errors
    /// [`ParticipantError`]. The participant is consumed in any case.
    pub fn finish(self, ceremony: &Ceremony<G>) -> Result<Outcome<G>, ParticipantError> {
        if *ceremony.instance() != self.instance {
            return Err(ParticipantError::OtherRun);
        }
        let sharing = ceremony.switched()?.clone();
        let share = self.share.as_ref().ok_or(ParticipantError::NotChecked)?;
        if Some(&share.public()) != sharing.verification_key(self.index) {
            return Err(ParticipantError::NotChecked);
        }
        Ok(Outcome { index: self.index, share: share.to_secret(), instance: self.instance, sharing })
    }
}

impl<G: Group> fmt::Debug for Participant<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Participant").field("index", &self.index).finish_non_exhaustive()
    }
}

/// The result of a run for one node.
pub struct Outcome<G: Group> {
    index: NodeIndex,
    share: Secret<32>,
    instance: Instance<G>,
    sharing: Sharing<G>,
}

impl<G: Group> Outcome<G> {
    /// The public result.
    #[must_use]
    pub fn sharing(&self) -> &Sharing<G> {
        &self.sharing
    }

    /// The node's share `s_j`, canonical encoding.
    #[must_use]
    pub fn share(&self) -> &Secret<32> {
        &self.share
    }
}

impl Outcome<Ristretto255> {
    /// The share of root `prf`, in locked memory, ready to evaluate.
    ///
    /// # Errors
    /// [`PrfError::NotAShare`], which a checked run does not give.
    pub fn into_prf_share(self) -> Result<PrfShare, PrfError> {
        let vk = self.sharing.verification_key(self.index).map(Ristretto255::encode).ok_or(PrfError::NotAShare(self.index))?;
        PrfShare::new(self.index, self.instance.generation(), self.instance.epoch(), self.share, &vk)
    }
}

impl<G: Group> fmt::Debug for Outcome<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outcome").field("index", &self.index).finish_non_exhaustive()
    }
}
