//! Verification of exports, and the first state of a recovered lineage.
//!
//! An export comes from a disk whose host may lie. Its signatures lead back to the genesis document and to the first nodes of its lineage,
//! but nothing in it proves who those nodes were, or that it is the newest. Each operator compares both with a remembered [`Landmark`]
//! before signing. Nodes and custodians then rely on the operators' signatures.
//!
//! Never: reads a file or a clock. Source: threshold.md §7; ADR 0044.

use std::collections::BTreeMap;

use dstack_audit::{SignerSet, founders_hash};
use dstack_policy::governance as quorum;
use dstack_protocol::collateral::Pin;
use dstack_protocol::genesis::{Genesis, SeatGrant, collateral_id};
use dstack_protocol::governance::{Action, ActionKind, Approval, Entry, Object};
use dstack_protocol::log::CosignedTreeHead;
use dstack_protocol::recovery::{Export, Landmark, Recover, RecoveryFile};
use dstack_protocol::state::{LineageRow, Seating, State};
use dstack_protocol::upgrade::Format;
use dstack_protocol::{NodeIndex, Seat, UnixMillis, Wire as _};

use crate::commands::{backup, collateral, epochs, generations, governance};
use crate::definition::{ClusterDefinition, Recovered};
use crate::leaves::{frontier, head};
use crate::snapshot;
use crate::view::verifies;

/// Longest validity of a document.
const VALID_MS: u64 = 7 * 86_400_000;

/// Whether a cluster could be recovered from `state`. No other state is exported.
#[must_use]
pub fn is_exportable(state: &State) -> bool {
    state.packages.values().any(|package| backup::covers(state, package)) && state.resharing.recovering.is_none()
}

/// The summary of `state` that operators remember; `None` until the nodes of its lineage have the roots.
#[must_use]
pub fn landmark(state: &State) -> Option<Landmark> {
    let founders = state.members.get(&0).filter(|_| !state.roots.is_empty() && state.resharing.recovering.is_none())?;
    Some(Landmark {
        lineage: state.lineage_number(),
        founders: founders_hash(founders.signers.values()),
        actions: state.governance.versions.values().fold(0, |sum, version| sum.saturating_add(*version)),
        size: state.size,
        log_root: frontier(state).root(),
        log_time: state.log_time,
    })
}

/// Verifies an export of any lineage of this cluster, and returns its state.
///
/// # Errors
/// A description of the defect.
pub fn verify_export(definition: &ClusterDefinition, export: &Export) -> Result<State, String> {
    let state = snapshot::checked(definition, &export.state, Format::NEWEST)?;
    if head(&state, Some(state.root())) != export.cosigned.head {
        return Err("the state is not the one that the cosigned head names".to_owned());
    }
    verify_head(&state, &export.cosigned)?;
    if is_exportable(&state) { Ok(state) } else { Err("the state has no backup package, or its own recovery is not complete".to_owned()) }
}

/// Verifies a cosigned tree head under the signers of `state`.
///
/// # Errors
/// A description of the defect.
pub fn verify_head(state: &State, cosigned: &CosignedTreeHead) -> Result<(), String> {
    let signers = state.members.get(&state.members_version).map(|members| members.signers.clone()).unwrap_or_default();
    let signers = SignerSet::new(state.members_version, state.genesis.f, signers);
    let certified = signers.and_then(|signers| signers.certify(&state.genesis.cluster_id(), cosigned));
    certified.map(drop).map_err(|error| format!("cosigned head: {error}"))
}

/// A document that continues `export`, whose verified state is `state`, on the same machines. It prefers a package with the newest
/// generation, because custodians who have proved one refuse an older one, and then a package that counts.
#[must_use]
pub fn draft(state: &State, export: &Export, now: UnixMillis) -> Recover {
    let covering = state.packages.iter().filter(|(_, package)| backup::covers(state, package));
    let is_whole = |package| backup::has(package, state.newest_generation()) && (backup::counts(package) || !package.spoiled);
    let package = covering.max_by_key(|(number, package)| (is_whole(package), backup::counts(package), **number));
    Recover {
        cluster_id: state.genesis.cluster_id(),
        lineage: state.lineage_number().saturating_add(1),
        head: export.cosigned.head,
        last_head: export.cosigned.head,
        package: package.map_or(0, |(number, _)| *number),
        seats: last_machines(state),
        revocations: Vec::new(),
        collateral_id: state.collateral_id,
        made: now,
        not_after: now.plus_ms(VALID_MS),
    }
}

