//! Upkeep of the guard's memory: the confirmation of the sharings by their holders, and the comparison with earlier logs.
//!
//! The rules are in `dstack-guard`. Source: threshold.md §11; ADR 0073.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dstack_actors::ceremony::{Parts, SaveTrust};
use dstack_actors::ports::read;
use dstack_actors::share_holder::ShareHolderPool;
use dstack_guard::{Confirmation, Position};
use dstack_ledger::{KmsMachine, seating};
use dstack_protocol::governance::Entry;
use dstack_protocol::rpc::PATH_PEER_CONFIRM;
use dstack_protocol::state::{ProofRow, State};
use dstack_protocol::{Refusal, RefusalCode, Seat, Wire as _};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tracing::{error, info, warn};

use crate::confirmation::pause;
use crate::member::Member;

/// The name of [`dstack_guard::Guard::record`] in the store.
const RECORD: &str = "trusted-sharings";
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between comparisons, each of which reads the rows of all apps.
const COMPARE_EVERY: Duration = Duration::from_secs(1);

pub(crate) fn saver(member: &Member) -> SaveTrust {
    let store = Arc::clone(&member.store);
    Arc::new(move |record| store.save_state(RECORD, record).map_err(|error| error.to_string()))
}

/// Gives the guard what belongs to this log. Call it once the state is confirmed, so that the guard remembers no forged one.
pub(crate) fn begin(member: &Member, shares: &ShareHolderPool) {
    shares.remember_log(Box::new(member.raft.last_state()));
    match member.store.load_state(RECORD) {
        Ok(record) => shares.guard_mut().restore(&record.unwrap_or_default()),
        Err(error) => warn!(%error, "the record of the trusted sharings is unreadable, so their holders must confirm this node's state"),
    }
}

fn save(parts: &Parts) {
    let record = parts.shares.guard().record();
    if let Some(Err(reason)) = record.map(|record| (parts.save_trust)(&record)) {
        warn!(reason, "the trusted sharings are not stored; after a restart their holders must confirm this node's state");
    }
}

/// A holder's answer to [`PATH_PEER_CONFIRM`].
pub(crate) fn answer(member: &Member, shares: &ShareHolderPool, body: &[u8]) -> Result<Vec<u8>, Refusal> {
    let nonce = body.try_into().map_err(|_| Refusal::new(RefusalCode::Malformed, "a nonce of 32 bytes", body.len().to_string()))?;
    let confirmed = member.raft.with_state(|machine| {
        let checkpoint = *machine.checkpoints().back()?;
        let decided = machine.decisions().back().filter(|(size, _)| *size > checkpoint.size);
        let (decided_size, decided_root) = decided.copied().unwrap_or_default();
        let (state, position) = (machine.state()?, Position { checkpoint, decided_size, decided_root });

        let permit = shares.guard().confirmation(state, member.definition.cluster_id(), nonce, &position);
        Some(permit.and_then(|permit| shares.prove(&permit, state)).map(|(index, proofs)| Confirmation { index, position, proofs }))
    });
    let missing = || Refusal::new(RefusalCode::NoCert, "a checkpoint", "none yet").retry_after(500);
    Ok(confirmed.ok().flatten().ok_or_else(missing)??.encode())
}

/// Asks the holders whenever the state has sharings that this process does not trust. It does so at once, while they are there.
pub(crate) async fn confirm(member: &Member, parts: &Parts) {
    // No holder is left of the sharings that a recovery begins with.
    let untrusted = |state: &State| {
        let is_due = !state.roots.is_empty() && state.resharing.recovering.is_none() && !parts.shares.guard().trusts(state);
        is_due.then(|| seating::holder_seats(state))
    };
    let (mut changes, mut polls) = (member.log.changes(), 0);
    loop {
        changes.mark_unchanged();
        match read(&*member.log, untrusted).ok().flatten() {
            Some(seats) if poll(member, &parts.shares, &seats).await => {
                info!("the holders of the shares confirmed this node's state");
                save(parts);
                polls = 0;
            }
            Some(_) => pause(member, &mut polls).await,
            None if changes.changed().await.is_ok() => {}
            None => return,
        }
    }
}

/// Asks `seats` once, and returns as soon as their answers suffice.
async fn poll(member: &Member, shares: &ShareHolderPool, seats: &BTreeSet<Seat>) -> bool {
    let mut nonce = [0; 32];
    if getrandom::fill(&mut nonce).is_err() {
        return false;
    }
    let others = seats.iter().copied().filter(|seat| *seat != member.seat);
    let mut asked: FuturesUnordered<_> =
        others.map(|seat| member.peers.post(seat, PATH_PEER_CONFIRM, nonce.to_vec(), ASK_TIMEOUT)).collect();
    let mut answers = Vec::new();
    while let Some(answer) = asked.next().await {
        let Some(answer) = answer.ok().and_then(|bytes| Confirmation::decode(&bytes).ok()) else { continue };
        answers.push(answer);
        let judge = |machine: &KmsMachine| {
            let is_own = |Position { checkpoint, decided_size, decided_root }: &Position| {
                machine.checkpoints().contains(checkpoint)
                    && (*decided_size == 0 || machine.decisions().contains(&(*decided_size, *decided_root)))
            };
            let cluster_id = member.definition.cluster_id();
            machine.state().is_some_and(|state| shares.guard_mut().confirm(state, cluster_id, &nonce, &answers, is_own))
        };
        if member.raft.with_state(judge) == Ok(true) {
            return true;
        }
    }
    false
}

/// Runs until this log has everything that the process applied in earlier ones, and proposes the signed actions that it lacks.
pub(crate) async fn compare(member: &Member, parts: &Parts) {
    let mut reported = BTreeSet::new();
    while parts.shares.guard().is_behind() {
        let lost = read(&*member.log, |state| parts.shares.guard_mut().compare(state)).unwrap_or_default();
        let missing = parts.shares.guard().missing();
        if !parts.shares.guard().is_behind() {
            info!("the log has everything that this process applied before");
            return save(parts);
        }
        for ProofRow { action, approvals, .. } in lost {
            // The log may have moved past the action's version, or the action may have expired. Then the operators must sign it anew.
            let entry = Entry::Propose { action, approvals };
            let _applied_or_refused = member.govern(entry, false).await;
        }
        if missing != reported {
            error!(?missing, "the log lacks decisions that this process has applied; it obeys them, and proposes them again");
            reported = missing;
        }
        tokio::time::sleep(COMPARE_EVERY).await;
    }
}
