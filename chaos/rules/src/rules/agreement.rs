//! Rule 1: agreement of honest nodes on one log, which has each acknowledged command once.
//!
//! Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", figure 3 (State Machine Safety); architecture.md
//! §11, invariants 8 and 9; threshold.md §2.6.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use dstack_protocol::limits::INTENT_ROW_MS_MAX;
use dstack_protocol::log::{Record, RecordKind, body_hash};

use crate::history::{Answer, Call, Event};
use crate::index::{Index, Operation};
use crate::log::Leaf;
use crate::violation::{Verdict, require};

pub(super) fn leaves(index: &Index<'_>) -> Verdict {
    for &Leaf { event, node, record, body } in index.log.all().filter(|leaf| leaf.event < index.trusted) {
        let pos = record.pos;
        require!(body_hash(record.kind, body) == record.body_hash, event, "leaf {pos} of node {node} has the body of another record");
        if let Some(first) = index.trusted_leaf(pos) {
            require!(first.event == event, event, "leaf {pos} of node {node} differs from the one that node {} had", first.node);
        }
    }
    Ok(())
}

pub(super) fn states(index: &Index<'_>) -> Verdict {
    let mut states = BTreeMap::new();
    for (at, event) in index.trusted_events() {
        let Event::State { node, index: entry, digest } = event else { continue };
        let (other, first) = *states.entry(entry).or_insert((node, digest));
        require!(first == digest, at, "the state of node {node} after entry {entry} differs from the one that node {other} had");
    }
    Ok(())
}

pub(super) fn acknowledged(index: &Index<'_>) -> Verdict {
    for &Operation { op, call, returned, answer, .. } in index.trusted_operations() {
        let (Call::Write { body_hash, .. }, &Answer::Written { pos, outcome }) = (call, answer) else { continue };
        let makes_no_leaf = pos == 0 && outcome != 0;
        let is_kept = index.trusted_leaf(pos).map_or(!index.is_whole(), |leaf| leaf.record.body_hash == *body_hash);
        require!(is_kept || makes_no_leaf, returned, "write {op} was acknowledged as leaf {pos}, but the log does not have it there");
    }
    Ok(())
}

/// A write makes at most one leaf for each call, and an intent is accepted once while its row lives.
pub(super) fn once(index: &Index<'_>) -> Verdict {
    let (mut writes, mut intents) = (HashMap::new(), HashMap::new());
    for leaf in &index.log.agreed {
        let Record { pos, log_time, kind, outcome, body_hash, .. } = *leaf.record;
        let calls = index.calls(&body_hash).len();
        // All checkpoints have the same body, and nodes propose them too.
        // A node offers an operators' entry again before it suspects censorship, so the log may hold a rejected copy.
        if calls > 0 && kind != RecordKind::Checkpoint && (kind != RecordKind::Governance || outcome == 0) {
            let (first, count) = writes.entry(body_hash).or_insert((pos, 0));
            *count += 1;
            require!(*count <= calls, leaf.event, "leaf {pos} repeats the write of leaf {first} more often than it was called");
        }
        if (kind, outcome) == (RecordKind::Intent, 0)
            && let Some((first, since)) = intents.insert(body_hash, (pos, log_time))
        {
            require!(log_time.since(since) > INTENT_ROW_MS_MAX, leaf.event, "leaf {pos} accepts the intent of leaf {first} again");
        }
    }
    Ok(())
}

pub(super) fn heads(index: &Index<'_>) -> Verdict {
    for (at, event) in index.trusted_events() {
        let Event::Cosigned { node, head: cosigned } = event else { continue };
        let (size, signers) = (cosigned.head.size, cosigned.signatures.iter().map(|(signer, _)| signer).collect::<BTreeSet<_>>().len());
        require!(
            signers >= index.quorums.signers(size),
            at,
            "node {node} accepts a tree head of size {size} with {signers} distinct signers"
        );
        let is_of_log = index.log.root(size).is_none_or(|root| root == cosigned.head.log_root);
        require!(is_of_log, at, "node {node} accepts a tree head of size {size} whose root is not that of the log");
    }
    Ok(())
}
