//! Trust decisions of a node: roots, collateral, allowed measurements and platform identities.
//!
//! Owns: the verifiers of peers and clients, configured by the genesis document, the roster and the applied state. The evidence itself is verified in
//! `dstack-attest`. Source: architecture.md §2, §7 "Seats"; threshold.md §3.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, bail};
use dstack_actors::ports::{Log, Now};
use dstack_actors::tcb_warnings::{Subject, TcbWarnings};
use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots, VerifiedIdentity};
use dstack_ledger::ClusterDefinition;
use dstack_ledger::commands::admission;
use dstack_member::known_seats::{KnownSeats, ROSTER_FILE};
use dstack_member::ports::NodeVerifier;
use dstack_policy::node_revocation;
use dstack_protocol::ceremony::AdmitBody;
use dstack_protocol::codec::sha256;
use dstack_protocol::genesis::{AllowedNode, SeatGrant};
use dstack_protocol::state::State;
use dstack_protocol::{ClusterId, Refusal, RefusalCode, Seat, TcbStatus, UnixMillis};
use dstack_ratls::attest_verifier::{Beacons, TrustMaterial};
use dstack_ratls::{AttestVerifier, PeerRole, PeerVerifyError};
use dstack_runtime::guard;

use crate::adapters::pinned_collateral::{ForNodes, Pinned, SAVED_FILE};
use crate::config::Config;

/// Statuses that evidence may have at all; policies and the node's configuration choose among them.
pub(crate) const TCB_EXAMINED: [TcbStatus; 6] = [
    TcbStatus::UpToDate,
    TcbStatus::SwHardeningNeeded,
    TcbStatus::ConfigurationNeeded,
    TcbStatus::ConfigurationAndSwHardeningNeeded,
    TcbStatus::OutOfDate,
    TcbStatus::OutOfDateConfigurationNeeded,
];

/// The widest TCB policy. An app's policy and `node_tcb` narrow it, also for VLEKs.
fn examined(config: &Config) -> TcbPolicy {
    let examined = TcbPolicy::allowing(&TCB_EXAMINED).accepting_vlek();
    if config.collateral.accept_missing_crl { examined.accepting_missing_crl() } else { examined }
}

/// The applied state, connected late because verifiers are made before Raft starts.
#[derive(Default)]
pub(crate) struct Applied(OnceLock<Arc<dyn Log>>);

impl Applied {
    pub(crate) fn connect(&self, log: Arc<dyn Log>) {
        let _second_time_is_the_same = self.0.set(log);
    }

    fn state<T>(&self, read: impl FnOnce(&State) -> T) -> Option<T> {
        dstack_actors::ports::read(&**self.0.get()?, read).ok()
    }
}

/// Beacons for the session rule of client certificates.
struct AppliedBeacons {
    cluster_id: ClusterId,
    applied: Arc<Applied>,
}

impl Beacons for AppliedBeacons {
    fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }
    fn beacon(&self, beacon_pos: u64) -> Option<[u8; 32]> {
        self.applied.state(|state| state.beacons.get(&beacon_pos).map(|row| row.value)).flatten()
    }
}

#[derive(Clone)]
pub(crate) struct Trust {
    definition: Arc<ClusterDefinition>,
    applied: Arc<Applied>,
    /// The seats and their machines.
    pub(crate) known: Arc<KnownSeats>,
    node_tcb: TcbPolicy,
    now: Now,
    /// Apps and nodes whose TCB is accepted but not up to date.
    pub(crate) tcb_warnings: Arc<TcbWarnings>,
    /// Verifies nodes on inbound and outbound connections.
    pub(crate) nodes: Arc<AttestVerifier>,
    pub(crate) clients: Arc<AttestVerifier>,
    /// Whether a software root is trusted here.
    pub(crate) software: bool,
    /// The collateral that the log pins.
    pub(crate) pinned: Arc<Pinned>,
}

