//! Signer sets and cosigned tree heads: verification of head signatures against a quorum.
//!
//! Owns: the signer set of one `members_version`, strict Ed25519 verification, the quorum size. Never: holds a private key.
//! Source: threshold.md §0 (`Sign`: strict, canonical, no small-order key) and §2.6 (`q = ⌊(N+f)/2⌋+1`).

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::log::{CosignedTreeHead, Head, SignedTreeHead};
use dstack_protocol::renewal::Renewal;
use dstack_protocol::roster::Retirement;
use dstack_protocol::{ClusterId, NodeIndex};
use ed25519_dalek::{Signature, VerifyingKey};

use crate::error::AuditError;

/// Public keys of the nodes that may sign heads of one `members_version`: Raft voters and witnesses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignerSet {
    members_version: u64,
    quorum: usize,
    keys: BTreeMap<NodeIndex, VerifyingKey>,
}

impl SignerSet {
    /// Creates the signer set of `members_version`. `faulty` is the number of Byzantine signers to tolerate: `f` of the genesis document.
    ///
    /// # Errors
    /// [`AuditError::SignerKey`] for a key that is not canonical or has small order, [`AuditError::SignerTwice`] for a repeated index or key
    /// or index 0, [`AuditError::NoSigners`] for an empty list.
    pub fn new(members_version: u64, faulty: u16, signers: impl IntoIterator<Item = (NodeIndex, [u8; 32])>) -> Result<Self, AuditError> {
        let mut keys = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for (index, bytes) in signers {
            let key = strict_key(&bytes).ok_or(AuditError::SignerKey { index })?;
            if index.0 == 0 || keys.insert(index, key).is_some() || !seen.insert(bytes) {
                return Err(AuditError::SignerTwice { index });
            }
        }
        if keys.is_empty() {
            return Err(AuditError::NoSigners { members_version });
        }
        let quorum = keys.len().saturating_add(faulty.into()) / 2 + 1;
        Ok(Self { members_version, quorum, keys })
    }

    #[must_use]
    pub fn members_version(&self) -> u64 {
        self.members_version
    }

    /// Number of valid signatures that certify a head: `⌊(N+f)/2⌋+1`.
    #[must_use]
    pub fn quorum(&self) -> usize {
        self.quorum
    }

    /// The signers' indices, ascending.
    pub fn indices(&self) -> impl Iterator<Item = NodeIndex> {
        self.keys.keys().copied()
    }

    /// Verifies `signature` over `message` under the key of the signer `index`.
    ///
    /// # Errors
    /// [`AuditError::UnknownSigner`] or [`AuditError::BadSignature`].
    pub fn verify(&self, index: NodeIndex, message: &[u8], signature: &[u8; 64]) -> Result<(), AuditError> {
        let unknown = AuditError::UnknownSigner { index, members_version: self.members_version };
        let key = self.keys.get(&index).ok_or(unknown)?;
        // threshold.md §0: strict verification.
        key.verify_strict(message, &Signature::from_bytes(signature)).map_err(|_| AuditError::BadSignature { index })
    }

    /// Verifies one signed head.
    ///
    /// # Errors
    /// [`AuditError::OtherMembers`], [`AuditError::UnknownSigner`] or [`AuditError::BadSignature`].
    pub fn verify_head(&self, cluster_id: &ClusterId, signed: &SignedTreeHead) -> Result<(), AuditError> {
        self.same_members(&signed.head)?;
        self.verify(signed.index, &signed.head.signed_bytes(cluster_id), &signed.sig)
    }

    /// Verifies a cosigned tree head: at least [`SignerSet::quorum`] distinct signers have signed it. Invalid signatures are dropped from
    /// the result.
    ///
    /// # Errors
    /// [`AuditError::OtherMembers`]; [`AuditError::BelowQuorum`] lists the indices of the invalid signatures.
    pub fn certify(&self, cluster_id: &ClusterId, cert: &CosignedTreeHead) -> Result<CertifiedHead, AuditError> {
        self.same_members(&cert.head)?;
        let message = cert.head.signed_bytes(cluster_id);
        let mut valid = BTreeMap::new();
        let mut bad = Vec::new();
        for (index, signature) in &cert.signatures {
            match self.verify(*index, &message, signature) {
                Ok(()) => {
                    valid.insert(*index, *signature);
                }
                Err(_) => bad.push(*index),
            }
        }
        self.certified(cert.head, valid).map_err(|have| AuditError::BelowQuorum { need: self.quorum, have, bad })
    }

    /// Verifies that a quorum of these signers has signed `retirement`, and that none of its signatures is invalid.
    ///
    /// # Errors
    /// [`AuditError::OtherMembers`], [`AuditError::BelowQuorum`], or an error of [`SignerSet::verify`].
    pub fn verify_retirement(&self, cluster_id: &ClusterId, retirement: &Retirement) -> Result<(), AuditError> {
        self.verify_quorum(retirement.members_version, &retirement.signed_bytes(cluster_id), &retirement.signatures)
    }

    /// Verifies that a quorum of this set has signed `renewal`, and returns the next set.
    ///
    /// # Errors
    /// As [`Self::verify_retirement`]; [`AuditError::UnknownSigner`] or an error of [`Self::new`] for its keys.
    pub fn renewed(&self, cluster_id: &ClusterId, faulty: u16, renewal: &Renewal) -> Result<Self, AuditError> {
        let members_version = renewal.occasion.members_version;
        self.verify_quorum(members_version, &renewal.signed_bytes(cluster_id), &renewal.signatures)?;
        if let Some(index) = renewal.keys.keys().copied().find(|index| !self.keys.contains_key(index)) {
            return Err(AuditError::UnknownSigner { index, members_version });
        }
        let keys = self.keys.iter().map(|(index, key)| (*index, renewal.keys.get(index).copied().unwrap_or(key.to_bytes())));
        Self::new(members_version.saturating_add(1), faulty, keys)
    }

