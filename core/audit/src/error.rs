//! Error type of this crate.
//!
//! Each variant documents who is at fault.
//!
//! Never: contains key material or free text from a peer.

use dstack_protocol::{DecodeError, NodeIndex};

use crate::fork::Fork;

/// Why a proof, a receipt, a head or a log was refused.
#[non_exhaustive]
#[derive(Debug, Clone, thiserror::Error, PartialEq, Eq)]
pub enum AuditError {
    /// The log has 2⁶⁴−1 leaves, and nothing more can be recorded.
    #[error("log is full at {size} leaves")]
    LogFull { size: u64 },
    /// The number of peaks of a frontier is not the number of set bits of its size. Fault of the local disk or of the snapshot's sender: refuse
    /// the frontier.
    #[error("frontier of {size} leaves needs {need} peaks, has {have}")]
    FrontierShape { size: u64, need: usize, have: usize },
    /// A proof was requested or supplied for a leaf or size outside the tree. Caller's fault.
    #[error("position {pos} is outside a tree of {size} leaves")]
    OutOfTree {
        /// Leaf number, or the smaller size of a consistency proof.
        pos: u64,
        size: u64,
    },
    /// The node store lacks a node that the proof needs. Local fault: rebuild the store from the leaves.
    #[error("merkle node level {level} index {index} is not at hand")]
    MissingNode {
        /// Height above the leaves.
        level: u8,
        /// Position of the node at that height, from the left.
        index: u64,
    },
    /// The number of hashes does not fit the proof's position and size. Sender's fault: refuse the proof.
    #[error("proof for {pos} in {size} has {have} hashes, which is {}", if *.too_long { "too many" } else { "too few" })]
    ProofLength {
        /// Leaf number, or the smaller size.
        pos: u64,
        size: u64,
        have: usize,
        too_long: bool,
    },
    /// The root hash computed from the proof is not the stated one. Sender's fault: refuse the proof, and suspect a fork.
    #[error("proof for {pos} in {size} does not lead to the stated root")]
    RootMismatch {
        /// Leaf number, or the smaller size.
        pos: u64,
        size: u64,
    },

    /// A signer's key is not a canonical Ed25519 key, or has small order. Fault of the list's author: refuse the list.
    #[error("key of signer {index} is not a canonical Ed25519 key")]
    SignerKey { index: NodeIndex },
    /// A signer list has a repeated index, a repeated key, or index 0. Fault of the list's author: refuse the list.
    #[error("signer {index} is in the list twice, or its key is, or it is 0")]
    SignerTwice { index: NodeIndex },
    /// A signer list is empty. Fault of the list's author.
    #[error("members version {members_version} has no signers")]
    NoSigners { members_version: u64 },
    /// A signature names an index that is not in the signer set of that version. Sender's fault: refuse the signature.
    #[error("{index} is no signer of members version {members_version}")]
    UnknownSigner { index: NodeIndex, members_version: u64 },
    /// A signature does not verify. Sender's fault: refuse it. The named signer is not proven faulty, because anyone can name it.
    #[error("signature of {index} does not verify")]
    BadSignature { index: NodeIndex },
    /// A head was checked against the signer set of another version. Sender's fault, or the caller's for choosing the wrong set.
    #[error("head is of members version {have}, judged by {need}")]
    OtherMembers {
        /// Version of the signer set.
        need: u64,
        /// Version in the head.
        have: u64,
    },
    /// A cosigned tree head names a signer set that was not in force at its size. The head is forged, or the log lacks an admission.
    #[error("certificate of size {size} names members version {members_version}, which was not in force there")]
    UnknownMembers { members_version: u64, size: u64 },
    /// A head of another size was added to a tally. Caller's fault.
    #[error("head of size {have} in a tally of size {need}")]
    OtherSize {
        /// Size of the tally.
        need: u64,
        /// Size of the head.
        have: u64,
    },
    /// A head has too few valid signatures for a quorum. Sender's fault: refuse it and ask another node.
    #[error("certificate has {have} valid signatures, needs {need}")]
    BelowQuorum {
        need: usize,
        have: usize,
        /// Indices named by the invalid signatures.
        bad: Vec<NodeIndex>,
    },
    /// A receipt is for another intent than the one requested. Sender's fault: use no key, and ask another node.
    #[error("receipt is for another intent")]
    OtherIntent,
    /// A record is not that of the intent. Sender's fault: use no key.
    #[error("record at {pos}: {field} is not that of the intent")]
    NotTheRecord {
        pos: u64,
        /// The first field that differs.
        field: &'static str,
    },
    /// No holder's head was given to compare with the receipt. Caller's fault: a receipt alone does not prove that the log is the cluster's.
    #[error("no holder vouches for the receipt")]
    NoVouchers,
    /// Holders report another position, size or root than the receipt. One side is faulty: use no key.
    #[error("{} holders vouch for another log", holders.len())]
    HolderDisagrees { holders: Vec<NodeIndex> },
    /// A record or body in a log does not decode. Fault of the node that wrote the log.
    #[error("record {pos}: {source}")]
    Undecodable { pos: u64, source: DecodeError },
    /// A record breaks a rule of the log. Fault of the node that wrote the log.
    #[error("record {pos}: {rule}")]
    LogRule { pos: u64, rule: &'static str },
    /// A cosigned tree head contradicts the log. The log was altered, or the cluster forked; the evidence holds both sides.
    #[error("{0}")]
    Fork(Box<Fork>),
    /// A cosigned tree head covers more leaves than the log has: the end of the log is missing.
    #[error("log ends at {have} leaves, a certificate covers {need}")]
    LogTooShort {
        /// Size of the cosigned tree head.
        need: u64,
        /// Size of the log.
        have: u64,
    },
}

impl AuditError {
    /// Nodes that this error proves or suspects to be faulty, ascending. Empty if none can be named.
    #[must_use]
    pub fn culprits(&self) -> &[NodeIndex] {
        match self {
            Self::HolderDisagrees { holders } => holders,
            Self::Fork(fork) => fork.culprits(),
            Self::SignerKey { index } | Self::SignerTwice { index } => std::slice::from_ref(index),
            Self::LogFull { .. }
            | Self::FrontierShape { .. }
            | Self::OutOfTree { .. }
            | Self::MissingNode { .. }
            | Self::ProofLength { .. }
            | Self::RootMismatch { .. }
            | Self::NoSigners { .. }
            | Self::UnknownSigner { .. }
            | Self::BadSignature { .. }
            | Self::OtherMembers { .. }
            | Self::OtherSize { .. }
            | Self::UnknownMembers { .. }
            | Self::BelowQuorum { .. }
            | Self::OtherIntent
            | Self::NotTheRecord { .. }
            | Self::NoVouchers
            | Self::Undecodable { .. }
            | Self::LogRule { .. }
            | Self::LogTooShort { .. } => &[],
        }
    }
}
