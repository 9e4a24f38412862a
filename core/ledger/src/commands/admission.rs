//! Admission of a node key to a seat.
//!
//! Owns: signature checks, the counting of vouches, indices and members versions, for commands and for received snapshots.
//! Never: verifies evidence; the vouching nodes do.
//! Source: threshold.md §3 "Admit", §2.6 `members_version`. Vouches are counted exactly as in `dstack_audit::SignerHistory`.

use std::collections::{BTreeMap, BTreeSet};

use dstack_audit::SignerSet;
use dstack_policy::node_revocation;
use dstack_protocol::ceremony::{AdmitBody, Admitted, Message, MessageKind};
use dstack_protocol::genesis::Genesis;
use dstack_protocol::limits::{ADMISSIONS_PER_HOUR_MAX, ADMITS_WAITING_MAX, BEACON_FRESH_MS_MAX, CEREMONY_ROUND_MS_MAX};
use dstack_protocol::state::{AdmitRow, Members, SeatRow, State};
use dstack_protocol::{ClusterId, NodeIndex, RefusalCode, Seat, Wire};

use crate::commands::epochs;
use crate::seating;
use crate::view::{self, verifies};

pub(crate) fn apply(state: &mut State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    if message.inst != [0; 32] {
        return Err(RefusalCode::UnknownInstance);
    }
    // The indices of nodes are used up. A further node would be taken for a custodian.
    if state.next_index.is_custodian() {
        return Err(RefusalCode::NotAdmitted);
    }
    match message.kind {
        MessageKind::Admit => admit(state, cluster_id, message),
        _ => vouch(state, cluster_id, message),
    }
}

/// The lowest incarnation number that the next node of a seat may state. Only an admitted node raises it, and it saturates, so that claiming
/// the highest locks nobody out.
#[must_use]
pub fn next_incarnation(state: &State, seat: Seat) -> u64 {
    state.seats.get(&seat).map_or(0, |row| row.incarnation).saturating_add(1)
}

/// The host identity of each filled seat. A node that is down or revoked keeps its host, because its key and its share may still exist.
pub fn hosts(state: &State) -> impl Iterator<Item = (Seat, [u8; 32])> {
    state.seats.iter().filter_map(|(seat, row)| Some((*seat, host_of(state.admissions.get(&row.index)?)?)))
}

fn host_of(row: &AdmitRow) -> Option<[u8; 32]> {
    Admitted::of(&row.admit.body).ok().map(|body| body.host)
}

