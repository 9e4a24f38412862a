//! A custodian's part in backup and recovery, as pure functions.
//!
//! Never: returns a share; decides whom to trust. The caller of [`deal`] must have verified who the new holders are.
//! Source: threshold.md §7; ADR 0043.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::ceremony::{CeremonyKind, Message, MessageKind};
use dstack_protocol::custodians::ProveBody;
use dstack_protocol::governance::Object;
use dstack_protocol::state::{AttemptRow, EntryRow, Governance, PackageRow, ProofRow, Rotation, State, Table};
use dstack_protocol::{ClusterId, Generation, NodeIndex, RefusalCode, RootTag, Wire as _};
use dstack_secret::Secret;
use dstack_threshold::custodian_key::CustodianKey;
use dstack_threshold::dkg::{Checked, RootRun};

use crate::commands::{backup, genesis};
use crate::definition::ClusterDefinition;
use crate::runs::Runs;
use crate::view;

/// The rows of `state` that custodians read. The result does not grow with the apps, and does not change with releases, so that the answers
/// of several nodes can be compared.
#[must_use]
pub fn extract(definition: &ClusterDefinition, state: &State) -> State {
    let mut blank = genesis::state(definition, EntryRow { term: 0, leader: 0, index: 0 });
    blank.upgrade(state.format.max(blank.format));
    let attempt = state.attempt.as_ref().filter(|attempt| attempt.open.what == CeremonyKind::Recovery);
    let dealers = state.packages.values().flat_map(|package| &package.attempt.open.dealers);
    let nodes: BTreeSet<&NodeIndex> = dealers.chain(state.seats.values().map(|row| &row.index)).collect();
    // The dealers have signed with keys from these.
    let renewals = state.renewals.iter().filter(|(_, row)| row.renewal.keys.keys().any(|index| nodes.contains(index)));
    let of_cluster = |object: &Object| !matches!(object, Object::App(_) | Object::Apps | Object::Chain | Object::Shares | Object::AuditLog);
    let rows = |rows: &Table<Object, ProofRow>| {
        rows.iter().filter(|row| of_cluster(row.0)).map(|(object, row)| (object.clone(), row.clone())).collect()
    };
    let governance = &state.governance;
    State {
        collaterals: attempt
            .and(state.collaterals.get(&state.collateral_id))
            .map(|bundle| (state.collateral_id, bundle.clone()))
            .into_iter()
            .collect(),
        collateral_id: state.collateral_id,
        lineage: state.lineage.clone(),
        log_time: state.log_time,
        epoch: state.epoch,
        beacons: view::latest_beacon(state).map(|(pos, row)| (pos, row.clone())).into_iter().collect(),
        latest_beacon: state.latest_beacon,
        seating: state.seating.clone(),
        seats: state.seats.clone(),
        admissions: nodes.iter().filter_map(|index| Some((**index, state.admissions.get(index)?.clone()))).collect(),
        renewals: renewals.map(|(name, row)| (*name, row.clone())).collect(),
        attempt: attempt.cloned(),
        roots: state.roots.clone(),
        resharing: state.resharing.clone(),
        packages: state.packages.clone(),
        governance: Governance {
            operators: governance.operators.clone(),
            timelock_s: governance.timelock_s,
            versions: governance
                .versions
                .iter()
                .filter(|row| of_cluster(row.0))
                .map(|(object, version)| (object.clone(), *version))
                .collect(),
            revoked: governance.revoked.iter().filter(|object| of_cluster(object)).cloned().collect(),
            pending: BTreeMap::new(),
            operator_changes: governance.operator_changes.clone(),
            rosters: governance.rosters.clone(),
            proofs: rows(&governance.proofs),
            revocations: BTreeMap::new(),
            allowed_nodes: governance.allowed_nodes.clone(),
        },
        rotation: Rotation { destroyed: state.rotation.destroyed.clone(), ..Rotation::default() },
        ..blank
    }
}

/// The index of `key` among the custodians of `package`.
#[must_use]
pub fn index_in(package: &PackageRow, key: &CustodianKey) -> Option<NodeIndex> {
    package.attempt.custodians.as_ref()?.index_of(&key.public())
}

