//! Rule 4: a recorded intent for every partial, and a valid receipt for every key.
//!
//! After an equivocation, the log of any honest node counts. Source: architecture.md §11, invariant 2; threshold.md §2.2, §2.7.

use std::collections::BTreeMap;

use dstack_protocol::AppId;
use dstack_protocol::release::Mode;

use crate::history::{Answer, Call, Event, Receipt};
use crate::index::{Index, Operation};
use crate::violation::{Verdict, require, short};

pub(super) fn partials(index: &Index<'_>) -> Verdict {
    for (at, event) in index.events() {
        let Event::Partial { node, intent_id: id } = *event else { continue };
        let is_recorded = index.log.intents.range((id, 0)..=(id, u64::MAX)).next().is_some();
        require!(is_recorded || index.log.has_gap, at, "node {node} gave a partial for intent {}, which no log accepts", short(&id));
    }
    Ok(())
}

pub(super) fn receipts(index: &Index<'_>) -> Verdict {
    let log = &index.log;
    let mut unused = BTreeMap::<AppId, i64>::new();
    for intent in log.intents.values().filter(|intent| intent.mode == Mode::Legacy) {
        *unused.entry(intent.app_id).or_default() += 1;
    }
    for &Operation { op, call, returned, answer, .. } in &index.operations {
        let (&Call::Release { app, mode, .. }, Answer::Keys { receipt, .. }) = (call, answer) else { continue };
        let Some(Receipt { intent_id, pos, size, log_root, .. }) = *receipt else {
            require!(mode == Mode::Legacy, returned, "release {op} has no receipt");
            let unused = unused.entry(app).or_default();
            *unused -= 1;
            require!(*unused >= 0 || log.has_gap, returned, "with release {op}, app {app} has more legacy-mode releases than intents");
            continue;
        };
        let is_recorded = log.intents.get(&(intent_id, pos)).is_some_and(|intent| (intent.app_id, intent.mode) == (app, mode));
        let is_unobserved = log.has_gap && log.at(pos).is_empty();
        require!(is_recorded || is_unobserved, returned, "the receipt of release {op} names leaf {pos}, which does not accept its intent");
        let is_of_log = pos < size && log.root(size).map_or(!index.is_whole(), |root| root == log_root);
        let has_diverged = || index.has_equivocation() && (0..size).map(|pos| log.at(pos).len()).find(|count| *count != 1) > Some(1);
        require!(is_of_log || has_diverged(), returned, "the receipt of release {op} has no root of a log that includes leaf {pos}");
    }
    Ok(())
}