    fn verify_quorum(&self, members_version: u64, message: &[u8], signatures: &BTreeMap<NodeIndex, [u8; 64]>) -> Result<(), AuditError> {
        if members_version != self.members_version {
            return Err(AuditError::OtherMembers { need: self.members_version, have: members_version });
        }
        if signatures.len() < self.quorum {
            return Err(AuditError::BelowQuorum { need: self.quorum, have: signatures.len(), bad: Vec::new() });
        }
        signatures.iter().try_for_each(|(index, signature)| self.verify(*index, message, signature))
    }

    /// The cosigned tree head with these already verified signatures. The error is their number, if it is below the quorum.
    fn certified(&self, head: Head, signatures: BTreeMap<NodeIndex, [u8; 64]>) -> Result<CertifiedHead, usize> {
        if signatures.len() < self.quorum {
            return Err(signatures.len());
        }
        Ok(CertifiedHead { cert: CosignedTreeHead { head, signatures: signatures.into_iter().collect() } })
    }

    fn same_members(&self, head: &Head) -> Result<(), AuditError> {
        if head.members_version != self.members_version {
            return Err(AuditError::OtherMembers { need: self.members_version, have: head.members_version });
        }
        Ok(())
    }
}

/// Proof value: a head with valid signatures of a quorum. Its only constructors are [`SignerSet::certify`] and [`HeadTally::add`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertifiedHead {
    cert: CosignedTreeHead,
}

impl CertifiedHead {
    #[must_use]
    pub fn head(&self) -> &Head {
        &self.cert.head
    }

    /// The wire form, with the valid signatures only, ascending by signer.
    #[must_use]
    pub fn cosigned(&self) -> &CosignedTreeHead {
        &self.cert
    }

    /// Indices of the signers, ascending.
    pub fn signers(&self) -> impl Iterator<Item = NodeIndex> {
        self.cert.signatures.iter().map(|(index, _)| *index)
    }
}

/// Result of adding one head signature to a [`HeadTally`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HeadVote {
    /// The signature is valid. The head has no quorum yet, or had one before.
    Counted,
    /// The signature completed the quorum.
    Certified(CertifiedHead),
    /// The signer had signed another head of the same size before. Callers raise an alarm that names it, and go on (threshold.md §2.6).
    Equivocation {
        /// The equivocating signer.
        culprit: NodeIndex,
        /// The head that it signed first.
        first: Box<SignedTreeHead>,
        /// The head that was added now.
        second: Box<SignedTreeHead>,
    },
}

/// Collector of head signatures for one log size. It keeps at most one head for each signer, which bounds its memory.
#[derive(Debug, Clone)]
pub struct HeadTally {
    cluster_id: ClusterId,
    signers: SignerSet,
    size: u64,
    votes: BTreeMap<NodeIndex, SignedTreeHead>,
    certified: Option<Head>,
}

impl HeadTally {
    /// An empty tally for the heads of one size.
    #[must_use]
    pub fn new(cluster_id: ClusterId, signers: SignerSet, size: u64) -> Self {
        Self { cluster_id, signers, size, votes: BTreeMap::new(), certified: None }
    }

    /// Adds one signed head.
    ///
    /// # Errors
    /// [`AuditError::OtherSize`], or an error of [`SignerSet::verify_head`].
    pub fn add(&mut self, signed: SignedTreeHead) -> Result<HeadVote, AuditError> {
        if signed.head.size != self.size {
            return Err(AuditError::OtherSize { need: self.size, have: signed.head.size });
        }
        self.signers.verify_head(&self.cluster_id, &signed)?;
        if let Some(first) = self.votes.get(&signed.index).filter(|first| first.head != signed.head) {
            return Ok(HeadVote::Equivocation { culprit: signed.index, first: Box::new(*first), second: Box::new(signed) });
        }
        self.votes.insert(signed.index, signed);
        if self.certified == Some(signed.head) {
            return Ok(HeadVote::Counted);
        }
        let same = self.votes.values().filter(|vote| vote.head == signed.head).map(|vote| (vote.index, vote.sig)).collect();
        Ok(match self.signers.certified(signed.head, same) {
            Ok(certified) => {
                self.certified = Some(signed.head);
                HeadVote::Certified(certified)
            }
            Err(_) => HeadVote::Counted,
        })
    }

    /// All valid signatures added so far, ascending by signer.
    pub fn votes(&self) -> impl Iterator<Item = &SignedTreeHead> {
        self.votes.values()
    }
}

/// Decodes a public key that is canonical and not of small order (threshold.md §0).
fn strict_key(bytes: &[u8; 32]) -> Option<VerifyingKey> {
    // A canonical y coordinate is below 2^255 − 19. The library also decodes the larger values, as second encodings of small numbers.
    let [low, middle @ .., high] = bytes;
    if *low >= 0xed && middle.iter().all(|byte| *byte == 0xff) && high & 0x7f == 0x7f {
        return None;
    }
    VerifyingKey::from_bytes(bytes).ok().filter(|key| !key.is_weak())
}