/// The machines of the last roster, members first, on the seats from 1. A lineage begins with as many seats as the genesis document has.
fn last_machines(state: &State) -> Vec<SeatGrant> {
    let mut listed: Vec<_> = state.seating.roster.seats.iter().collect();
    listed.sort_by_key(|listing| (state.seating.retired.contains_key(&listing.grant.seat), listing.is_spare));
    (1..=state.genesis.n).zip(listed).map(|(seat, listing)| SeatGrant { seat: Seat(seat), ..listing.grant.clone() }).collect()
}

/// A revocation of `object` for [`Recover::revocations`]. It expires as soon as log time moves.
#[must_use]
pub fn revocation(state: &State, object: Object) -> Action {
    let (cluster_id, base_version) = (state.genesis.cluster_id(), quorum::version(&state.governance, &object));
    Action { cluster_id, kind: ActionKind::Revoke, object, base_version, body: Vec::new(), not_after: state.log_time }
}

/// Verifies everything in `file` but the number of its signers, and returns the exported state.
///
/// # Errors
/// A description of the defect.
pub fn verify_proposal(definition: &ClusterDefinition, file: &RecoveryFile) -> Result<State, String> {
    let (state, recover) = (verify_export(definition, &file.export)?, &file.recover);
    let expected = draft(&state, &file.export, recover.made);
    if (recover.cluster_id, recover.lineage, recover.head) != (expected.cluster_id, expected.lineage, expected.head) {
        return Err("the document is not about this export".to_owned());
    }
    if file.last_cosigned.head != recover.last_head || recover.last_head.size < recover.head.size {
        return Err("the last head of the old log is not the cosigned one, or precedes the export".to_owned());
    }
    verify_head(&state, &file.last_cosigned)?;
    if recover.not_after > expected.not_after {
        return Err("the document is valid for more than a week".to_owned());
    }
    if !state.packages.contains_key(&recover.package) {
        return Err(format!("the export has the packages {:?}, and the document names {}", state.packages.keys(), recover.package));
    }
    if !state.packages.get(&recover.package).is_some_and(|package| backup::covers(&state, package)) {
        return Err(format!("package {} lacks generation {}", recover.package, state.newest_generation()));
    }
    check_seats(&state, &recover.seats)?;
    let mut revoked = state.governance.revoked.clone();
    for action in &recover.revocations {
        let is_revocable = matches!(action.object, Object::App(_) | Object::Measurement(_) | Object::Platform(_) | Object::Delegation);
        if !is_revocable || *action != revocation(&state, action.object.clone()) || !revoked.insert(action.object.clone()) {
            return Err(format!("the action on {} is no new revocation that a recovery may apply", action.object.path_name()));
        }
    }
    if let Some(pin) = new_collateral(&state, file)? {
        let context = collateral::PinContext::of(&state).at(recover.made).without_intents();
        collateral::check_pin(&context, definition.roots(), &pin).map_err(|refusal| format!("collateral: {refusal}"))?;
    }
    let messages: Vec<Vec<u8>> = recover.signed_messages().collect();
    for (operator, signatures) in &file.signatures {
        let has_signed =
            || signatures.len() == messages.len() && messages.iter().zip(signatures).all(|(bytes, sig)| verifies(operator, bytes, sig));
        if !state.governance.operators.keys.contains(operator) || !has_signed() {
            return Err("a signature is invalid, or its key is not that of an operator in the export".to_owned());
        }
    }
    Ok(state)
}

