//! Production [`PeerVerifier`], built on `dstack-attest`.
//!
//! Owns: the trust material in force, the verdict cache, the check of both key bindings, and the caller's acceptance rule.
//! Never: fetches collateral, or caches a refusal.
//! Source: threshold.md §2.2 (session rule; verdicts cached until earliest expiry or a change of collateral).

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use dstack_attest::{AttestError, CollateralBundle, TcbPolicy, TrustRoots, VerifiedIdentity, VerifyContext, verify, verify_legacy};
use dstack_protocol::codec::{Reader, sha256};
use dstack_protocol::collateral::MissingCollateral;
use dstack_protocol::limits::EVIDENCE_BYTES_MAX;
use dstack_protocol::{ClusterId, UnixMillis, binding};

use crate::metrics;
use crate::peer_certificate::{Binding, PeerCertificate, PeerRole};
use crate::peer_verifier::{PeerVerifier, PeerVerifyError};
pub use crate::verdict_cache::VERDICTS_MAX;
use crate::verdict_cache::VerdictCache;

/// The beacons a node knows, for the session rule.
pub trait Beacons: Send + Sync {
    /// The cluster that sessions must name.
    fn cluster_id(&self) -> ClusterId;
    /// The value of the beacon at this leaf, if it is one and still kept.
    fn beacon(&self, beacon_pos: u64) -> Option<[u8; 32]>;
}

/// The collateral that the log pins. It is consulted at each verification, so it must answer from memory.
pub trait PinnedCollateral: Send + Sync {
    /// Id of the bundle in force. `None` until the log has one; the bundle of the trust material applies until then.
    fn in_force(&self) -> Option<[u8; 32]>;
    /// The bundle of that id: in force, or named by an open intent.
    fn bundle(&self, id: &[u8; 32]) -> Option<CollateralBundle>;
}

/// Number of parsed bundles that are cached besides the initial one.
const BUNDLES_KEPT: usize = 8;

/// Rule that accepts or refuses a verified identity. Its error states the expected and the actual value.
pub type Acceptance = Box<dyn Fn(PeerRole, &VerifiedIdentity) -> Result<(), String> + Send + Sync>;

/// Inputs of evidence verification.
pub struct TrustMaterial {
    pub roots: TrustRoots,
    pub collateral: CollateralBundle,
    /// Allowed states of the platforms.
    pub tcb: TcbPolicy,
}

/// Verifies peers' evidence and caches the verdicts.
pub struct AttestVerifier {
    material: RwLock<Arc<InForce>>,
    verdicts: Mutex<VerdictCache<VerifiedIdentity>>,
    beacons: Option<Arc<dyn Beacons>>,
    pinned: Option<Arc<dyn PinnedCollateral>>,
    /// Trust material for each pinned bundle, most recently used last.
    others: Mutex<Vec<Arc<InForce>>>,
    collateral_age_ms_max: u64,
    wants: Mutex<MissingCollateral>,
    acceptance: Acceptance,
}

struct InForce {
    material: TrustMaterial,
    /// Counts replacements, so that a verdict under other roots or another TCB policy is never found again.
    version: u64,
}

impl AttestVerifier {
    /// Accepts every identity whose evidence verifies under dstack's binding.
    pub fn new(material: TrustMaterial) -> Self {
        Self {
            material: RwLock::new(Arc::new(InForce::new(material, 0))),
            verdicts: Mutex::new(VerdictCache::default()),
            beacons: None,
            pinned: None,
            others: Mutex::default(),
            collateral_age_ms_max: u64::MAX,
            wants: Mutex::default(),
            acceptance: Box::new(|_role, _identity| Ok(())),
        }
    }

    /// Also accepts session certificates from clients.
    pub fn with_beacons(mut self, beacons: Arc<dyn Beacons>) -> Self {
        self.beacons = Some(beacons);
        self
    }

    /// Verifies with the collateral that the log pins, as soon as there is any.
    pub fn with_pinned(mut self, pinned: Arc<dyn PinnedCollateral>) -> Self {
        self.pinned = Some(pinned);
        self
    }

    /// Refuses evidence whose collateral is older than this, even if it has not expired.
    pub fn with_collateral_age_max(mut self, age_ms_max: u64) -> Self {
        self.collateral_age_ms_max = age_ms_max;
        self
    }

    /// Applies this rule to every identity, cached or not.
    pub fn with_acceptance(mut self, acceptance: Acceptance) -> Self {
        self.acceptance = acceptance;
        self
    }