/// Opens the custodian's sub-shares. Returns a Prove if all are right, else a Complain. `seed`: 64 fresh bytes.
///
/// # Errors
/// [`RefusalCode::NotAHolder`], [`RefusalCode::UnknownBeacon`], or as [`backup::verify`].
pub fn prove(
    state: &State,
    cluster_id: &ClusterId,
    package: &PackageRow,
    key: &CustodianKey,
    seed: &Secret<64>,
) -> Result<Message, RefusalCode> {
    let index = match open(state, cluster_id, package, key, seed)? {
        Opened::Shares(index, _) => index,
        Opened::Complaint(complaint) => return Ok(complaint),
    };
    let (beacon_pos, beacon) = view::latest_beacon(state).ok_or(RefusalCode::UnknownBeacon)?;
    let body = ProveBody { beacon_pos, beacon: beacon.value, log_time: beacon.log_time };
    Ok(key.signing.sign_message(cluster_id, MessageKind::Prove, index, package.hash(), body.encode()))
}

/// Deals the custodian's shares of `package` to the holders of the recovery `attempt`, one Deal for each root. `seed`: 64 fresh bytes.
///
/// # Errors
/// [`RefusalCode::NotAHolder`]; [`RefusalCode::BadProof`] if a sub-share is wrong; [`RefusalCode::BadTranscript`] if `attempt` is not a
/// recovery from this package that all holders have joined.
pub fn deal(
    state: &State,
    cluster_id: &ClusterId,
    package: &PackageRow,
    attempt: &AttemptRow,
    key: &CustodianKey,
    seed: &Secret<64>,
) -> Result<Vec<Message>, RefusalCode> {
    let Opened::Shares(index, shares) = open(state, cluster_id, package, key, seed)? else { return Err(RefusalCode::BadProof) };
    if !attempt.open.dealers.contains(&index) {
        return Err(RefusalCode::NotAHolder);
    }
    let deal = |(generation, run): &(Generation, RootRun)| {
        let body = run.reshare(index, shares.get(&(*generation, run.root()))?, copy(seed))?;
        Some(key.signing.sign_message(cluster_id, MessageKind::Deal, index, run.inst(), body))
    };
    let runs = Runs::of(state, cluster_id, attempt).filter(|_| attempt.open.what == CeremonyKind::Recovery);
    runs.and_then(|runs| runs.all().iter().map(deal).collect()).ok_or(RefusalCode::BadTranscript)
}

enum Opened {
    Shares(NodeIndex, BTreeMap<(Generation, RootTag), Secret<32>>),
    Complaint(Message),
}

fn open(state: &State, cluster_id: &ClusterId, package: &PackageRow, key: &CustodianKey, seed: &Secret<64>) -> Result<Opened, RefusalCode> {
    let index = index_in(package, key).ok_or(RefusalCode::NotAHolder)?;
    // A complaint publishes `dk_c·E`. Each verified Deal proves knowledge of the secret of its `E`, so that opens no other sub-share.
    backup::verify(state, cluster_id, package)?;
    let mut shares = BTreeMap::new();
    for (generation, run) in Runs::of(state, cluster_id, &package.attempt).ok_or(RefusalCode::BadTranscript)?.all() {
        match run.receive(index, &key.encryption, copy(seed)) {
            Ok((Checked::Ready(_), Some(share))) => shares.insert((*generation, run.root()), share),
            Ok((Checked::Complaints(complaints), _)) => {
                // Somebody else may have spoiled an unproven Deal, to learn the key of a true sub-share.
                let complaint = complaints.first().filter(|_| run.unproven_dealers().is_empty());
                let body = complaint.ok_or(RefusalCode::BadTranscript)?.encode();
                return Ok(Opened::Complaint(key.signing.sign_message(cluster_id, MessageKind::Complain, index, run.inst(), body)));
            }
            Ok((Checked::Ready(_), None)) | Err(_) => return Err(RefusalCode::BadTranscript),
        };
    }
    Ok(Opened::Shares(index, shares))
}

/// Each run expands the seed under its own `inst`, so all runs may start from the same one.
fn copy(seed: &Secret<64>) -> Secret<64> {
    seed.expose(|seed| Secret::from_fn(|copy| copy.copy_from_slice(seed)))
}
