//! Rule 7: a threshold of exactly `t` holders, all of one epoch, for every root.
//!
//! Source: threshold.md §1.3, §3; Trail of Bits, "Breaking the shared key in threshold signature schemes" (2024).

use std::collections::{BTreeMap, BTreeSet};

use dstack_protocol::RootTag;
use dstack_protocol::ceremony::{CeremonyKind, Message, MessageKind, Open};
use dstack_protocol::log::RecordKind;

use crate::history::{Answer, Event};
use crate::index::{Index, Operation};
use crate::violation::{Verdict, require};

pub(super) fn roots(index: &Index<'_>) -> Verdict {
    let t = &index.quorums.thresholds;
    for (at, event) in index.events() {
        if let Event::Root { node, root, threshold, holders, .. } = event {
            let (root, count) = (root.name(), holders.len());
            let is_majority = (count / 2 + 1..=count).contains(&usize::from(*threshold));
            require!(
                t.contains(threshold) && is_majority,
                at,
                "root {root} takes {threshold} of {count} holders at node {node}; t is in {t:?}"
            );
        } else if let Event::ShareMissing { node, root } = event {
            return Err((at, format!("node {node} is a holder of root {} but has no share", root.name())));
        }
    }
    Ok(())
}

/// One resharing passes all generations on, so they share the holders and the threshold of each epoch.
pub(super) fn generations(index: &Index<'_>) -> Verdict {
    let mut sharings = BTreeMap::new();
    for (at, event) in index.trusted_events() {
        let Event::Root { node, generation, epoch, threshold, holders, .. } = event else { continue };
        let (other, first) = *sharings.entry(epoch).or_insert((generation, (threshold, holders)));
        let agrees = other == generation || first == (threshold, holders);
        require!(agrees, at, "generations {other} and {generation} are shared differently in epoch {epoch} at node {node}");
    }
    Ok(())
}

pub(super) fn partials(index: &Index<'_>) -> Verdict {
    let (mut holders_by_epoch, threshold) = (BTreeMap::new(), index.thresholds());
    for (_, event) in index.events() {
        if let Event::Root { root: RootTag::Prf, epoch, holders, .. } = event {
            holders_by_epoch.insert(epoch, holders);
        }
    }
    for &Operation { op, returned, answer, .. } in &index.operations {
        let Answer::Keys { receipt: Some(receipt), .. } = answer else { continue };
        let (nodes, epochs): (BTreeSet<_>, BTreeSet<_>) = receipt.partials.iter().copied().unzip();
        let Some(epoch) = epochs.first() else { continue };
        require!(epochs.len() == 1, returned, "release {op} combines partials of {} epochs", epochs.len());
        require!(nodes.len() >= threshold(*epoch), returned, "release {op} combines partials of {} holders", nodes.len());
        let are_holders = holders_by_epoch.get(epoch).is_none_or(|holders| nodes.is_subset(holders));
        require!(are_holders, returned, "release {op} combines a partial of a node that is no holder in epoch {epoch}");
    }
    Ok(())
}

/// The log accepts a liar's Deal of a wrong degree as the proof that convicts it. That instance must never get to a Ready.
pub(super) fn deals(index: &Index<'_>) -> Verdict {
    let (mut wrong, mut threshold) = (BTreeMap::new(), index.history.threshold);
    for leaf in &index.log.agreed {
        if let Some(Open { what, t, .. }) = leaf.accepted(RecordKind::Ceremony) {
            // Custodians have a threshold of their own.
            let allowed = &index.quorums.thresholds;
            threshold = if what == CeremonyKind::Backup { t } else { t.clamp(*allowed.start(), *allowed.end()) };
        }
        let Some(Message { kind, inst, body, .. }) = leaf.accepted(RecordKind::Ceremony) else { continue };
        let pos = leaf.record.pos;
        // A Deal begins with the number of its commitments.
        if kind == MessageKind::Deal && !body.starts_with(&threshold.to_be_bytes()) {
            require!(index.history.liar.is_some(), leaf.event, "the Deal of leaf {pos} does not commit to t coefficients");
            wrong.insert(inst, pos);
        } else if let (MessageKind::Ready, Some(deal)) = (kind, wrong.get(&inst)) {
            return Err((leaf.event, format!("leaf {pos} accepts a Ready, but the Deal of leaf {deal} does not commit to t coefficients")));
        }
    }
    Ok(())
}
