//! Messages of this node in the open key generation attempt.
//!
//! A node posts Join, and then for each root Commit, Deal, and Ready or Complain. The leader also proposes the final step.
//!
//! Owns: the timing of these messages, and the verification of the evidence in Joins, which `apply` cannot do.
//! Never: validates anything else in a peer's message (`apply` does).
//! Source: threshold.md §3.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dstack_ledger::commands::ceremony::Replay;
use dstack_protocol::binding::{self, JoinBinding};
use dstack_protocol::ceremony::{JoinBody, MessageKind, Step, StepKind};
use dstack_protocol::command::Command;
use dstack_protocol::state::AttemptRow;
use dstack_protocol::{NodeIndex, Refusal, RefusalCode, RootTag, Wire};
use dstack_runtime::blocking;
use dstack_threshold::dkg::{Checked, EncryptionKey, RootParticipant, RootRun, Stage};
use dstack_threshold::share::ShareId;
use futures::future::join_all;
use tracing::{error, warn};

use super::observation::{Observation, OpenAttempt};
use super::participation::Participation;
use super::parts::{Parts, propose};
use super::shares;
use crate::ports::{random_secret, read};

/// Pause after a Join did not verify. The cause may be this node's clock or collateral.
const VERIFY_AGAIN: Duration = Duration::from_secs(3);

pub(super) async fn take_part(
    parts: &Parts,
    participation: &mut Option<Participation>,
    observation: &Observation,
    open: &OpenAttempt,
) -> Result<(), Refusal> {
    let attempt = &open.row;
    let runs: Option<Vec<RootRun>> = open.runs.as_ref().and_then(|runs| runs.iter().map(Replay::run).collect());
    if parts.log.leads()
        && let Some(step) = leaders_step(open, runs.as_deref())
    {
        let join_id = attempt.open.join_id(&parts.cluster_id);
        return propose(parts, Command::Step(Step { kind: step, join_id })).await;
    }
    let Some(index) = observation.index.filter(|index| attempt.open.holders.contains(index)) else { return Ok(()) };
    if attempt.ended {
        return Ok(());
    }
    let Some(runs) = runs else {
        if attempt.joins.contains_key(&index) {
            // Either others have yet to join, or this node restarted and the attempt will time out.
            return Ok(());
        }
        return join(parts, participation, observation, attempt, index).await;
    };
    let Some(own) = participation.as_mut().filter(|own| own.attempt == attempt.open.attempt) else {
        return resume_after_restart(parts, observation, attempt, &runs, index).await;
    };
    if own.joins_verified.is_none_or(|verified| verified.is_err_and(|failed| failed.elapsed() >= VERIFY_AGAIN)) {
        let verified = verify_joins(parts, attempt).await;
        if let Err(refusal) = &verified {
            error!(code = %refusal.code, expected = refusal.expected, got = refusal.got, "a Join is rejected: no Ready from this node");
        }
        own.joins_verified = Some(verified.map_err(|_| Instant::now()));
    }
    for run in runs.iter().filter(|run| run.has_pairwise_setup()) {
        // The pairwise setup runs in the background during commits and deals.
        parts.setups.begin(run.root(), observation.ca, run.inst(), index, observation.seats_of(&run.members()));
    }
    let mut messages = Vec::new();
    for run in &runs {
        if let Some((kind, body)) = next_message(parts, own, run, index)?
            && !own.posted.contains(&(run.root(), kind))
        {
            messages.push((run.root(), parts.node_key.sign_message(&parts.cluster_id, kind, index, run.inst(), body)));
        }
    }
    // Posting concurrently lets three roots take as many log rounds as one.
    let posting = messages.into_iter().map(|(root, message)| async move {
        let kind = message.kind;
        (root, kind, propose(parts, Command::Ceremony(message)).await)
    });
    let mut outcome = Ok(());
    for (root, kind, posted) in join_all(posting).await {
        match posted {
            Ok(()) => drop(own.posted.insert((root, kind))),
            Err(refusal) => outcome = Err(refusal),
        }
    }
    outcome
}