fn admit(state: &mut State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    let body = AdmitBody::decode(&message.body).map_err(|_| RefusalCode::Malformed)?;
    if message.index.0 != 0 || state.grants().iter().all(|grant| grant.seat != body.seat) {
        return Err(RefusalCode::NotAdmitted);
    }
    if !seating::may_admit(state, body.seat) {
        return Err(RefusalCode::NoVacancy);
    }
    // An Admit is signed by the key that it introduces.
    if !verifies(&body.node_key, &message.signed_bytes(cluster_id), &message.sig) {
        return Err(RefusalCode::BadMessageSignature);
    }
    if node_revocation::revoked(&state.governance.revoked, body.seat, &body.node).is_some() {
        return Err(RefusalCode::NodeRevoked);
    }
    // An index is never reused for another node key, nor a key for another index.
    let known = state.admissions.values().filter_map(|row| Admitted::of(&row.admit.body).ok());
    let elsewhere = state.admits.keys().any(|(seat, key)| *key == body.node_key && *seat != body.seat);
    let is_signing = state.members.last_key_value().is_some_and(|(_, members)| members.signers.values().any(|key| *key == body.node_key));
    if elsewhere || is_signing || known.map(|other| other.node_key).any(|key| key == body.node_key) {
        return Err(RefusalCode::Duplicate);
    }
    match state.latest_beacon {
        None if body.beacon_pos == 0 && body.beacon == cluster_id.0 => {}
        None => return Err(RefusalCode::UnknownBeacon),
        Some(_) => {
            let beacon = state.beacons.get(&body.beacon_pos).ok_or(RefusalCode::UnknownBeacon)?;
            if beacon.value != body.beacon {
                return Err(RefusalCode::UnknownBeacon);
            }
            // A new seat raises the quorum, so its node must show that it has caught up with the log.
            if !state.seats.contains_key(&body.seat) && state.log_time.since(beacon.log_time) > BEACON_FRESH_MS_MAX {
                return Err(RefusalCode::BeaconStale);
            }
        }
    }
    // An Admit from before the seat's last admission may be that of a process that has ended. It would evict the running node for good.
    if body.incarnation < next_incarnation(state, body.seat) {
        return Err(RefusalCode::OutOfOrder);
    }
    // ADR 0045: one extracted platform key is one seat, whichever instances the cloud certifies.
    if hosts(state).any(|(seat, host)| host == body.host && seat != body.seat) {
        return Err(RefusalCode::HostTaken);
    }
    let log_time = state.log_time;
    // Admissions are kept forever, so a node that restarts endlessly would fill the state.
    let lately = state
        .admissions
        .range(state.founder_index(Seat(1))..)
        .map(|(_, row)| row)
        .rev()
        .take_while(|row| log_time.since(row.since) < 3_600_000);
    let same_seat = lately.filter(|row| Admitted::of(&row.admit.body).is_ok_and(|other| other.seat == body.seat));
    if same_seat.count() >= ADMISSIONS_PER_HOUR_MAX {
        return Err(RefusalCode::RateLimited);
    }
    // Indices are never reused. The seats share half of those that their lineage began with, so that one of them cannot use up the indices
    // of the others or of a recovery.
    let first = state.founder_index(Seat(1));
    let of_seat =
        state.admissions.range(first..).filter(|(_, row)| Admitted::of(&row.admit.body).is_ok_and(|other| other.seat == body.seat));
    if of_seat.count() > usize::from(0x8000u16.saturating_sub(first.0) / 2 / state.seating.roster.size().max(1)) {
        return Err(RefusalCode::NotAdmitted);
    }
    let place = (body.seat, body.node_key);
    if state.admits.get(&place).is_some_and(|row| !is_over(row, log_time)) {
        return Err(RefusalCode::Duplicate);
    }
    make_room(state, body.seat)?;
    state.admits.insert(place, AdmitRow { admit: message.clone(), since: log_time, vouches: BTreeMap::new() });
    Ok(())
}

fn is_over(row: &AdmitRow, log_time: dstack_protocol::UnixMillis) -> bool {
    log_time.since(row.since) > CEREMONY_ROUND_MS_MAX
}

/// Evicts the oldest pending Admit without a vouch when a seat has too many, because an Admit alone proves nothing. A signer vouches for
/// one node of a seat at a time, so a malicious signer can hold only one slot.
fn make_room(state: &mut State, seat: Seat) -> Result<(), RefusalCode> {
    let log_time = state.log_time;
    state.admits.retain(|_, row| !is_over(row, log_time));
    let waiting = || state.admits.iter().filter(|((of, _), _)| *of == seat);
    if waiting().count() < ADMITS_WAITING_MAX {
        return Ok(());
    }
    let oldest =
        waiting().filter(|(_, row)| row.vouches.is_empty()).min_by_key(|(place, row)| (row.since, **place)).map(|(place, _)| *place);
    state.admits.remove(&oldest.ok_or(RefusalCode::Overloaded)?);
    Ok(())
}

fn vouch(state: &mut State, cluster_id: &ClusterId, message: &Message) -> Result<(), RefusalCode> {
    let bytes = message.signed_bytes(cluster_id);
    let keys = voucher_keys(state, message.index);
    if keys.is_empty() {
        return Err(RefusalCode::NotAdmitted);
    }
    if !keys.iter().any(|key| verifies(key, &bytes, &message.sig)) {
        return Err(RefusalCode::BadMessageSignature);
    }
    let found = state.admits.iter().find(|(_, row)| AdmitBody::digest(&row.admit.body).as_slice() == message.body);
    let (place, row) = found.map(|(place, row)| (*place, row)).ok_or(RefusalCode::UnknownInstance)?;
    if is_over(row, state.log_time) {
        return Err(RefusalCode::OutOfOrder);
    }
    if row.vouches.contains_key(&message.index) {
        return Err(RefusalCode::Duplicate);
    }
    // The last vouch of a signer for a seat counts.
    for (_, other) in state.admits.iter_mut().filter(|((seat, _), _)| *seat == place.0) {
        other.vouches.remove(&message.index);
    }
    let signers = view::signers(state);
    let Some(row) = state.admits.get_mut(&place) else { return Ok(()) };
    row.vouches.insert(message.index, message.clone());
    // Vouches of nodes that are no longer signers do not count.
    let (counted, need) = match &signers {
        Some(signers) => (row.vouches.keys().filter(|index| signers.keys.contains_key(index)).count(), signers.quorum),
        None => (row.vouches.len(), usize::from(state.genesis.n)),
    };
    if counted >= need {
        seat_filled(state, place);
    }
    Ok(())
}

