//! The subject of a signing run, rebuilt from this node's applied state.
//!
//! Owns: the checks before signing, the bytes to sign, the run id.
//! Never: takes a digest, a serial number or a date from another node.
//! Source: threshold.md §5.1 ("signers MUST NOT sign a digest they were handed"), §5.2.

use std::collections::BTreeMap;

use dstack_certificates::{PublicKey, issue};
use dstack_ledger::view;
use dstack_protocol::codec::sha256;
use dstack_protocol::genesis::CaAlgorithm;
use dstack_protocol::governance::Object;
use dstack_protocol::sign::{SignKey, SignObject};
use dstack_protocol::state::{AskRow, State};
use dstack_protocol::{ClusterId, Epoch, NodeIndex, Refusal, RefusalCode, RootTag, Seat};
use dstack_threshold::sign::{Run, Scope, tbs_digest};

use crate::share_holder::SharingId;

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

/// The data to sign.
#[derive(Debug, Clone)]
pub(super) enum Content {
    /// A TBSCertificate or a statement.
    Bytes(Vec<u8>),
    /// A digest of typed fields.
    Digest([u8; 32]),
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
        allowed(state, &ask.object)?;
        let root = ask.object.root();
        let (generation, ca) = (ask.object.generation(), state.genesis.ca_algorithm);
        let missing = || Refusal::new(RefusalCode::RootMissing, format!("root {} in force", root.name()), "it is not").retry_after(1000);
        let row = state.roots.get(&(generation, root)).ok_or_else(missing)?;
        let internal = |what: String| Refusal::new(RefusalCode::Internal, "an ask that can be rebuilt", what);
        let content = match ask.object.identity_digest() {
            Some(digest) => Content::Digest(digest),
            None => {
                let root_key = PublicKey::root(ca, &row.public_key.0).map_err(|error| internal(error.to_string()))?;
                let tbs = issue::to_be_signed(cluster_id, &ask, &root_key, &state.kms_hosts());
                Content::Bytes(tbs.map_err(|error| internal(error.to_string()))?)
            }
        };
        Ok(Self {
            cluster_id: *cluster_id,
            sharing: SharingId { root, generation, epoch: row.epoch, inst: row.inst },
            threshold: row.t,
            ca,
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
            (RootTag::Ca | RootTag::Id | RootTag::Prf, _) => Algorithm::Ecdsa,
        }
    }

    /// The bytes of a FROST run.
    pub(super) fn message(&self) -> Vec<u8> {
        match &self.content {
            Content::Bytes(bytes) => bytes.clone(),
            Content::Digest(digest) => digest.to_vec(),
        }
    }

    /// The 32 bytes of an ECDSA run.
    pub(super) fn digest(&self) -> [u8; 32] {
        match &self.content {
            Content::Bytes(bytes) => sha256(&[bytes]),
            Content::Digest(digest) => *digest,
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

/// Checks the latest applied state: a revocation after the request stops every signature that is not given yet.
fn allowed(state: &State, object: &SignObject) -> Result<(), Refusal> {
    let generation = object.generation();
    if state.governance.revoked.contains(&Object::Generation(generation)) {
        return Err(Refusal::new(RefusalCode::GenerationRevoked, "a generation that is not revoked", generation.to_string()));
    }
    if state.is_destroyed(generation) {
        return Err(Refusal::new(RefusalCode::GenerationRetired, "a generation that is not destroyed", generation.to_string()));
    }
    if let Some(app_id) = object.app_id() {
        state.app(&app_id).map_err(|code| Refusal::new(code, "an app that may be served", app_id.to_string()))?;
    }
    Ok(())
}
