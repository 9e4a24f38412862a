//! The subject of a signing run, rebuilt from this node's applied state.
//!
//! The guard decides whether it may be signed.
//! Never: takes a digest, a serial number or a date from another node.
//! Source: threshold.md §5.1 ("signers MUST NOT sign a digest they were handed"), §5.2.

use std::collections::BTreeMap;

use dstack_certificates::{PublicKey, issue};
use dstack_guard::{Content, SharingId};
use dstack_ledger::view;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::sign::{SignKey, SignObject};
use dstack_protocol::state::{AskRow, State};
use dstack_protocol::{ClusterId, Epoch, NodeIndex, Refusal, RefusalCode, RootTag, Seat};
use dstack_threshold::sign::{Run, Scope, tbs_digest};

/// A pending signature request, with everything that a run needs.
#[derive(Debug, Clone)]
pub(super) struct Subject {
    pub(super) cluster_id: ClusterId,
    pub(super) ask: AskRow,
    pub(super) sharing: SharingId,
    pub(super) threshold: u16,
    pub(super) ca: CaAlgorithm,
    /// The root's public key and every holder's verification key, as the state has them.
    pub(super) public_key: Vec<u8>,
    pub(super) verification_keys: Vec<(NodeIndex, Vec<u8>)>,
    /// The holders in force, with their seats.
    pub(super) seats: BTreeMap<NodeIndex, Seat>,
    pub(super) content: Content,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Algorithm {
    Frost,
    Ecdsa,
}

impl Subject {
    /// Rebuilds the request under `key` at leaf `pos`, if it is still pending and allowed.
    pub(super) fn of(state: &State, cluster_id: &ClusterId, key: &SignKey, pos: u64) -> Result<Self, Refusal> {
        let unknown = || Refusal::new(RefusalCode::SignUnknown, format!("an open ask at leaf {pos}"), "none");
        let ask = state.asked_at(key, pos).ok_or_else(unknown)?.clone();
        let (sharing, row, content) = Content::of(state, cluster_id, &ask)?;
        Ok(Self {
            cluster_id: *cluster_id,
            sharing,
            threshold: row.t,
            ca: state.genesis.ca_algorithm,
            public_key: row.public_key.0.clone(),
            verification_keys: row.vks.iter().map(|(index, vk)| (*index, vk.0.clone())).collect(),
            seats: view::seats_in_force(state)
                .filter(|(_, seat)| row.vks.contains_key(&seat.index))
                .map(|(seat, row)| (row.index, seat))
                .collect(),
            content,
            ask,
        })
    }

    pub(super) fn algorithm(&self) -> Algorithm {
        match (self.sharing.root, self.ca) {
            (RootTag::Ca, CaAlgorithm::Ed25519) => Algorithm::Frost,
            (RootTag::Ca | RootTag::Id | RootTag::Prf | RootTag::Enc, _) => Algorithm::Ecdsa,
        }
    }

    /// The run of `signers`, if these are exactly `t` holders of the epoch in force.
    pub(super) fn run(&self, epoch: Epoch, attempt: u32, signers: &[NodeIndex]) -> Result<Run, Refusal> {
        let refuse = |expected: String, got: String| Refusal::new(RefusalCode::SignRun, expected, got).retry_after(200);
        if epoch != self.sharing.epoch {
            return Err(refuse(format!("a run of epoch {}", self.sharing.epoch), epoch.to_string()));
        }
        let holders = signers.iter().filter(|index| self.seats.contains_key(index)).count();
        if signers.len() != usize::from(self.threshold) || holders != usize::from(self.threshold) {
            let got = format!("{} signers, {holders} of them holders with a seat", signers.len());
            return Err(refuse(format!("exactly {} holders", self.threshold), got));
        }
        let SharingId { root, generation, epoch, .. } = self.sharing;
        let scope = Scope { cluster_id: self.cluster_id, generation, root, epoch, attempt };
        let bound = match &self.content {
            Content::Bytes(bytes) => tbs_digest(bytes),
            Content::Digest(digest) => *digest,
        };
        Run::new(&scope, bound, signers).map_err(|error| refuse("a run".to_owned(), error.to_string()))
    }

    /// The form in which the log stores a signature: inside its certificate, or bare.
    pub(super) fn stored(&self, signature: &[u8]) -> Result<Vec<u8>, Refusal> {
        let internal = |what: String| Refusal::new(RefusalCode::SignatureInvalid, "a signature over what was asked for", what);
        let Content::Bytes(tbs) = &self.content else { return Ok(signature.to_vec()) };
        let plain: &[u8; 64] = signature.first_chunk().ok_or_else(|| internal(format!("{} bytes", signature.len())))?;
        if matches!(self.ask.object, SignObject::Generation { .. }) {
            return Ok(plain.to_vec());
        }
        let root = PublicKey::root(self.ca, &self.public_key).map_err(|error| internal(error.to_string()))?;
        issue::assemble(tbs, &root, plain).map_err(|error| internal(error.to_string()))
    }

    /// Checks that the log would accept `bytes` as the signature.
    pub(super) fn check_stored(&self, bytes: &[u8]) -> Result<(), Refusal> {
        issue::check_stored(&self.cluster_id, self.ca, &self.public_key, &self.ask, bytes)
            .map_err(|error| Refusal::new(RefusalCode::SignatureInvalid, "a signature over what was asked for", error.to_string()))
    }
}