/// The keys that a vouch may be signed with: that of a signer in force; before the first members version, those of that seat's own Admits.
fn voucher_keys(state: &State, index: NodeIndex) -> Vec<[u8; 32]> {
    if let Some(signers) = view::signers(state) {
        return signers.keys.get(&index).copied().into_iter().collect();
    }
    let seat = Seat(index.0.saturating_sub(state.indices_used()));
    let waiting = state.admits.keys().filter(|(of, _)| *of == seat).map(|(_, key)| *key);
    state.seats.get(&seat).map(|row| row.node_key).into_iter().chain(waiting).collect()
}

fn seat_filled(state: &mut State, place: (Seat, [u8; 32])) {
    // The waiting Admit may have come in a snapshot.
    let Some(mut row) = state.admits.remove(&place).filter(|_| seating::may_admit(state, place.0)) else { return };
    let Ok(body) = Admitted::of(&row.admit.body) else { return };
    // The vouching nodes have verified the evidence and the log keeps it, so the state need not.
    row.admit.body = AdmitBody::without_evidence(&row.admit.body);
    let (seat, node_key) = place;
    // Of the Admits that wait for one seat or on one host, the first with a quorum wins.
    state.admits.retain(|(other, _), waiting| *other != seat && host_of(waiting) != Some(body.host));
    let formed = !state.members.is_empty();
    let index = if formed {
        let index = state.next_index;
        state.next_index = NodeIndex(index.0.saturating_add(1));
        index
    } else {
        state.founder_index(seat)
    };
    if let Some(former) = state.seats.insert(seat, SeatRow { index, node_key, incarnation: body.incarnation }) {
        epochs::inherit(state, former.index, index);
    }
    state.admissions.insert(index, row);
    if formed || state.seats.len() == usize::from(state.genesis.n) {
        begin_version(state);
    }
    drop_unseatable(state);
}

/// Makes the nodes of the filled seats the signers of a new members version.
pub(super) fn begin_version(state: &mut State) {
    let version = if state.members.is_empty() { 0 } else { state.members_version.saturating_add(1) };
    let signers = state.seats.values().filter_map(|row| Some((row.index, view::signing_keys(state, row.index).next()?.1))).collect();
    // This command's own leaf is the last of the old version.
    state.members.insert(version, Members { from_size: state.size.saturating_add(1), signers });
    state.members_version = version;
}

/// Drops the waiting Admits for seats that the roster has withdrawn, or whose place another spare has taken.
pub(super) fn drop_unseatable(state: &mut State) {
    let closed: BTreeSet<Seat> = state.admits.keys().map(|(seat, _)| *seat).filter(|seat| !seating::may_admit(state, *seat)).collect();
    state.admits.retain(|(seat, _), _| !closed.contains(seat));
}