fn check_seats(state: &State, seats: &[SeatGrant]) -> Result<(), String> {
    Genesis { seats: seats.to_vec(), ..state.genesis.clone() }
        .check()
        .map_err(|error| format!("{} seats are needed: {error}", state.genesis.n))?;
    let mut revoked = state.grants().iter().filter(|old| state.governance.revoked.contains(&Object::Seat(old.seat)));
    match revoked.find(|old| seats.iter().any(|new| new.platform_identity == old.platform_identity)) {
        Some(old) => Err(format!("seat {} is revoked, so its machine must be replaced", old.seat)),
        None => Ok(()),
    }
}

/// The pin that replaces the exported collateral, if the document names another bundle.
fn new_collateral(state: &State, file: &RecoveryFile) -> Result<Option<Pin>, String> {
    let given = if file.collateral.is_empty() { state.collateral_id } else { collateral_id(&file.collateral) };
    if given != file.recover.collateral_id {
        return Err("the collateral bundle is not the one that the document names".to_owned());
    }
    Ok((given != state.collateral_id).then(|| collateral::PinContext::of(state).pin_of(&file.collateral)))
}

impl ClusterDefinition {
    /// The definition of the lineage that `file` begins. The trust roots must be set before.
    ///
    /// # Errors
    /// As [`verify_proposal`], or fewer than `k` operators have signed.
    pub fn recovered(self, file: &RecoveryFile) -> Result<Self, String> {
        let (mut state, recover) = (verify_proposal(&self, file)?, &file.recover);
        let (signed, needed) = (file.signatures.len(), usize::from(state.governance.operators.k));
        if signed < needed {
            return Err(format!("{signed} of {needed} operators have signed; the others run `dstack recover approve`"));
        }
        vacate(&mut state, file);
        if let Some(pin) = new_collateral(&state, file)? {
            let log_time = std::mem::replace(&mut state.log_time, recover.made);
            collateral::apply(&mut state, self.roots(), &pin).map_err(|code| format!("collateral: {code}"))?;
            state.log_time = log_time;
        }
        for (place, action) in (1..).zip(&recover.revocations) {
            let approval =
                |(operator, sigs): (&[u8; 32], &Vec<[u8; 64]>)| Some(Approval { operator: *operator, sig: *sigs.get::<usize>(place)? });
            let entry = Entry::Propose { action: action.clone(), approvals: file.signatures.iter().filter_map(approval).collect() };
            governance::apply(&mut state, self.cluster_id(), &entry, &mut Vec::new()).map_err(|code| format!("revocation: {code}"))?;
        }
        Ok(self.with_lineage(Recovered { document: recover.encode(), base: state }))
    }
}

/// Removes the old nodes and their unfinished work. Their admissions stay, so that their signatures in the state remain verifiable.
fn vacate(state: &mut State, file: &RecoveryFile) {
    let Recover { lineage: number, seats, not_after, package, .. } = file.recover.clone();
    let indices_used = state.next_index.0.saturating_sub(1);
    // The backup may be older than the formats that this build runs in.
    state.upgrade(state.format.max(Format::FOUNDING));
    state.seating = Seating::founding(number, &seats);
    state.lineage = Some(LineageRow { number, id: file.lineage_id().0, indices_used, not_after, seats });
    state.next_index = NodeIndex(state.next_index.0.saturating_add(state.genesis.n));
    (state.members, state.members_version) = (BTreeMap::new(), 0);
    (state.beacons, state.latest_beacon) = (BTreeMap::new(), None);
    state.seats.clear();
    state.builds.clear();
    state.admits.clear();
    state.intents.clear();
    state.collaterals.retain(|id, _| *id == state.collateral_id);
    state.signatures.update_where(|_, row| !row.open.is_empty(), |row| row.open.clear());
    // A record after the export may have voided a pending action.
    state.governance.pending.clear();
    // Every seat must be filled, and `check_seats` has found the revoked machines replaced.
    state.governance.revoked.retain(|object| !matches!(object, Object::Seat(_)));
    state.governance.revocations.retain(|object, _| !matches!(object, Object::Seat(_)));
    generations::forget_unless_in(state, package);
    epochs::await_recovery(state, package);
}
