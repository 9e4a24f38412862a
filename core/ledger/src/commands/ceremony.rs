//! Ceremony commands: attempts, their messages and their steps.
//!
//! Key generation, resharing, backup and recovery share one course: `Open`, messages, and `Switched` or `Aborted`. One attempt is open at a
//! time.
//!
//! Owns: the open attempt, and who may take part in it.
//! Never: verifies the evidence in a Join. Each node does so outside `apply`, before it deals its share or posts Ready.
//! Source: threshold.md §3, §4; ADR 0042.

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::ceremony::{CeremonyKind, JoinBody, Message, MessageKind, Open, Step, StepKind};
use dstack_protocol::limits::{BEACON_FRESH_MS_MAX, CEREMONY_ROUND_MS_MAX, EPOCHS_KEPT_MAX};
use dstack_protocol::state::{AttemptRow, RootRow, Sources, State};
use dstack_protocol::upgrade::Format;
use dstack_protocol::{ClusterId, Epoch, Generation, NodeIndex, RefusalCode, RootTag, Wire};
use dstack_threshold::dkg::{CeremonyError, End, Progress, Stage};
use dstack_threshold::group::{Group, Ristretto255};

use super::{backup, epochs, generations};
use crate::runs::{Replay, Roots, Runs, check_new_signature, verified_rows};
use crate::{seating, view};

/// The generation that is due, with its roots that have yet to be generated. A new generation gets those of the one before, and `enc`.
///
/// Root `enc` is made together with `prf` or not at all, so every backup of a generation that opens files can open them too.
#[must_use]
pub fn missing_roots(state: &State) -> (Generation, Vec<RootTag>) {
    let newest = state.newest_generation();
    let has = |root: RootTag| state.roots.contains_key(&(newest, root));
    let planned = state.genesis.roots().iter().copied();
    match generations::requested(state) {
        Some(next) => {
            (next, planned.filter(|root| has(*root) || (*root == RootTag::Enc && state.format >= Format::SEALED_FILES)).collect())
        }
        None if state.genesis.has_roots() && newest == Generation(0) => {
            (newest, planned.filter(|root| !has(*root) && (*root != RootTag::Enc || !has(RootTag::Prf))).collect())
        }
        None => (newest, Vec::new()),
    }
}

/// The `Open` of the next attempt with these parties. The state determines all other fields.
#[must_use]
pub fn opening(state: &State, what: CeremonyKind, dealers: Vec<NodeIndex>, holders: Vec<NodeIndex>) -> Open {
    let newest = state.newest_generation();
    let resharing = Open {
        generation: newest,
        what,
        old_epoch: state.epoch,
        new_epoch: Epoch(state.epoch.0.saturating_add(1)),
        attempt: state.attempts.saturating_add(1),
        t: seating::threshold(state),
        roots: state.roots.keys().filter(|(generation, _)| *generation == newest).map(|(_, root)| *root).collect(),
        dealers,
        holders,
    };
    match what {
        CeremonyKind::Reshare | CeremonyKind::Recovery => resharing,
        // A root that is added later joins the active epoch (threshold.md §3).
        CeremonyKind::Dkg => {
            let (generation, roots) = missing_roots(state);
            Open { generation, old_epoch: Epoch(0), new_epoch: state.epoch.max(Epoch(1)), roots, ..resharing }
        }
        CeremonyKind::Backup => {
            let t = view::custodians(state).map_or(0, |custodians| custodians.threshold.into());
            Open { new_epoch: state.epoch, t, ..resharing }
        }
    }
}

/// The custodians that may deal in the pending recovery, if there are enough of them.
pub(crate) fn recovery_dealers(state: &State) -> Option<Vec<NodeIndex>> {
    let open = &state.packages.get(&state.resharing.recovering?)?.attempt.open;
    let dealers: Vec<NodeIndex> = open.holders.iter().copied().filter(|index| !epochs::is_convicted(state, *index)).collect();
    (dealers.len() >= usize::from(open.t)).then_some(dealers)
}