/// Recomputes the seats and signers of a received state from its admissions, renewals and retirements, and compares them.
///
/// After the first members version, each of them creates one version and needs a quorum of the previous one (architecture.md §7,
/// "Snapshots"). So no two admissions vouch for each other, and a node that knows one version can verify all later ones.
pub(crate) fn check_snapshot(state: &State, cluster_id: &ClusterId) -> Result<(), String> {
    let genesis = &state.genesis;
    let mut next_index = state.founder_index(Seat(genesis.n)).0.saturating_add(1);
    let mut replay = Replay::default();
    for (index, row) in &state.admissions {
        let wrong = |why: &str| Err(format!("snapshot: admission {index} {why}"));
        let Ok(body) = Admitted::of(&row.admit.body) else { return wrong("does not decode") };
        if row.admit.kind != MessageKind::Admit || !verifies(&body.node_key, &row.admit.signed_bytes(cluster_id), &row.admit.sig) {
            return wrong("is not signed by the key it brings");
        }
        // The operators who signed the recovery vouch for the nodes of earlier lineages.
        if (1..=state.indices_used()).contains(&index.0) {
            continue;
        }
        replay.until_next_admission(state, cluster_id)?;
        let is_formed = !replay.versions.is_empty();
        let (grants, expected) =
            if is_formed { (state.grants(), next_index) } else { (state.founders(), state.founder_index(body.seat).0) };
        if grants.iter().all(|grant| grant.seat != body.seat) || replay.retired.contains(&body.seat) || index.0 != expected {
            return wrong("has an index that no admission gave it");
        }
        next_index = next_index.saturating_add(u16::from(is_formed));
        let admit_hash = AdmitBody::digest(&row.admit.body);
        // At genesis all nodes vouch for each other, which proves nothing to an outsider.
        if let Some(signers) = replay.versions.last() {
            let vouched = row.vouches.iter().filter(|(author, vouch)| {
                let names = vouch.kind == MessageKind::Vouch && vouch.index == **author && vouch.body == admit_hash;
                names && signers.get(author).is_some_and(|key| verifies(key, &vouch.signed_bytes(cluster_id), &vouch.sig))
            });
            let (vouched, need) = (vouched.count(), Genesis::cosignature_quorum(signers.len(), genesis.f));
            if vouched < need {
                return wrong(&format!("has {vouched} vouches of signers of its time, {need} needed"));
            }
        }
        replay.seats.insert(body.seat, SeatRow { index: *index, node_key: body.node_key, incarnation: body.incarnation });
        if is_formed || replay.seats.len() == usize::from(genesis.n) {
            replay.begin_version();
        }
    }
    replay.until_next_admission(state, cluster_id)?;

    if replay.seats != state.seats || !replay.retired.iter().eq(state.seating.retired.keys()) {
        return Err("snapshot: the seats are not those of its admissions".to_owned());
    }
    if hosts(state).map(|(_, host)| host).collect::<BTreeSet<_>>().len() != state.seats.len() {
        return Err("snapshot: one host fills two seats".to_owned());
    }
    if replay.renewals != state.renewals.range((state.lineage_number(), 0)..).count() {
        return Err("snapshot: a renewal follows no members version".to_owned());
    }
    let last = u64::try_from(replay.versions.len()).unwrap_or(u64::MAX).saturating_sub(1);
    let same = (0..).zip(&replay.versions).eq(state.members.iter().map(|(version, members)| (*version, &members.signers)));
    if !same || state.members_version != last || state.next_index.0 != next_index {
        return Err("snapshot: the signers are not those of its admissions".to_owned());
    }
    Ok(())
}

/// The members of a received state, as far as they are verified.
#[derive(Default)]
struct Replay {
    seats: BTreeMap<Seat, SeatRow>,
    /// The keys that have replaced those of the Admits.
    renewed: BTreeMap<NodeIndex, [u8; 32]>,
    versions: Vec<BTreeMap<NodeIndex, [u8; 32]>>,
    retired: BTreeSet<Seat>,
    renewals: usize,
}

impl Replay {
    fn begin_version(&mut self) {
        let key_of = |row: &SeatRow| self.renewed.get(&row.index).copied().unwrap_or(row.node_key);
        self.versions.push(self.seats.values().map(|row| (row.index, key_of(row))).collect());
    }

    /// Applies the renewals and retirements that follow the last version directly.
    fn until_next_admission(&mut self, state: &State, cluster_id: &ClusterId) -> Result<(), String> {
        while let Some((signers, version)) = self.versions.last().zip((self.versions.len() as u64).checked_sub(1)) {
            let signers = || SignerSet::new(version, state.genesis.f, signers.clone());
            let retirement = state.seating.retired.iter().find(|(_, retirement)| retirement.members_version == version);

            if let Some(row) = state.renewals.get(&(state.lineage_number(), version)) {
                signers()
                    .and_then(|signers| signers.renewed(cluster_id, state.genesis.f, &row.renewal))
                    .map_err(|error| format!("snapshot: the renewal of members version {version}: {error}"))?;
                self.renewed.extend(&row.renewal.keys);
                self.renewals += 1;
            } else if let Some((seat, retirement)) = retirement {
                signers()
                    .and_then(|signers| signers.verify_retirement(cluster_id, retirement))
                    .map_err(|error| format!("snapshot: the retirement of seat {seat}: {error}"))?;
                if retirement.seat != *seat || self.seats.remove(seat).is_none() {
                    return Err(format!("snapshot: the retirement of seat {seat} is that of no filled seat"));
                }
                self.retired.insert(*seat);
            } else {
                break;
            }
            self.begin_version();
        }
        Ok(())
    }
}