impl Trust {
    /// Reads the roots that the configuration names and checks them against the genesis document.
    pub(crate) fn load(config: &Config, definition: &Arc<ClusterDefinition>, now: Now) -> anyhow::Result<Self> {
        let genesis = definition.genesis();
        let software = !config.software_roots.is_empty();
        if software == genesis.software_roots.is_empty() {
            bail!(
                "node.software_roots names {} roots, the genesis document {}: a software root is trusted only where both do",
                config.software_roots.len(),
                genesis.software_roots.len()
            );
        }
        let applied = Arc::new(Applied::default());
        let examined = examined(config);
        let collateral = first_collateral(config, definition, now())?;
        let material = || -> anyhow::Result<TrustMaterial> {
            Ok(TrustMaterial {
                roots: roots(&config.software_roots, &genesis.software_roots)?,
                collateral: collateral.clone(),
                tcb: examined.clone(),
            })
        };
        let pinned = Arc::new(Pinned::default());
        let known = KnownSeats::new(definition);
        for path in [config.genesis.with_file_name(ROSTER_FILE), config.data_dir.join(ROSTER_FILE)] {
            crate::tasks::roster_file::learn(&path, &known, &mut None);
        }
        let mut trust = Self {
            definition: Arc::clone(definition),
            applied: Arc::clone(&applied),
            known,
            node_tcb: if config.collateral.accept_missing_crl {
                config.node_tcb.clone().accepting_missing_crl()
            } else {
                config.node_tcb.clone()
            },
            now,
            tcb_warnings: Arc::default(),
            nodes: Arc::new(AttestVerifier::new(material()?)),
            clients: Arc::new(AttestVerifier::new(material()?)),
            software,
            pinned: Arc::clone(&pinned),
        };
        let accepting = trust.clone();
        let for_nodes = Arc::new(ForNodes(Arc::clone(&pinned)));
        let nodes = AttestVerifier::new(material()?).with_pinned(for_nodes).with_acceptance(Box::new(move |role, identity| match role {
            PeerRole::Node | PeerRole::Server => accepting.connectable(identity).map_err(|refusal| refusal.to_string()),
            PeerRole::Client => Ok(()),
        }));
        let beacons = Arc::new(AppliedBeacons { cluster_id: *definition.cluster_id(), applied });
        trust.nodes = Arc::new(nodes);
        let clients = AttestVerifier::new(material()?).with_beacons(beacons).with_pinned(pinned);
        trust.clients = Arc::new(clients.with_collateral_age_max(config.collateral.age_ms_max));
        Ok(trust)
    }

    /// Digest of this node's TCB policy for peers. Nodes with different digests may disagree about a peer.
    pub(crate) fn node_policy(&self) -> [u8; 32] {
        self.node_tcb.digest()
    }

    /// Connects the applied state, once Raft runs.
    pub(crate) fn connect(&self, log: Arc<dyn Log>) {
        self.applied.connect(Arc::clone(&log));
        self.pinned.connect(log);
    }

    /// Verification of clients' evidence for the verifier pool, guarded against the parser's panics.
    pub(crate) fn client_evidence(&self) -> dstack_actors::ports::VerifyEvidence {
        let judge = Arc::clone(&self.clients);
        Arc::new(move |evidence, collateral_id, now| identity(&judge, evidence, collateral_id, now))
    }

    /// Verifies a node's evidence: the platform identity of `seat`, an allowed measurement, and `report_data`.
    pub(crate) fn node_evidence(&self, seat: Seat, evidence: &[u8], report_data: &[u8; 64], now: UnixMillis) -> Result<(), Refusal> {
        let identity = identity(&self.nodes, evidence, &self.nodes.collateral_id(), now)?;
        if identity.report_data() != report_data {
            return Err(Refusal::new(RefusalCode::EvidenceInvalid, hex::encode(report_data), hex::encode(identity.report_data())));
        }
        self.admissible(seat, &identity)
    }