/// Whether shares may be dealt to the holders of `attempt`, at its threshold. A dealer checks this again, because the attempt may have come in
/// a snapshot, and because operators may have revoked a node or replaced the roster or the custodians since `Open`.
#[must_use]
pub fn may_receive(state: &State, attempt: &AttemptRow) -> bool {
    let Open { what, t, holders, .. } = &attempt.open;
    if *what == CeremonyKind::Backup {
        let custodians = view::custodians(state).filter(|custodians| attempt.custodians.as_ref() == Some(custodians));
        return custodians.is_some_and(|custodians| custodians.members.keys().eq(holders) && *t == u16::from(custodians.threshold));
    }
    *t == seating::threshold(state) && seating::are_keepers(state, holders)
}

/// The dealers whose challenges the Joins of `attempt` still wait for. Custodians neither join nor challenge.
pub fn challengers(state: &State, attempt: &AttemptRow) -> impl Iterator<Item = NodeIndex> {
    let has_challenges = matches!(attempt.open.what, CeremonyKind::Dkg | CeremonyKind::Reshare);
    attempt.open.dealers.iter().copied().filter(move |dealer| has_challenges && !state.challenges.contains_key(dealer))
}

/// The participants that `attempt` waits for. A holder cannot join before the dealers have challenged it, so it is not blamed for that.
pub fn awaited(state: &State, attempt: &AttemptRow) -> BTreeSet<NodeIndex> {
    let challengers: BTreeSet<NodeIndex> = challengers(state, attempt).collect();
    if challengers.is_empty() || !attempt.joins.is_empty() { attempt.awaited.clone() } else { challengers }
}

/// Whether the active sharing has a holder that should be none, another threshold than it should, or a generation that is to be destroyed.
pub(crate) fn is_outdated(state: &State) -> bool {
    epochs::active(state).is_some_and(|row| row.t != seating::threshold(state) || !seating::are_keepers(state, row.vks.keys()))
        || state.is_destroyed(state.oldest_generation())
}

/// Whether the parties of `open` fit its kind.
pub(crate) fn has_valid_parties(state: &State, open: &Open) -> bool {
    let nodes_deal = || {
        let may_deal = open.dealers.iter().all(|dealer| epochs::may_deal(state, *dealer));
        may_deal
            && state.resharing.recovering.is_none()
            && epochs::active(state).is_some_and(|row| open.dealers.len() == usize::from(row.t))
    };
    // `Finalized` needs more than `t` holders.
    let has_spare_holder = open.holders.len() > usize::from(open.t);
    match open.what {
        CeremonyKind::Dkg => {
            // Both generations must have the same holders and threshold, because one resharing passes both on.
            let joins_epoch = || {
                let has_share = |holder: &NodeIndex| !epochs::has_lost(state, *holder);
                let is_same = |row: &RootRow| row.vks.keys().eq(&open.holders) && row.t == open.t;
                state.resharing.recovering.is_none() && state.roots.values().all(is_same) && open.holders.iter().all(has_share)
            };
            open.dealers == open.holders
                && view::clock_keys(state).keys().eq(&open.holders)
                && (open.generation == Generation(0) || joins_epoch())
        }
        CeremonyKind::Reshare => {
            let is_repair = open.holders.iter().any(|holder| !epochs::is_holder(state, *holder) || epochs::has_lost(state, *holder));
            nodes_deal() && has_spare_holder && (is_repair || is_outdated(state) || epochs::kept(state) < EPOCHS_KEPT_MAX)
        }
        CeremonyKind::Backup => {
            // A spoiled package costs the custodians a round, and a backup can wait for the next epoch.
            nodes_deal() && backup::is_due(state) && !open.dealers.iter().any(|dealer| epochs::is_convicted(state, *dealer))
        }
        CeremonyKind::Recovery => has_spare_holder && recovery_dealers(state).as_ref() == Some(&open.dealers),
    }
}

