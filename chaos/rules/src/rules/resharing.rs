//! Rule 12: erasure of a share only after more than `t` nodes use a later one, and repair after the faults.
//!
//! Source: threshold.md §4; Aumasson and Shlomovits, "Attacking Threshold Wallets" (ePrint 2020/1052), "Forget-and-Forgive".

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::ceremony::{Message, MessageKind, Step, StepKind};
use dstack_protocol::log::RecordKind;

use crate::history::Event;
use crate::index::Index;
use crate::violation::{Verdict, require};

/// This holds after an equivocation too. The liar counts as using every epoch.
pub(super) fn erasures(index: &Index<'_>) -> Verdict {
    let (mut users, threshold) = (BTreeMap::new(), index.thresholds());
    for (at, event) in index.events() {
        if let Event::ShareInUse { node, epoch } = *event {
            users.entry(epoch).or_insert_with(|| BTreeSet::from_iter(index.history.liar)).insert(node);
        } else if let Event::ShareErased { node, epoch } = *event {
            let count = users.iter().filter(|(later, _)| **later > epoch).map(|(_, nodes)| nodes.len()).max().unwrap_or(0);
            let is_replaced = users.iter().any(|(later, nodes)| *later > epoch && nodes.len() > threshold(*later));
            require!(is_replaced, at, "node {node} erases a share of epoch {epoch}, but only {count} nodes have used a later one");
        }
    }
    Ok(())
}

/// The same as the log shows it, which is all that an observer of real processes sees.
pub(super) fn records(index: &Index<'_>) -> Verdict {
    let (mut live, threshold) = (BTreeMap::<_, BTreeSet<_>>::new(), index.thresholds());
    for leaf in &index.log.agreed {
        let (pos, authors) = (leaf.record.pos, live.entry(leaf.record.epoch).or_default());
        if let Some(Message { kind: MessageKind::Live, index: author, .. }) = leaf.accepted(RecordKind::Ceremony) {
            authors.insert(author);
        } else if let Some(Step { kind: StepKind::Finalized, .. }) = leaf.accepted(RecordKind::Ceremony) {
            let count = authors.len();
            require!(count > threshold(leaf.record.epoch), leaf.event, "leaf {pos} finalizes an epoch that {count} holders have reported");
        }
    }
    Ok(())
}

pub(super) fn repairs(index: &Index<'_>) -> Verdict {
    index.trusted_events().try_for_each(|(at, event)| match event {
        Event::Unrepaired { node, detail } => Err((at, format!("long after the last fault, node {node} {detail}"))),
        _ => Ok(()),
    })
}
