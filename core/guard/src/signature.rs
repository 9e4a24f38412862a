//! The permit for a share of a signature.
//!
//! `apply` checks a request for a signature, but a snapshot can bring one that `apply` never saw. So the signer checks again that the
//! object follows from its basis, and builds the bytes itself.

use dstack_certificates::{PublicKey, issue};
use dstack_ledger::commands::signature::{check_server, may_state};
use dstack_protocol::codec::sha256;
use dstack_protocol::env::{EnvFormat, EnvKeyId};
use dstack_protocol::governance::{ActionKind, Object};
use dstack_protocol::limits::CLOCK_SKEW_MS_MAX;
use dstack_protocol::release::{KeyClass, Mode};
use dstack_protocol::sign::{Basis, SignObject};
use dstack_protocol::state::{AskRow, RootRow, State};
use dstack_protocol::{ClusterId, Epoch, Generation, Refusal, RefusalCode, RootTag, Seat, UnixMillis};

use crate::memory::{Guard, Scope};
use crate::partial::PartialPermit;

/// What the signer has verified itself, outside the state.
#[derive(Debug)]
pub enum Verified {
    /// Nothing, which suffices for objects that follow from the state.
    Nothing,
    /// Evidence of an allowed node on the machine of this seat covers the key of the server certificate.
    ServerKey(Seat),
    /// The app's claim to this object: its signature, its evidence, and the app's policy.
    Claim(Box<SignObject>),
    /// The release from which the author says that it has the key.
    Release(Box<PartialPermit>),
}

/// Identifies the sharing that a run uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharingId {
    pub root: RootTag,
    pub generation: Generation,
    pub epoch: Epoch,
    /// The instance id of the ceremony that made it.
    pub inst: [u8; 32],
}

/// The data to sign.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// A TBSCertificate or a statement.
    Bytes(Vec<u8>),
    /// A digest of typed fields.
    Digest([u8; 32]),
}

impl Content {
    /// The sharing in force that signs for `ask`, and the data that it signs.
    ///
    /// # Errors
    /// The root is missing, the generation or the app is revoked, or the object has a malformed key.
    pub fn of<'a>(state: &'a State, cluster_id: &ClusterId, ask: &AskRow) -> Result<(SharingId, &'a RootRow, Self), Refusal> {
        check_not_revoked(state, &ask.object)?;
        let (root, generation) = (ask.object.root(), ask.object.generation());
        let missing = || Refusal::new(RefusalCode::RootMissing, format!("root {} in force", root.name()), "it is not").retry_after(1000);
        let row = state.roots.get(&(generation, root)).ok_or_else(missing)?;
        let sharing = SharingId { root, generation, epoch: row.epoch, inst: row.inst };
        if let Some(digest) = ask.object.identity_digest() {
            return Ok((sharing, row, Self::Digest(digest)));
        }
        let root_key = PublicKey::root(state.genesis.ca_algorithm, &row.public_key.0);
        let bytes = root_key.and_then(|root_key| issue::to_be_signed(cluster_id, ask, &root_key, &state.kms_hosts()));
        let bytes = bytes.map_err(|error| Refusal::new(RefusalCode::Internal, "an ask that can be rebuilt", error.to_string()))?;
        Ok((sharing, row, Self::Bytes(bytes)))
    }

    /// The bytes of a FROST run.
    pub fn message(&self) -> &[u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Digest(digest) => digest,
        }
    }

    /// The 32 bytes of an ECDSA run.
    pub fn digest(&self) -> [u8; 32] {
        match self {
            Self::Bytes(bytes) => sha256(&[bytes]),
            Self::Digest(digest) => *digest,
        }
    }
}

/// Permits one sharing to sign one content.
#[derive(Debug)]
#[must_use]
pub struct SignaturePermit {
    sharing: SharingId,
    content: Content,
}

impl SignaturePermit {
    pub fn sharing(&self) -> SharingId {
        self.sharing
    }

    pub fn content(&self) -> &Content {
        &self.content
    }
}

