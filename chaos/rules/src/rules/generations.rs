//! Rule 13: keys of a generation only after the app's move to it, and none for a request that begins after its destruction.
//!
//! Source: ADR 0059.

use dstack_protocol::log::RecordKind;
use dstack_protocol::release::Intent;

use crate::history::Answer;
use crate::index::{Index, Operation};
use crate::violation::{Verdict, require};

pub(super) fn keys(index: &Index<'_>) -> Verdict {
    for &Operation { op, called, returned, answer, .. } in index.trusted_operations() {
        let Answer::Keys { receipt: Some(receipt), .. } = answer else { continue };
        let Some(&Intent { app_id, generation, .. }) = index.log.intents.get(&(receipt.intent_id, receipt.pos)) else { continue };
        let Some((model, size_max)) = index.model_at(returned) else { continue };
        let has_moved = model.has_moved(app_id, generation, size_max);
        require!(has_moved, returned, "release {op} got keys of generation {generation} before app {app_id} moved to it");
        let is_destroyed = model.is_destroyed(generation, index.size_min(called));
        require!(!is_destroyed, returned, "release {op} got keys, but began after generation {generation} was destroyed");
    }
    Ok(())
}

/// The log accepts no intent of a destroyed generation. By rule 4, such an intent then gets no partial.
pub(super) fn intents(index: &Index<'_>) -> Verdict {
    let Some(model) = &index.governance else { return Ok(()) };
    for leaf in &index.log.agreed {
        let Some(Intent { generation, .. }) = leaf.accepted(RecordKind::Intent) else { continue };
        let pos = leaf.record.pos;
        require!(!model.is_destroyed(generation, pos), leaf.event, "leaf {pos} accepts an intent of the destroyed generation {generation}");
    }
    Ok(())
}