pub(crate) fn open(state: &mut State, cluster_id: &ClusterId, open: &Open) -> Result<(), RefusalCode> {
    if view::signers(state).is_none() || state.latest_beacon.is_none() || state.attempt.is_some() || !state.genesis.has_roots() {
        return Err(RefusalCode::OutOfOrder);
    }
    let mut expected = opening(state, open.what, open.dealers.clone(), open.holders.clone());
    if open.what == CeremonyKind::Dkg {
        if open.roots.iter().any(|root| !expected.roots.contains(root)) {
            return Err(RefusalCode::Duplicate);
        }
        // Any missing roots may be opened, but none before `prf`, without which nothing is served. No new generation drops a root.
        let is_in_force = |root: RootTag| state.roots.contains_key(&(state.newest_generation(), root));
        expected.roots.retain(|root| *root == RootTag::Prf || open.roots.contains(root) || is_in_force(*root));
    }
    if *open != expected || !has_valid_parties(state, open) {
        return Err(RefusalCode::OutOfOrder);
    }
    let in_force = || generations::surviving(state, &state.roots);
    let (sources, custodians, awaited) = match open.what {
        CeremonyKind::Dkg => (BTreeMap::new(), None, &open.holders),
        CeremonyKind::Reshare => (in_force(), None, &open.holders),
        CeremonyKind::Backup => (in_force(), view::custodians(state), &open.dealers),
        CeremonyKind::Recovery => {
            let package = state.resharing.recovering.and_then(|number| state.packages.get(&number)).ok_or(RefusalCode::OutOfOrder)?;
            (
                generations::surviving(state, &verified_rows(state, cluster_id, &package.attempt)?),
                package.attempt.custodians.clone(),
                &open.holders,
            )
        }
    };
    let attempt = AttemptRow {
        open: expected,
        sources: Sources(sources),
        custodians,
        round_since: state.log_time,
        joins: BTreeMap::new(),
        messages: Vec::new(),
        awaited: awaited.iter().copied().collect(),
        ended: false,
        convicted: BTreeSet::new(),
    };
    if !may_receive(state, &attempt) {
        return Err(RefusalCode::OutOfOrder);
    }
    (state.attempts, state.attempt) = (open.attempt, Some(attempt));
    state.challenges.clear();
    Ok(())
}

/// Applies a message of a node or a custodian. `runs` only saves work.
pub(crate) fn message(state: &mut State, cluster_id: &ClusterId, runs: &mut Runs, message: &Message) -> Result<(), RefusalCode> {
    match message.kind {
        MessageKind::Live => epochs::live(state, cluster_id, message),
        MessageKind::Erased => epochs::erased(state, cluster_id, message),
        MessageKind::Unready if epochs::active(state).is_some_and(|row| row.inst == message.inst) => {
            epochs::lost(state, cluster_id, message)
        }
        kind if message.index.is_custodian() && kind != MessageKind::Deal => backup::message(state, cluster_id, message),
        _ => {
            let mut attempt = state.attempt.take().ok_or(RefusalCode::UnknownInstance)?;
            let outcome = message_of_attempt(state, cluster_id, runs, &mut attempt, message);
            state.attempt = Some(attempt);
            outcome
        }
    }
}

