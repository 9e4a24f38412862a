//! Rule 10: service after the last fault, without a human.
//!
//! Source: architecture.md §2, "Quorums"; Dwork, Lynch and Stockmeyer, "Consensus in the Presence of Partial Synchrony".

use std::collections::BTreeMap;

use crate::history::{Answer, Call, Event};
use crate::index::{Index, Operation};
use crate::violation::{Verdict, require};

pub(super) fn served(index: &Index<'_>) -> Verdict {
    let events = index.history.events.iter().enumerate().take(index.trusted);
    let calm = events.clone().rev().find_map(|(at, timed)| {
        if let Event::Calm { grace_ms } = timed.event { Some((at, timed.at_ms.saturating_add(grace_ms))) } else { None }
    });
    let Some((calm, due_ms)) = calm else { return Ok(()) };
    let operations: BTreeMap<_, _> = index.trusted_operations().map(|operation| (operation.op, operation)).collect();
    let mut is_probed = false;
    for (at, timed) in events.skip(calm).filter(|(_, timed)| timed.at_ms >= due_ms) {
        let Event::Called { op, .. } = timed.event else { continue };
        is_probed = true;
        require!(operations.contains_key(&op) || index.has_equivocation(), at, "operation {op} never returned");
        if let Some(&operation @ &Operation { returned, answer: Answer::Failed { code, detail }, .. }) = operations.get(&op) {
            require!(is_of_revoked_app(index, calm, operation), returned, "operation {op} failed with {code}: {detail}");
        }
    }
    require!(is_probed || index.has_equivocation(), calm, "no operation began after the grace period");
    Ok(())
}

/// Whether a release was refused for a revocation that can have been in force since the event `calm`.
fn is_of_revoked_app(index: &Index<'_>, calm: usize, operation: &Operation<'_>) -> bool {
    let Call::Release { app, .. } = *operation.call else { return false };
    operation.answer.is_refusal_as_revoked()
        && index.versions(app, calm, operation.returned).is_none_or(|versions| versions.iter().any(|version| version.revoked))
}
