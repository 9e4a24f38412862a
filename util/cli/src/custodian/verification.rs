//! Verification of a request to deal. Whoever gets `kc` custodians past these checks receives the roots.
//!
//! | input | vouched for by |
//! | --- | --- |
//! | genesis document, software roots | the cluster id, which the custodian states |
//! | operators | their predecessors, from the genesis document on; the custodian's memory shows that they were not replaced |
//! | package, seats, allowed measurements, revocations | `k` operators, who signed the hash of the whole state |
//! | threshold of the new sharing | the genesis document |
//! | encryption keys of the new holders | their evidence, which also covers the Recover document that they run |
//! | collateral | its vendors; it is not older than that of the signed state |
//! | time, TCB policy | the custodian |
//!
//! Source: threshold.md §7; ADR 0043.

use std::collections::{BTreeMap, BTreeSet};

use dstack_attest::{CollateralBundle, TcbPolicy, TrustRoots, VerifiedIdentity, VerifyContext, verify};
use dstack_ledger::commands::ceremony::opening;
use dstack_ledger::commands::collateral::{PinContext, check_pin};
use dstack_ledger::commands::generations::surviving;
use dstack_ledger::runs::verified_rows;
use dstack_ledger::{ClusterDefinition, custodian};
use dstack_policy::node_revocation;
use dstack_protocol::binding::{self, JoinBinding};
use dstack_protocol::ceremony::{Admitted, CeremonyKind, JoinBody, Message, Open};
use dstack_protocol::genesis::AllowedNode;
use dstack_protocol::limits::BEACON_FRESH_MS_MAX;
use dstack_protocol::state::{AttemptRow, PackageRow, Sources, State};
use dstack_protocol::{ClusterId, NodeIndex, Platform, RefusalCode, Seat, UnixMillis, Wire as _};
use dstack_secret::Secret;
use dstack_threshold::custodian_key::CustodianKey;

use super::memory;
use super::request::Request;
use crate::operator::Consent;
use crate::policy::description::utc;

/// The inputs that come from the custodian, and not with the request.
pub(super) struct Pinned {
    pub(super) cluster_id: ClusterId,
    pub(super) seen: Option<State>,
    pub(super) tcb: TcbPolicy,
    pub(super) now: UnixMillis,
}

/// A recovery that passed every check.
pub(super) struct Verified {
    pub(super) definition: ClusterDefinition,
    pub(super) holders: BTreeMap<Seat, VerifiedIdentity>,
    /// The signed state, with the node keys of the holders.
    pub(super) state: State,
    package: PackageRow,
    attempt: AttemptRow,
}

impl Verified {
    pub(super) fn new(pinned: &Pinned, request: &Request) -> Result<Self, String> {
        let definition = definition(pinned, request)?;
        let mut state = definition.base().ok_or("the document leads to no state")?.clone();
        pinned.seen.iter().try_for_each(|seen| memory::continues(seen, &state))?;
        let package = state.resharing.recovering.and_then(|number| state.packages.get(&number)).ok_or("the state has no package")?.clone();

        let reported = request.reported.attempt.as_ref().ok_or("the nodes have opened no recovery")?;
        let open = &reported.open;
        let expected =
            Open { attempt: open.attempt, ..opening(&state, CeremonyKind::Recovery, open.dealers.clone(), open.holders.clone()) };
        if *open != expected || open.holders.len() <= usize::from(expected.t) {
            let (t, epoch) = (expected.t, expected.new_epoch);
            return Err(format!("expected a recovery of all roots into epoch {epoch} with threshold {t} and a spare holder, got {open:?}"));
        }
        let sources = verified_rows(&state, &pinned.cluster_id, &package.attempt).map_err(|code| format!("package: {code}"))?;
        let attempt = AttemptRow {
            sources: Sources(surviving(&state, &sources)),
            custodians: package.attempt.custodians.clone(),
            messages: Vec::new(),
            ..reported.clone()
        };
        state.admissions.extend(open.holders.iter().filter_map(|index| Some((*index, request.reported.admissions.get(index)?.clone()))));

        let collateral = collateral(&state, &request.reported, definition.roots(), pinned.now);
        let context = VerifyContext { now: pinned.now, roots: definition.roots(), collateral: &collateral, tcb: &pinned.tcb };
        let mut verified = Self { definition: definition.clone(), holders: BTreeMap::new(), state, package, attempt };
        let mut hosts = BTreeSet::new();
        for index in &open.holders {
            let (seat, identity) = verified.holder(&context, *index).map_err(|why| format!("Join of node {index}: {why}"))?;
            // One extracted platform key must yield one share at most.
            if !hosts.insert(identity.device_id()) || verified.holders.insert(seat, identity).is_some() {
                return Err(format!("node {index} has the seat or the host of another holder"));
            }
        }
        Ok(verified)
    }