    /// Replaces the trust material; forgets all verdicts.
    pub fn replace(&self, material: TrustMaterial) {
        {
            let mut in_force = self.material.write().unwrap_or_else(PoisonError::into_inner);
            *in_force = Arc::new(InForce::new(material, in_force.version.wrapping_add(1)));
        }
        *self.verdicts() = VerdictCache::default();
    }

    /// Id of the collateral in force.
    pub fn collateral_id(&self) -> [u8; 32] {
        let pinned = self.pinned.as_ref().and_then(|pinned| pinned.in_force());
        pinned.unwrap_or_else(|| *self.in_force().material.collateral.id())
    }

    /// The identity that `evidence` proves, from the cache if possible. Key binding and acceptance rule are not checked.
    ///
    /// # Errors
    /// [`PeerVerifyError::Evidence`].
    pub fn identity(&self, evidence: &[u8], now: UnixMillis) -> Result<Arc<VerifiedIdentity>, PeerVerifyError> {
        self.identity_under(&self.collateral_id(), evidence, now)
    }

    /// As [`Self::identity`], with the bundle `collateral_id` that an intent's row names.
    ///
    /// # Errors
    /// [`PeerVerifyError::Evidence`], [`PeerVerifyError::CollateralTooOld`], [`PeerVerifyError::CollateralMissing`].
    pub fn identity_under(
        &self,
        collateral_id: &[u8; 32],
        evidence: &[u8],
        now: UnixMillis,
    ) -> Result<Arc<VerifiedIdentity>, PeerVerifyError> {
        let identity = self.verdict(&*self.with_bundle(collateral_id)?, evidence, now)?;
        // This applies to cached verdicts too, because their collateral keeps ageing.
        match identity.collateral_issued() {
            Some(issued) if now.since(issued) > self.collateral_age_ms_max => {
                Err(PeerVerifyError::CollateralTooOld { issued_ms: issued.0, age_ms_max: self.collateral_age_ms_max, now_ms: now.0 })
            }
            _ => Ok(identity),
        }
    }

    fn verdict(&self, in_force: &InForce, evidence: &[u8], now: UnixMillis) -> Result<Arc<VerifiedIdentity>, PeerVerifyError> {
        let key = sha256(&[&in_force.version.to_be_bytes(), in_force.material.collateral.id(), evidence]);
        if let Some(identity) = self.verdicts().find(&key, now) {
            metrics::verdict("cached");
            return Ok(identity);
        }
        let TrustMaterial { roots, collateral, tcb } = &in_force.material;
        let identity = verify_any(evidence, &VerifyContext { now, roots, collateral, tcb }).map_err(|error| {
            self.note_missing(&error);
            metrics::verdict("refused");
            match error {
                AttestError::CollateralExpired { part, expired_at_ms, now_ms } => {
                    PeerVerifyError::CollateralExpired { part, expired_at_ms, now_ms }
                }
                // The sender is not at fault here, so the refusal says who must act.
                error if error.missing_collateral().is_some() => {
                    PeerVerifyError::Evidence { class: error.class().as_str(), detail: format!("{error}; {}", error.explain().fix) }
                }
                error => PeerVerifyError::Evidence { class: error.class().as_str(), detail: error.to_string() },
            }
        })?;
        metrics::verdict("verified");
        if let Some(want) = identity.missing_endorsement() {
            self.wants.lock().unwrap_or_else(PoisonError::into_inner).add([want]);
        }
        let identity = Arc::new(identity);
        let kept = self.verdicts().keep(key, &identity, identity.earliest_expiry());
        metrics::verdicts_kept(kept);
        Ok(identity)
    }

    /// The trust material with the bundle `id`. A bundle is parsed once.
    fn with_bundle(&self, id: &[u8; 32]) -> Result<Arc<InForce>, PeerVerifyError> {
        let first = self.in_force();
        if first.material.collateral.id() == id {
            return Ok(first);
        }
        let same = |other: &Arc<InForce>| other.material.collateral.id() == id && other.version == first.version;
        let known = self.others.lock().unwrap_or_else(PoisonError::into_inner).iter().find(|other| same(other)).cloned();
        if let Some(known) = known {
            return Ok(known);
        }
        let bundle = self.pinned.as_ref().and_then(|pinned| pinned.bundle(id));
        let collateral = bundle.ok_or_else(|| PeerVerifyError::CollateralMissing { id: hex::encode(id) })?;
        let material = TrustMaterial { roots: first.material.roots.clone(), collateral, tcb: first.material.tcb.clone() };
        let made = Arc::new(InForce { material, version: first.version });
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        if others.len() >= BUNDLES_KEPT {
            others.remove(0);
        }
        others.push(Arc::clone(&made));
        Ok(made)
    }