    /// Verifies the evidence of a Join, which must also prove the host that the seat was admitted on. While a cluster forms, a leader can
    /// vouch for a false host with keys of its own.
    pub(crate) fn join_evidence(&self, seat: Seat, evidence: &[u8], report_data: &[u8; 64], now: UnixMillis) -> Result<(), Refusal> {
        self.node_evidence(seat, evidence, report_data, now)?;
        let admitted = self.applied.state(|state| admission::hosts(state).find(|(of, _)| *of == seat)).flatten();
        let (_, host) = admitted.ok_or_else(|| Refusal::new(RefusalCode::NotAdmitted, "a filled seat", seat.to_string()))?;
        self.on_host(&host, evidence, now)
    }

    fn on_host(&self, stated: &[u8; 32], evidence: &[u8], now: UnixMillis) -> Result<(), Refusal> {
        let proved = self.host(evidence, now)?;
        if proved == *stated {
            return Ok(());
        }
        Err(Refusal::new(RefusalCode::EvidenceInvalid, format!("host {} of the Admit", hex::encode(stated)), hex::encode(proved)))
    }

    /// Verifies evidence of this node's own device by the rules for nodes.
    pub(crate) fn own(&self, evidence: &[u8], now: UnixMillis) -> Result<Arc<VerifiedIdentity>, Refusal> {
        identity(&self.nodes, evidence, &self.nodes.collateral_id(), now)
    }

    /// Whether a node with this identity may be in this seat.
    pub(crate) fn admissible(&self, seat: Seat, identity: &VerifiedIdentity) -> Result<(), Refusal> {
        self.measured(identity)?;
        self.not_revoked(identity)?;
        self.has_accepted_tcb(identity)?;
        // The state alone decides: the directory may have a roster that was approved and never activated.
        self.applied.state(|state| is_machine_of(state.grants(), seat, identity)).unwrap_or_else(|| self.of_seat(seat, identity))
    }

    /// Whether a node with this identity gets a connection. A node whose state is old must reach peers with a build that was allowed since.
    fn connectable(&self, identity: &VerifiedIdentity) -> Result<(), Refusal> {
        let known = self.known.get();
        let is_allowed_since = identity.allowed_names(|node| known.allows_since_genesis(node)).next().is_some();
        if !is_allowed_since {
            self.measured(identity)?;
        }
        self.not_cut_off(identity)?;
        self.has_accepted_tcb(identity)
    }

    /// Whether the log allows this name; before genesis is applied, whether the document does.
    fn allows(&self, node: &AllowedNode) -> bool {
        let key = (node.platform.byte(), node.measurement.clone());
        self.applied.state(|state| state.governance.allowed_nodes.contains(&key)).unwrap_or_else(|| self.definition.allows(node))
    }

    /// Whether the node has an allowed name.
    fn measured(&self, identity: &VerifiedIdentity) -> Result<(), Refusal> {
        if identity.allowed_names(|node| self.allows(node)).next().is_none() {
            let unendorsed = if identity.missing_endorsement().is_some() { ", on a firmware without a pinned endorsement" } else { "" };
            let got = format!("measurement with SHA-256 {}{unendorsed}", hex::encode(sha256(&[identity.measurement()])));
            let expected = format!("a node measurement that the log allows on {}", identity.platform().name());
            return Err(Refusal::new(RefusalCode::MeasurementNotAllowed, expected, got));
        }
        Ok(())
    }

    /// The names of a node that operators have allowed, or else its whole measurement.
    fn names(&self, identity: &VerifiedIdentity) -> Vec<AllowedNode> {
        let names: Vec<_> = identity.allowed_names(|node| self.allows(node) || self.known.get().allows_since_genesis(node)).collect();
        if names.is_empty() { vec![whole(identity)] } else { names }
    }

