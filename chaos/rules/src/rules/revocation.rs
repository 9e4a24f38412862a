//! Rule 5: no release for a request that begins after a revocation has returned.
//!
//! A revocation has returned once any answer shows a log that includes it. It binds until an entry that undoes it can be in the log.
//! Source: architecture.md §4; threshold.md §2.2.

use std::collections::HashMap;

use dstack_protocol::AppId;
use dstack_protocol::log::RecordKind;
use dstack_protocol::release::Intent;

use crate::history::{Answer, Call, Event};
use crate::index::{Index, Operation};
use crate::violation::{Verdict, require};

pub(super) fn keys(index: &Index<'_>) -> Verdict {
    for &Operation { op, called, call, returned, answer } in index.trusted_operations() {
        let (&Call::Release { app, .. }, Answer::Keys { .. }) = (call, answer) else { continue };
        require!(may_serve(index, app, called, returned), returned, "release {op} got keys, but began after app {app} was revoked");
    }
    Ok(())
}

/// A partial belongs to the first request with its intent, whose messages may arrive at any later time. [`keys`] covers repetitions.
pub(super) fn partials(index: &Index<'_>) -> Verdict {
    let mut requests = HashMap::new();
    for (at, event) in index.trusted_events() {
        if let Event::Called { op, call: Call::Release { app, intent_id: Some(id), .. }, .. } = event {
            requests.entry(id).or_insert((*op, *app, at));
        } else if let Event::Partial { node, intent_id } = event
            && let Some(&(op, app, called)) = requests.get(intent_id)
        {
            let is_allowed = may_serve(index, app, called, at);
            require!(is_allowed, at, "node {node} gave a partial for release {op}, which began after app {app} was revoked");
        }
    }
    Ok(())
}

/// The log accepts no intent of a revoked app. By rule 4, such an intent then gets no partial.
pub(super) fn intents(index: &Index<'_>) -> Verdict {
    for leaf in &index.log.agreed {
        let Some(Intent { app_id, .. }) = leaf.accepted(RecordKind::Intent) else { continue };
        let pos = leaf.record.pos;
        require!(index.was_revoked(app_id, pos) != Some(true), leaf.event, "leaf {pos} accepts an intent of the revoked app {app_id}");
    }
    Ok(())
}

fn may_serve(index: &Index<'_>, app: AppId, from: usize, to: usize) -> bool {
    index.versions(app, from, to).is_none_or(|versions| versions.iter().any(|version| !version.revoked))
}