    /// Takes the list of collateral that was missing since the last call. The list is bounded. It comes from unverified evidence, so the
    /// collateral may not exist.
    pub fn wants(&self) -> MissingCollateral {
        std::mem::take(&mut *self.wants.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn note_missing(&self, error: &AttestError) {
        if let Some(want) = error.missing_collateral() {
            self.wants.lock().unwrap_or_else(PoisonError::into_inner).add([want]);
        }
    }

    fn in_force(&self) -> Arc<InForce> {
        Arc::clone(&self.material.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn verdicts(&self) -> MutexGuard<'_, VerdictCache<VerifiedIdentity>> {
        self.verdicts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn expected_report_data(&self, certificate: &PeerCertificate<'_>) -> Result<[u8; 64], PeerVerifyError> {
        let beacon_pos = match certificate.binding {
            Binding::Dstack => return Ok(binding::ratls_certificate(certificate.spki)),
            Binding::Hello { report_data } => return Ok(report_data),
            Binding::Session { beacon_pos } => beacon_pos,
        };
        let refused = PeerVerifyError::SessionNotAllowed { role: certificate.role };
        if certificate.role != PeerRole::Client {
            return Err(refused);
        }
        let beacons = self.beacons.as_ref().ok_or(refused)?;
        let beacon = beacons.beacon(beacon_pos).ok_or(PeerVerifyError::UnknownBeacon { beacon_pos })?;
        Ok(binding::session(&beacons.cluster_id(), beacon_pos, &beacon, certificate.spki))
    }
}

impl PeerVerifier for AttestVerifier {
    fn verify_peer(&self, certificate: &PeerCertificate<'_>) -> Result<Arc<VerifiedIdentity>, PeerVerifyError> {
        // The cheap check comes first, so that a session with an unknown beacon costs no verification.
        let expected = self.expected_report_data(certificate)?;
        let identity = self.identity(certificate.evidence, certificate.now)?;
        // dstack/attestation.md §3: report_data == SHA-512("ratls-cert:" ‖ SPKI); threshold.md §2.2 for sessions.
        if *identity.report_data() != expected {
            return Err(PeerVerifyError::Binding);
        }
        (self.acceptance)(certificate.role, &identity).map_err(|reason| PeerVerifyError::NotAccepted { reason })?;
        Ok(identity)
    }
}

impl fmt::Debug for AttestVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AttestVerifier").field("collateral_id", &hex::encode(self.collateral_id())).finish_non_exhaustive()
    }
}

impl InForce {
    fn new(material: TrustMaterial, version: u64) -> Self {
        // Trust in a software root must be visible in the log.
        for root in material.roots.iter().filter(|root| root.is_software() && is_first(root.spki_sha256())) {
            tracing::warn!(root = hex::encode(root.spki_sha256()), "a software root is trusted: nothing under it is backed by hardware");
        }
        Self { material, version }
    }
}

/// Whether this process sees the root for the first time. Its verifiers, one for each kind of peer, trust the same roots.
fn is_first(spki_sha256: &[u8; 32]) -> bool {
    static NAMED: Mutex<BTreeSet<[u8; 32]>> = Mutex::new(BTreeSet::new());
    NAMED.lock().unwrap_or_else(PoisonError::into_inner).insert(*spki_sha256)
}

/// Evidence as threshold.md §2.2 writes it: a versioned attestation, or `"DKMS-V1-LEGACY" ‖ lp4(quote) ‖ lp4(event log)`.
fn verify_any(evidence: &[u8], context: &VerifyContext<'_>) -> Result<VerifiedIdentity, AttestError> {
    match legacy_pair(evidence) {
        Some((quote, event_log)) => verify_legacy(quote, event_log, context),
        None => verify(evidence, context),
    }
}

/// Splits legacy evidence into quote and event log.
pub(crate) fn legacy_pair(evidence: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut reader = Reader::new(evidence);
    reader.label("DKMS-V1-LEGACY").ok()?;
    let quote = reader.lp4("quote", EVIDENCE_BYTES_MAX).ok()?;
    let event_log = reader.lp4("event log", EVIDENCE_BYTES_MAX).ok()?;
    reader.finish().ok()?;
    Some((quote, event_log))
}