/// The leader's step: abort if the attempt cannot continue, switch if every root is complete.
fn leaders_step(open: &OpenAttempt, runs: Option<&[RootRun]>) -> Option<StepKind> {
    let attempt = &open.row;
    if attempt.ended || open.overdue {
        let culprits: Vec<u16> = attempt.convicted.iter().map(|i| i.0).collect();
        let silent: BTreeMap<&str, Vec<u16>> =
            runs.into_iter().flatten().map(|run| (run.root().name(), run.missing().iter().map(|i| i.0).collect())).collect();
        error!(attempt = attempt.open.attempt, ?culprits, ?silent, "key generation aborted");
        return Some(StepKind::Aborted);
    }
    runs?.iter().all(|run| run.stage() == Stage::Complete).then_some(StepKind::Switched)
}

/// The message that the run needs next from this node. Creates the deal first if there is none.
fn next_message(
    parts: &Parts,
    own: &mut Participation,
    run: &RootRun,
    index: NodeIndex,
) -> Result<Option<(MessageKind, Vec<u8>)>, Refusal> {
    let root = run.root();
    if let Some(key) = own.keys.remove(&root) {
        let participant = RootParticipant::new(run, index, key, random_secret::<64>()?)
            .map_err(|error| Refusal::new(RefusalCode::Internal, "a participant", error.to_string()))?;
        #[cfg(feature = "insecure-test-export")]
        participant.package().dealer_constant.expose(|constant| (parts.export)(root, constant));
        own.participants.insert(root, participant);
    }
    let Some(participant) = own.participants.get_mut(&root) else { return Ok(None) };
    if !run.missing().contains(&index) {
        return Ok(None);
    }
    Ok(match run.stage() {
        Stage::AwaitingCommits => Some((MessageKind::Commit, participant.package().commit.to_vec())),
        Stage::AwaitingDeals => Some((MessageKind::Deal, participant.package().body.clone())),
        Stage::AwaitingReady if own.posted.contains(&(root, MessageKind::Ready)) => None,
        Stage::AwaitingReady if matches!(own.joins_verified, Some(Ok(()))) => {
            if let Entry::Vacant(vacant) = own.checked.entry(root) {
                match participant.check(run) {
                    Ok(Checked::Ready(ready)) => {
                        vacant.insert(ready);
                    }
                    Ok(Checked::Complaints(complaints)) => {
                        return Ok(complaints.into_iter().next().map(|complaint| (MessageKind::Complain, complaint.encode())));
                    }
                    Err(error) => return Err(Refusal::new(RefusalCode::OutOfOrder, "deals of this run", error.to_string())),
                }
            }
            let Some(mut ready) = own.checked.get(&root).cloned() else { return Ok(None) };
            if run.has_pairwise_setup() {
                let Some(digest) = parts.setups.digest(&run.inst()) else { return Ok(None) };
                ready.setup = digest;
            }
            seal(parts, run, participant)?;
            Some((MessageKind::Ready, ready.encode()))
        }
        Stage::AwaitingReady | Stage::Complete | Stage::Ended(_) => None,
    })
}

/// threshold.md §4: Ready is posted only when the share is durable, where sealing exists.
fn seal(parts: &Parts, run: &RootRun, participant: &RootParticipant) -> Result<(), Refusal> {
    let root = run.root();
    let checked = participant.checked_share();
    let (id, share) = checked.map_err(|error| Refusal::new(RefusalCode::Internal, "a checked share", error.to_string()))?;
    let name = shares::name(parts.cluster_id, root, id);
    parts.files.save(&name, &share).map_err(|reason| {
        error!(reason, root = root.name(), "the share cannot be sealed; key generation waits for this node's disk");
        Refusal::new(RefusalCode::Internal, "a sealed share", reason)
    })
}

/// Handles an attempt that an earlier process of this node joined. If the sealed share of a run that it declared Ready is gone, it reports
/// that, so that the attempt ends instead of creating a root that lacks a holder.
async fn resume_after_restart(
    parts: &Parts,
    observation: &Observation,
    attempt: &AttemptRow,
    runs: &[RootRun],
    index: NodeIndex,
) -> Result<(), Refusal> {
    for run in runs {
        let declared = matches!(run.stage(), Stage::AwaitingReady | Stage::Complete) && !run.missing().contains(&index);
        let Some(sharing) = run.dealt().filter(|_| declared) else { continue };
        let id = ShareId { index, generation: attempt.open.generation, epoch: attempt.open.new_epoch };
        if shares::sealed(parts, observation.ca, run.root(), id, &sharing).is_some() {
            continue;
        }
        warn!(root = run.root().name(), attempt = attempt.open.attempt, "share was lost after Ready");
        let message = parts.node_key.sign_message(&parts.cluster_id, MessageKind::Unready, index, run.inst(), Vec::new());
        return propose(parts, Command::Ceremony(message)).await;
    }
    Ok(())
}

