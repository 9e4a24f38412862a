//! Table of the rules and their clauses.

mod agreement;
mod attacks;
mod generations;
mod keys;
mod leaders;
mod liveness;
mod log_time;
mod records;
mod replay;
mod resharing;
mod revocation;
mod stops;
mod threshold;

use crate::history::{Event, History};
use crate::index::Index;
use crate::violation::{Verdict, Violation};

/// Returns the rules that a finished run breaks: at most one violation for each rule, the earliest first.
///
/// Unless the observed leaves have a gap, they are taken as the whole log, so they must be read after the last answer.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let lineages: Vec<History> = lineages(history);
    let (whole, parts) = ([Index::of(history)], lineages.iter().map(Index::of).collect::<Vec<_>>());
    let broken = RULES.iter().filter_map(|&(rule, name, clauses)| {
        let mut offset = 0;
        let first_broken = |index: &Index<'_>| {
            let broken = clauses.iter().filter_map(|clause| clause(index).err()).min().map(|(event, detail)| (offset + event, detail));
            offset += index.history.events.len();
            broken
        };
        let indices = if parts.is_empty() || rule == ACROSS_RECOVERIES { whole.as_slice() } else { &parts };
        let (event, detail) = indices.iter().find_map(first_broken)?;
        Some(Violation { rule, name: name.to_owned(), event, detail })
    });
    let mut violations: Vec<_> = broken.collect();
    violations.sort_by_key(|violation| violation.event);
    violations
}

/// The parts of a history between its recoveries; none if it has no recovery.
fn lineages(history: &History) -> Vec<History> {
    let parts = history.events.split_inclusive(|timed| matches!(timed.event, Event::Recovery));
    parts.filter(|part| part.len() < history.events.len()).map(|part| History { events: part.to_vec(), ..history.clone() }).collect()
}

/// Keys outlast a recovery. Terms, entries and the leaves after the export do not, so the other rules begin anew.
const ACROSS_RECOVERIES: u8 = 6;

type Clause = fn(&Index<'_>) -> Verdict;

const RULES: [(u8, &str, &[Clause]); 13] = [
    (1, "honest nodes agree", &[agreement::leaves, agreement::states, agreement::acknowledged, agreement::once, agreement::heads]),
    (2, "one leader a term, and nothing goes back", &[leaders::unique, leaders::progress, leaders::votes]),
    (3, "no node stops by itself", &[stops::none]),
    (4, "no key without a record", &[records::partials, records::receipts]),
    (5, "a revocation stops releases", &[revocation::keys, revocation::partials, revocation::intents]),
    (6, "keys never change", &[keys::derived, keys::roots]),
    (7, "a root takes t holders of one epoch", &[threshold::roots, threshold::generations, threshold::partials, threshold::deals]),
    (8, "answers are those of a replay", &[replay::writes, replay::reads, replay::releases, replay::governance, replay::admissions]),
    (9, "log time follows honest clocks", &[log_time::steps, log_time::clocks]),
    (10, "service resumes after the faults", &[liveness::served]),
    (11, "attacks stay refused", &[attacks::refused]),
    (12, "shares are replaced before they are erased", &[resharing::erasures, resharing::records, resharing::repairs]),
    (13, "a generation serves from the move to its destruction", &[generations::keys, generations::intents]),
];