fn message_of_attempt(
    state: &mut State,
    cluster_id: &ClusterId,
    runs: &mut Runs,
    attempt: &mut AttemptRow,
    message: &Message,
) -> Result<(), RefusalCode> {
    let is_of_dealer = matches!(message.kind, MessageKind::Challenge | MessageKind::Deal);
    let parties = if is_of_dealer { &attempt.open.dealers } else { &attempt.open.holders };
    if !parties.contains(&message.index) {
        return Err(RefusalCode::NotAHolder);
    }
    check_new_signature(state, cluster_id, attempt, message)?;
    match message.kind {
        MessageKind::Challenge => {
            if message.inst != attempt.open.join_id(cluster_id) {
                return Err(RefusalCode::UnknownInstance);
            }
            // Every Join must cover the same challenges, so none may come after the first Join.
            if !attempt.joins.is_empty() || !challengers(state, attempt).any(|dealer| dealer == message.index) {
                return Err(RefusalCode::Duplicate);
            }
            let challenge = message.body.as_slice().try_into().map_err(|_| RefusalCode::Malformed)?;
            state.challenges.insert(message.index, challenge);
            Ok(())
        }
        MessageKind::Join => {
            check_join(state, cluster_id, attempt, message)?;
            attempt.joins.insert(message.index, message.clone());
            attempt.awaited.remove(&message.index);
            if attempt.awaited.is_empty() {
                attempt.awaited = attempt.open.dealers.iter().copied().collect();
                attempt.round_since = state.log_time;
            }
            Ok(())
        }
        // The node has restarted since its Join, so it can decrypt nothing.
        MessageKind::Unready if message.inst == attempt.open.join_id(cluster_id) && !attempt.ended => {
            end(state, attempt, message.index);
            Ok(())
        }
        _ => run(state, cluster_id, runs, attempt, message),
    }
}

fn check_join(state: &State, cluster_id: &ClusterId, attempt: &AttemptRow, message: &Message) -> Result<(), RefusalCode> {
    if message.inst != attempt.open.join_id(cluster_id) {
        return Err(RefusalCode::UnknownInstance);
    }
    if attempt.joins.contains_key(&message.index) {
        return Err(RefusalCode::Duplicate);
    }
    let body = JoinBody::decode(&message.body).map_err(|_| RefusalCode::Malformed)?;
    let beacon = state.beacons.get(&body.beacon_pos).ok_or(RefusalCode::UnknownBeacon)?;
    if beacon.value != body.beacon {
        return Err(RefusalCode::UnknownBeacon);
    }
    if state.log_time.since(beacon.log_time) > BEACON_FRESH_MS_MAX {
        return Err(RefusalCode::BeaconStale);
    }
    if !body.keys.iter().map(|(root, _)| root).eq(&attempt.open.roots) {
        return Err(RefusalCode::Malformed);
    }
    if body.keys.iter().any(|(_, key)| Ristretto255::decode(key).is_none()) {
        return Err(RefusalCode::BadProof);
    }
    Ok(())
}

/// Applies a message to the run that its `inst` names.
fn run(state: &mut State, cluster_id: &ClusterId, runs: &mut Runs, attempt: &mut AttemptRow, message: &Message) -> Result<(), RefusalCode> {
    Replay::of(state, cluster_id, attempt).and_then(|replay| runs.catch_up(&replay)).ok_or(RefusalCode::OutOfOrder)?;
    let progress = runs.apply(message).ok_or(RefusalCode::UnknownInstance)?.map_err(|error| match error {
        CeremonyError::NotAMember(_) => RefusalCode::NotAHolder,
        CeremonyError::Repeated { .. } => RefusalCode::Duplicate,
        CeremonyError::Ended(End::Convicted { .. }) => RefusalCode::ConvictedDealer,
        _ => RefusalCode::OutOfOrder,
    })?;
    attempt.messages.push(message.clone());
    attempt.awaited = runs.all().iter().flat_map(|(_, run)| run.missing()).collect();
    let Progress::Moved(stage) = progress else { return Ok(()) };
    attempt.round_since = state.log_time;
    match stage {
        Stage::Ended(End::Convicted { culprit, .. }) => {
            attempt.convicted.insert(culprit);
            epochs::convict(state, culprit);
            end(state, attempt, culprit);
        }
        Stage::Ended(_) => end(state, attempt, message.index),
        _ => {}
    }
    Ok(())
}