async fn join(
    parts: &Parts,
    participation: &mut Option<Participation>,
    observation: &Observation,
    attempt: &AttemptRow,
    index: NodeIndex,
) -> Result<(), Refusal> {
    let Some((beacon_pos, beacon)) = observation.beacon else { return Ok(()) };
    if let Some(own) = participation.as_mut().filter(|own| own.attempt == attempt.open.attempt) {
        return post_join(parts, own).await;
    }
    let secrets: BTreeMap<RootTag, EncryptionKey> =
        attempt.open.roots.iter().map(|root| Ok((*root, EncryptionKey::new(random_secret::<64>()?)))).collect::<Result<_, Refusal>>()?;
    let keys: Vec<(RootTag, [u8; 32])> = secrets.iter().map(|(root, key)| (*root, key.public())).collect();
    let report_data = report_data(parts, attempt, index, &parts.node_key.public(), (beacon_pos, &beacon), &keys);
    let evidence = evidence(parts, report_data).await?;
    let body = JoinBody { beacon_pos, beacon, keys, evidence }.encode();
    let join_id = attempt.open.join_id(&parts.cluster_id);
    let message = parts.node_key.sign_message(&parts.cluster_id, MessageKind::Join, index, join_id, body);
    let own = participation.insert(Participation {
        attempt: attempt.open.attempt,
        keys: secrets,
        participants: BTreeMap::new(),
        checked: BTreeMap::new(),
        joins_verified: None,
        unposted_join: Some(message),
        posted: std::collections::BTreeSet::new(),
    });
    post_join(parts, own).await
}

/// A proposal without an answer may still be recorded, so a retry must carry the same keys.
async fn post_join(parts: &Parts, own: &mut Participation) -> Result<(), Refusal> {
    if let Some(message) = own.unposted_join.clone() {
        propose(parts, Command::Ceremony(message)).await?;
        own.unposted_join = None;
    }
    Ok(())
}

fn report_data(
    parts: &Parts,
    attempt: &AttemptRow,
    index: NodeIndex,
    node_key: &[u8; 32],
    (beacon_pos, beacon): (u64, &[u8; 32]),
    keys: &[(RootTag, [u8; 32])],
) -> [u8; 64] {
    binding::join(&JoinBinding {
        cluster_id: &parts.cluster_id,
        generation: attempt.open.generation,
        what: attempt.open.what as u8,
        new_epoch: attempt.open.new_epoch,
        attempt: attempt.open.attempt,
        index,
        beacon_pos,
        beacon,
        node_key,
        keys,
    })
}

async fn evidence(parts: &Parts, report_data: [u8; 64]) -> Result<Vec<u8>, Refusal> {
    let device = Arc::clone(&parts.evidence);
    let answer = blocking::spawn(move || device.evidence(report_data)).await;
    let failed = |what: String| Refusal::new(RefusalCode::Internal, "evidence from this node's device", what).retry_after(1000);
    answer.map_err(|error| failed(error.to_string()))?.map_err(failed)
}

/// threshold.md §3: every node verifies every Join, and posts no Ready if it rejects one.
async fn verify_joins(parts: &Parts, attempt: &AttemptRow) -> Result<(), Refusal> {
    let bindings = read(&*parts.log, |state| {
        attempt
            .joins
            .iter()
            .filter_map(|(index, message)| {
                let body = JoinBody::decode(&message.body).ok()?;
                let (seat, row) = state.seats.iter().find(|(_, row)| row.index == *index)?;
                let bound = report_data(parts, attempt, *index, &row.node_key, (body.beacon_pos, &body.beacon), &body.keys);
                Some((*seat, body.evidence, bound))
            })
            .collect::<Vec<_>>()
    })?;
    if bindings.len() != attempt.open.holders.len() {
        return Err(Refusal::new(RefusalCode::NotAdmitted, "a Join of every holder's seat", bindings.len().to_string()));
    }
    let verify_node = Arc::clone(&parts.verify_node);
    let verified =
        blocking::spawn(move || bindings.iter().try_for_each(|(seat, evidence, report_data)| verify_node(*seat, evidence, report_data)));
    verified.await.map_err(|error| Refusal::new(RefusalCode::Internal, "a judgement", error.to_string()))?
}