    fn has_accepted_tcb(&self, identity: &VerifiedIdentity) -> Result<(), Refusal> {
        // By log time, so that a grace ends for all nodes together; before there is a log, by the own clock.
        let applied = self.applied.state(|state| (state.log_time, state.tcb_known.clone()));
        let (at, known) = applied.unwrap_or_else(|| ((self.now)(), BTreeMap::new()));
        let standing = dstack_policy::check_tcb(&self.node_tcb, identity.tcb(), &known, at)?;
        if let Some(seat) = self.known.get().seat_of(identity.platform_identity()) {
            self.tcb_warnings.note(Subject::Node(seat), standing, at);
        }
        Ok(())
    }

    /// Whether a connected node may still take part: asked for each request, since a revocation ends no connection by itself.
    pub(crate) fn not_revoked(&self, identity: &VerifiedIdentity) -> Result<(), Refusal> {
        self.name_in_force(identity).map(drop)
    }

    /// As [`Self::not_revoked`], for a connection and the answers on it. A node that is being restored passes too (ADR 0075).
    pub(crate) fn not_cut_off(&self, identity: &VerifiedIdentity) -> Result<(), Refusal> {
        let Err(refusal) = self.not_revoked(identity) else { return Ok(()) };
        let seat = self.known.get().seat_of(identity.platform_identity()).unwrap_or(Seat(0));
        let standing = self.applied.state(|state| self.known.unrevokes.standing(state)).ok_or(refusal)?;
        node_revocation::first_in_force(&standing, seat, self.names(identity)).map(drop)
    }

    /// The first of [`Self::names`] that is not revoked.
    fn name_in_force(&self, identity: &VerifiedIdentity) -> Result<Option<AllowedNode>, Refusal> {
        let (seat, names) = (self.known.get().seat_of(identity.platform_identity()).unwrap_or(Seat(0)), self.names(identity));
        let applied = self.applied.state(|state| node_revocation::first_in_force(&state.governance.revoked, seat, names.clone()));
        applied.unwrap_or_else(|| Ok(names.into_iter().next()))
    }

    /// Whether the platform is the one that the seat is granted to.
    pub(crate) fn of_seat(&self, seat: Seat, identity: &VerifiedIdentity) -> Result<(), Refusal> {
        is_machine_of(self.known.get().grants(), seat, identity)
    }
}

fn whole(identity: &VerifiedIdentity) -> AllowedNode {
    AllowedNode { platform: identity.platform(), measurement: identity.measurement().to_vec() }
}

fn is_machine_of(grants: &[SeatGrant], seat: Seat, identity: &VerifiedIdentity) -> Result<(), Refusal> {
    let Some(grant) = grants.iter().find(|grant| grant.seat == seat) else {
        return Err(Refusal::new(RefusalCode::PlatformIdentity, "a seat that the roster lists", seat.to_string()));
    };
    if grant.platform_identity != identity.platform_identity() {
        let got = hex::encode(identity.platform_identity());
        return Err(Refusal::new(RefusalCode::PlatformIdentity, hex::encode(&grant.platform_identity), got));
    }
    Ok(())
}

impl NodeVerifier for Trust {
    fn measurement(&self, evidence: &[u8], now: UnixMillis) -> Result<AllowedNode, Refusal> {
        let identity = self.own(evidence, now)?;
        Ok(self.name_in_force(&identity).ok().flatten().unwrap_or_else(|| whole(&identity)))
    }

    fn host(&self, evidence: &[u8], now: UnixMillis) -> Result<[u8; 32], Refusal> {
        Ok(self.own(evidence, now)?.device_id())
    }

    fn verify_admit(&self, body: &AdmitBody, report_data: &[u8; 64], now: UnixMillis) -> Result<(), Refusal> {
        self.node_evidence(body.seat, &body.evidence, report_data, now)?;
        self.on_host(&body.host, &body.evidence, now)?;
        if self.names(&*self.own(&body.evidence, now)?).contains(&body.node) {
            return Ok(());
        }
        let proved = self.measurement(&body.evidence, now)?;
        // The state knows nodes by what their Admit states: a false statement would hide a node from a revocation.
        let told = |node: &AllowedNode| format!("{} {}", node.platform.name(), hex::encode(sha256(&[&node.measurement])));
        Err(Refusal::new(RefusalCode::EvidenceInvalid, told(&proved), told(&body.node)))
    }
}

