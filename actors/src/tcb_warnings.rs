//! Warnings about apps and nodes whose TCB is accepted but not current.
//!
//! Owns: a bounded table of the latest results, and one log line for each change.
//! Never: decides whether a TCB is accepted.
//! Source: docs/attestation.md, "TCB policy".

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use dstack_attest::TcbAcceptance;
use dstack_protocol::{AppId, Seat, UnixMillis};

const APPS_MAX: usize = 4096;
/// A warning expires this long after it was last seen. The evidence of a live session is verified again within an hour.
const SEEN_MS_MAX: u64 = 2 * 3_600_000;

/// The app or node that a warning is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// An app, represented by its worst instance.
    App(AppId),
    Node(Seat),
}

#[derive(Debug, Clone, Copy)]
struct Warning {
    acceptance: TcbAcceptance,
    at: UnixMillis,
}

/// The current warnings of one node.
#[derive(Debug, Default)]
pub struct TcbWarnings(Mutex<BTreeMap<Subject, Warning>>);

/// The numbers of apps and of nodes with one kind of warning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub apps: u32,
    pub nodes: u32,
}

impl TcbWarnings {
    /// Records a result at `now`. A current TCB is not stored. A worse result stays until it was not seen for two hours, because an app has
    /// many instances.
    pub fn note(&self, subject: Subject, acceptance: TcbAcceptance, now: UnixMillis) {
        if acceptance == TcbAcceptance::Current {
            return;
        }
        let mut seen = self.seen(now);
        let before = seen.get(&subject).map(|seen| seen.acceptance);
        let full = before.is_none() && matches!(subject, Subject::App(_)) && seen.len() >= APPS_MAX;
        if full || before.is_some_and(|before| worse(before, acceptance)) {
            return;
        }
        seen.insert(subject, Warning { acceptance, at: now });
        drop(seen);
        if before == Some(acceptance) {
            return;
        }
        let who = name(subject);
        match acceptance.grace_until() {
            None => tracing::warn!(who, "tcb is not up to date, and allowed by policy"),
            Some(UnixMillis(grace_until_ms)) => {
                tracing::warn!(who, grace_until_ms, "tcb is out of date: refused when its grace ends; update the machine's firmware");
            }
        }
    }

    /// All warnings, ordered by subject.
    pub fn listed(&self, now: UnixMillis) -> Vec<(Subject, TcbAcceptance)> {
        let seen = self.seen(now);
        seen.iter().map(|(subject, seen)| (*subject, seen.acceptance)).collect()
    }

    /// Counts the warnings whose kind has the name `acceptance`.
    pub fn count(&self, acceptance: &str, now: UnixMillis) -> Counts {
        let mut counts = Counts::default();
        for (subject, _) in self.seen(now).iter().filter(|(_, seen)| seen.acceptance.name() == acceptance) {
            let counter = match subject {
                Subject::App(_) => &mut counts.apps,
                Subject::Node(_) => &mut counts.nodes,
            };
            *counter = counter.saturating_add(1);
        }
        counts
    }

    fn seen(&self, now: UnixMillis) -> MutexGuard<'_, BTreeMap<Subject, Warning>> {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.retain(|_, seen| now.since(seen.at) <= SEEN_MS_MAX);
        seen
    }
}

fn name(subject: Subject) -> String {
    match subject {
        Subject::App(app) => format!("app {app}"),
        Subject::Node(seat) => format!("node {seat}"),
    }
}

/// Whether `one` needs more attention than `other`.
fn worse(one: TcbAcceptance, other: TcbAcceptance) -> bool {
    let rank = |acceptance: TcbAcceptance| match acceptance {
        TcbAcceptance::Current => (0, 0),
        TcbAcceptance::Warn => (1, 0),
        TcbAcceptance::Grace { until } => (2, u64::MAX - until.0),
    };
    rank(one) > rank(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    const APP: Subject = Subject::App(AppId([1; 20]));
    const NODE: Subject = Subject::Node(Seat(2));

    #[test]
    fn the_worst_of_an_app_stays_until_it_is_not_seen_any_more() {
        let tcb_warnings = TcbWarnings::default();
        let grace = TcbAcceptance::Grace { until: UnixMillis(9_000_000) };
        tcb_warnings.note(APP, TcbAcceptance::Current, UnixMillis(1));
        assert!(tcb_warnings.listed(UnixMillis(1)).is_empty());
        tcb_warnings.note(APP, grace, UnixMillis(2));
        // Another instance of the app runs on a machine that is up to date.
        tcb_warnings.note(APP, TcbAcceptance::Current, UnixMillis(3));
        tcb_warnings.note(NODE, TcbAcceptance::Warn, UnixMillis(3));
        assert_eq!(tcb_warnings.listed(UnixMillis(3)), [(APP, grace), (NODE, TcbAcceptance::Warn)]);
        assert_eq!(tcb_warnings.count("grace", UnixMillis(3)), Counts { apps: 1, nodes: 0 });
        assert_eq!(tcb_warnings.count("warn", UnixMillis(3)), Counts { apps: 0, nodes: 1 });
        assert!(tcb_warnings.listed(UnixMillis(4 + SEEN_MS_MAX)).is_empty());
    }

    #[test]
    fn it_is_bounded() {
        let tcb_warnings = TcbWarnings::default();
        for number in 0..5000_u32 {
            let mut app = [0; 20];
            app[..4].copy_from_slice(&number.to_be_bytes());
            tcb_warnings.note(Subject::App(AppId(app)), TcbAcceptance::Warn, UnixMillis(1));
        }
        assert_eq!(tcb_warnings.count("warn", UnixMillis(1)).apps, 4096);
    }
}