    /// Verifies the Join of `index`. Its seat follows from the evidence.
    fn holder(&self, context: &VerifyContext<'_>, index: NodeIndex) -> Result<(Seat, VerifiedIdentity), String> {
        let (open, governance) = (&self.attempt.open, &self.state.governance);
        let join = self.attempt.joins.get(&index).and_then(|join| JoinBody::decode(&join.body).ok()).ok_or("missing or malformed")?;
        let admitted = self.state.admissions.get(&index).and_then(|row| Admitted::of(&row.admit.body).ok()).ok_or("no node key")?;
        let identity = self.identity(context, &join.evidence)?;
        let report_data = binding::join(&JoinBinding {
            challenges: &[],
            cluster_id: &self.definition.lineage_id(),
            generation: open.generation,
            what: open.what as u8,
            new_epoch: open.new_epoch,
            attempt: open.attempt,
            index,
            beacon_pos: join.beacon_pos,
            beacon: &join.beacon,
            node_key: &admitted.node_key,
            keys: &join.keys,
        });
        identity
            .require_report_data(&report_data)
            .map_err(|error| format!("the evidence is about other keys or another recovery: {error}"))?;
        let names: Vec<_> = allowed_names(governance, &identity).collect();
        if names.is_empty() {
            return Err(format!("measurement {} is not allowed on {}", hex::encode(identity.measurement()), identity.platform().name()));
        }
        let grant = self.definition.seats().iter().find(|grant| grant.platform_identity == identity.platform_identity());
        let seat = grant.ok_or_else(|| format!("machine {} has no seat", hex::encode(identity.platform_identity())))?.seat;
        node_revocation::first_in_force(&governance.revoked, seat, names).map_err(|refusal| refusal.to_string())?;
        Ok((seat, identity))
    }

    /// AWS evidence expires within an hour, and custodians take longer. It has no collateral that could be outdated, so it is also accepted
    /// if it was valid when the nodes joined, which must be after the time of the signed state.
    fn identity(&self, context: &VerifyContext<'_>, evidence: &[u8]) -> Result<VerifiedIdentity, String> {
        verify(evidence, context).or_else(|error| {
            let joined = self.attempt.round_since.max(self.state.log_time).plus_ms(BEACON_FRESH_MS_MAX).min(context.now);
            let then = verify(evidence, &VerifyContext { now: joined, ..*context }).ok();
            let of_aws = then.filter(|identity| matches!(identity.platform(), Platform::Nitro | Platform::NitroTpm));
            of_aws.ok_or_else(|| format!("evidence: {}: {error}", error.class()))
        })
    }

    pub(super) fn may_deal(&self, key: &CustodianKey) -> bool {
        custodian::index_in(&self.package, key).is_some_and(|index| self.attempt.open.dealers.contains(&index))
    }

    pub(super) fn deal(&self, key: &CustodianKey, seed: &Secret<64>, _: &Consent) -> Result<Vec<Message>, RefusalCode> {
        custodian::deal(&self.state, self.definition.cluster_id(), &self.package, &self.attempt, key, seed)
    }
}

/// Verifies the genesis document, the operators' signatures and the exported state, as a new node does.
fn definition(pinned: &Pinned, request: &Request) -> Result<ClusterDefinition, String> {
    let definition = ClusterDefinition::new(&request.reported.genesis.encode(), &request.collateral)?;
    if *definition.cluster_id() != pinned.cluster_id {
        return Err(format!("the request is for another cluster than {}", pinned.cluster_id));
    }
    if request.recovery.recover.not_after < pinned.now {
        return Err(format!("the Recover document expired at {}", utc(request.recovery.recover.not_after)));
    }
    let roots = request.software_roots.iter().try_fold(TrustRoots::production(), |roots, der| roots.with_software_root(der));
    definition.with_roots(roots.map_err(|error| format!("software root: {error}"))?)?.recovered(&request.recovery)
}

/// The nodes' bundle if it is a valid successor of that in the signed state, and otherwise the latter.
fn collateral(signed: &State, reported: &State, roots: &TrustRoots, now: UnixMillis) -> CollateralBundle {
    let context = PinContext::of(signed).at(now);
    let pin = reported.collaterals.get(&reported.collateral_id).map(|bundle| context.pin_of(&bundle.0));
    pin.and_then(|pin| check_pin(&context, roots, &pin).ok()).unwrap_or_else(|| context.in_force())
}

/// The names of a node that `governance` allows.
pub(super) fn allowed_names(governance: &dstack_protocol::state::Governance, node: &VerifiedIdentity) -> impl Iterator<Item = AllowedNode> {
    node.allowed_names(|name| governance.allowed_nodes.contains(&(name.platform.byte(), name.measurement.clone())))
}