/// The collateral for peers until this node has a state. The host can choose the saved bundle, but only among those that are valid now.
fn first_collateral(config: &Config, definition: &ClusterDefinition, now: UnixMillis) -> anyhow::Result<CollateralBundle> {
    let first = CollateralBundle::parse(definition.collateral()).context("collateral bundle")?;
    let Ok(saved) = std::fs::read(config.data_dir.join(SAVED_FILE)) else { return Ok(first) };
    let is_valid = |bundle: &CollateralBundle| {
        let (before, roots) = (first.facts(), definition.roots());
        let is_older = bundle.facts().iter().any(|(fmspc, facts)| before.get(fmspc).is_some_and(|old| facts.older_part(old).is_some()));
        let has_all_lists = first.x509().unexpired_missing_from(bundle.x509(), now).is_none();
        !is_older && has_all_lists && bundle.check(now, roots).is_ok() && bundle.x509().check(now, roots).is_empty()
    };
    let saved = guard::run(|| CollateralBundle::parse(&saved).ok().filter(is_valid));
    Ok(saved.ok().flatten().unwrap_or(first))
}

fn identity(judge: &AttestVerifier, evidence: &[u8], collateral_id: &[u8; 32], now: UnixMillis) -> Result<Arc<VerifiedIdentity>, Refusal> {
    match guard::run(|| judge.identity_under(collateral_id, evidence, now)) {
        Ok(verdict) => verdict.map_err(refusal_of),
        Err(guard::Panicked) => Err(Refusal::new(RefusalCode::InternalParser, "a verdict", "the parser failed on these bytes")),
    }
}

/// The refusal for evidence that does not verify.
pub(crate) fn refusal_of(error: PeerVerifyError) -> Refusal {
    match error {
        PeerVerifyError::CollateralExpired { part, expired_at_ms, now_ms } => {
            let got = format!("{part} over since {expired_at_ms}, {} ms ago", now_ms.saturating_sub(expired_at_ms));
            Refusal::new(RefusalCode::CollateralExpired, "collateral inside its validity", got)
        }
        PeerVerifyError::Evidence { class, detail } => {
            Refusal::new(RefusalCode::EvidenceInvalid, "evidence that verifies", format!("{class}: {detail}"))
        }
        PeerVerifyError::CollateralTooOld { issued_ms, age_ms_max, now_ms } => {
            let got = format!("issued at {issued_ms}, {} ms ago", now_ms.saturating_sub(issued_ms));
            Refusal::new(RefusalCode::CollateralTooOld, format!("collateral issued at most {age_ms_max} ms ago"), got)
        }
        error @ PeerVerifyError::CollateralMissing { .. } => {
            Refusal::new(RefusalCode::CollateralChanged, "a bundle of this node's state", error.to_string()).retry_after(100)
        }
        error => Refusal::new(RefusalCode::EvidenceInvalid, "evidence that verifies", error.to_string()),
    }
}

/// The vendors' roots and those software roots that the configuration and the genesis document both name.
pub(crate) fn roots(files: &[PathBuf], named: &[[u8; 32]]) -> anyhow::Result<TrustRoots> {
    let mut roots = TrustRoots::production();
    for file in files {
        let der = Config::read(file)?;
        roots = roots.with_software_root(&der).map_err(|error| anyhow::anyhow!("{}: {error}", file.display()))?;
    }
    for root in roots.iter().filter(|root| root.is_software()) {
        if !named.contains(root.spki_sha256()) {
            bail!("software root with SPKI {} is not named by the genesis document", hex::encode(root.spki_sha256()));
        }
    }
    Ok(roots)
}

#[cfg(test)]
mod tests;