impl Guard {
    /// Decides on a request for a signature. `now` is this node's clock.
    ///
    /// # Errors
    /// [`RefusalCode::NotReady`] for a state that this process does not trust; [`RefusalCode::SignBasis`], [`RefusalCode::SignPinned`],
    /// [`RefusalCode::SignTimestamp`], or as [`Content::of`].
    pub fn signature(
        &self,
        state: &State,
        cluster_id: &ClusterId,
        ask: &AskRow,
        verified: &Verified,
        now: UnixMillis,
    ) -> Result<SignaturePermit, Refusal> {
        self.check(state, ask.object.app_id().map_or(Scope::Cluster, Scope::KeysOf))?;

        // A certificate lasts from the time of its request, so a date in the future would outlast a revocation.
        let dated = ask.log_time.0.max(ask.object.timestamp_s().unwrap_or(0).saturating_mul(1000));
        if dated > now.0.saturating_add(CLOCK_SKEW_MS_MAX) {
            return Err(Refusal::new(RefusalCode::SignTimestamp, format!("a date up to {now}"), dated.to_string()));
        }
        check_basis(state, ask, verified)?;

        let (sharing, _, content) = Content::of(state, cluster_id, ask)?;
        Ok(SignaturePermit { sharing, content })
    }
}

/// Checks that the object follows from its basis.
fn check_basis(state: &State, ask: &AskRow, verified: &Verified) -> Result<(), Refusal> {
    let require = |holds: bool, expected: &str| {
        if holds { Ok(()) } else { Err(Refusal::new(RefusalCode::SignBasis, expected, "a request without it")) }
    };
    let (object, key) = (&ask.object, ask.object.key());
    let is_published = |format, app_id, envpub: &[u8; 32]| {
        let id = EnvKeyId { generation: key.generation(), app_id, app_epoch: key.app_epoch() };
        require(state.env_key_for(format, id).as_ref() == Ok(envpub), "the env key that is published")
    };
    let pinned = |code| Refusal::new(code, "an app without a pinned key", "one with another key");

    match (object, ask.basis, verified) {
        // The certificate has nothing but the root's own key, and that is trusted.
        (SignObject::RootCa { .. }, Basis::State, _) => Ok(()),

        // Guests follow this statement to other roots. The keys of the successor are among the trusted sharings.
        (SignObject::Generation { generation, .. }, Basis::State, _) => {
            let is_approved = state.decision_on(Generation(generation.0.saturating_add(1))) == Some(ActionKind::NewGeneration);
            let names_successor = state.succession_of(*generation).as_ref() == Some(object);
            require(is_approved && names_successor, "the roots of a generation that the operators approved")
        }

        (SignObject::EnvKey { app_id, envpub, .. } | SignObject::EnvKeyAt { app_id, envpub, .. }, Basis::State, _) => {
            is_published(EnvFormat::Encrypted, *app_id, envpub)
        }
        (SignObject::SealedEnvKeyAt { app_id, envpub, .. }, Basis::State, _) => is_published(EnvFormat::Sealed, *app_id, envpub),

        (SignObject::Server { request, .. }, Basis::State, Verified::ServerKey(seat)) => {
            require(check_server(state, request)? == *seat && request.index == ask.author, "a key of the requesting node")
        }

        (SignObject::AppKey { .. }, Basis::Claim { .. }, Verified::Claim(claimed)) => {
            require(**claimed == *object, "a claim to the key that is to be signed")?;
            let earlier = state.latest_signed(&key).filter(|signed| matches!(signed.ask.basis, Basis::Claim { .. }));
            if earlier.is_some_and(|signed| signed.ask.object != *object) { Err(pinned(RefusalCode::SignPinned)) } else { Ok(()) }
        }

        // Only the node that combined a key can know its public half.
        (SignObject::AppCa { app_id, .. } | SignObject::AppKey { app_id, .. }, Basis::Release { .. }, Verified::Release(release)) => {
            let (row, grant) = (release.clearance().row(), release.clearance().grant());
            let class = if matches!(object, SignObject::AppCa { .. }) { KeyClass::P256 } else { KeyClass::K256 };
            let has_key = grant.key_requests().iter().any(|asked| (asked.class, asked.app_epoch) == (class, key.app_epoch()));
            let is_of_app = (grant.app_id(), grant.generation()) == (*app_id, key.generation());
            let is_of_author = (row.mode, row.coordinator) == (Mode::Legacy, ask.author);
            require(has_key && is_of_app && is_of_author, "a release of that key to the requesting node")?;
            may_state(state, object, ask.author).map_err(pinned)
        }

        _ => require(false, "a basis that fits the object"),
    }
}

/// A revocation after the request stops every signature that is not given yet.
fn check_not_revoked(state: &State, object: &SignObject) -> Result<(), Refusal> {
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
