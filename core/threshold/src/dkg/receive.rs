//! A holder's check of its sub-shares, which yields its share or its complaints.
//!
//! Source: threshold.md §3 steps 3 and 5.

use dstack_protocol::NodeIndex;
use dstack_protocol::ceremony::{ComplainBody, ReadyBody};

use crate::dkg::ceremony::Ceremony;
use crate::dkg::complaint::complain;
use crate::dkg::encryption::{EncryptionKey, Envelope, Stream};
use crate::group::{Group, SecretScalar};

/// The reason why a holder cannot open its sub-shares.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// This node is not a member, or its key is not the one in its Join. Our fault: the attempt will time out.
    #[error("node {0} does not take part with this key")]
    NotAMember(NodeIndex),
    /// Deals are still missing, or the run has ended.
    #[error("deals are not complete")]
    NotDealt,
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
) -> Result<(Checked, Option<SecretScalar<G>>), ReceiveError> {
    if ceremony.instance().key(index) != Some(key.element()) {
        return Err(ReceiveError::NotAMember(index));
    }
    let (deals, sharing) = ceremony.deals().ok_or(ReceiveError::NotDealt)?;
    let inst = ceremony.instance().inst();
    let mut sum = SecretScalar::new(G::scalar_from_u64(0));
    let mut complaints = Vec::new();
    for ((dealer, deal), weight) in deals.iter().zip(&sharing.weights) {
        let sealed = deal.shares.get(&index).ok_or(ReceiveError::NotDealt)?;
        let envelope = Envelope { inst: &inst, dealer: *dealer, recipient: index, ephemeral: &sealed.ephemeral, key: key.element() };
        match envelope.open(&key.shared(&sealed.ephemeral), &sealed.ct, &deal.commitment) {
            Ok(subshare) => sum.accumulate(&subshare.times(*weight)),
            Err(_) => complaints.push(complain(*dealer, key, &sealed.ephemeral, &stream.bytes())),
        }
    }
    if !complaints.is_empty() {
        return Ok((Checked::Complaints(complaints), None));
    }
    let ready = sharing.ready_body(index).ok_or(ReceiveError::NotAMember(index))?;
    assert!(
        Some(&sum.public()) == sharing.verification_key(index),
        "sub-shares that match their commitments sum to the share of the summed commitment"
    );
    Ok((Checked::Ready(ready), Some(sum)))
}