fn end(state: &mut State, attempt: &mut AttemptRow, cause: NodeIndex) {
    if !std::mem::replace(&mut attempt.ended, true) {
        epochs::count_failure(state, cause);
    }
}

pub(crate) fn step(state: &mut State, cluster_id: &ClusterId, runs: &mut Runs, step: &Step) -> Result<(), RefusalCode> {
    let named = if step.kind == StepKind::Finalized { epochs::origin(state) } else { state.attempt.as_ref() };
    let attempt = named.filter(|attempt| attempt.open.join_id(cluster_id) == step.join_id).ok_or(RefusalCode::UnknownInstance)?;
    match step.kind {
        StepKind::Finalized => return epochs::finalize(state),
        StepKind::Switched => {
            // Valid only with Ready signatures of all holders over equal transcripts; every node checks them itself.
            Replay::of(state, cluster_id, attempt).and_then(|replay| runs.catch_up(&replay)).ok_or(RefusalCode::OutOfOrder)?;
            let rows = runs.rows(&attempt.open).filter(|_| !attempt.ended).ok_or(RefusalCode::OutOfOrder)?;
            match attempt.clone() {
                attempt if attempt.open.what == CeremonyKind::Backup => backup::store(state, attempt),
                attempt if keeps_roots(state, attempt.open.what, &rows) => epochs::switch(state, attempt, rows),
                _ => return Err(RefusalCode::BadTranscript),
            }
        }
        // Each abort of a key generation gives the last dealer a choice of the key, so it needs a reason that all nodes see.
        StepKind::Aborted if attempt.open.what == CeremonyKind::Dkg && !has_failed(state, attempt) => return Err(RefusalCode::OutOfOrder),
        StepKind::Aborted => step.blamed.iter().for_each(|index| epochs::count_failure(state, *index)),
    }
    state.attempt = None;
    state.resharing.aborted = step.kind == StepKind::Aborted;
    Ok(())
}

/// Whether every root that the operators have not destroyed outlasts a switch to `rows`. The attempt may have come in a snapshot, with
/// sources that `Open` never gave it, and a root that goes takes the published keys of the apps with it.
fn keeps_roots(state: &State, what: CeremonyKind, rows: &Roots) -> bool {
    state.roots.iter().all(|(name, own)| match (what, rows.get(name)) {
        (CeremonyKind::Dkg, next) => next.is_none(),
        (_, Some(next)) => next.public_key == own.public_key && next.epoch > own.epoch,
        (_, None) => state.is_destroyed(name.0) && !rows.is_empty(),
    })
}

/// Whether a key generation has ended, has lost a holder, or has exceeded 60 s of log time in its current round.
pub(crate) fn has_failed(state: &State, attempt: &AttemptRow) -> bool {
    attempt.ended || !may_receive(state, attempt) || state.log_time.since(attempt.round_since) > CEREMONY_ROUND_MS_MAX
}

/// Checks the roots of a snapshot: every message is signed, a replay gives exactly these rows, and every stored attempt made a root.
pub(crate) fn check_roots(state: &State, cluster_id: &ClusterId) -> Result<(), RefusalCode> {
    let mut replayed = BTreeMap::new();
    for (number, attempt) in &state.ceremonies {
        if attempt.open.attempt != *number || attempt.open.what == CeremonyKind::Backup || attempt.open.new_epoch != state.epoch {
            return Err(RefusalCode::BadTranscript);
        }
        for (name, row) in verified_rows(state, cluster_id, attempt)? {
            if replayed.insert(name, row).is_some() {
                return Err(RefusalCode::BadTranscript);
            }
        }
    }
    // A recovery may have given up a generation that its package lacks.
    replayed.retain(|(generation, _), _| state.resharing.recovering.is_none() || *generation <= state.newest_generation());
    if replayed != state.roots {
        return Err(RefusalCode::BadTranscript);
    }
    epochs::check_snapshot(state, cluster_id)?;
    backup::check_snapshot(state, cluster_id)
}
