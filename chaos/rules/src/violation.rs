//! Verdicts of the rules.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A broken rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    pub rule: u8,
    pub name: String,
    /// The index in [`History::events`](crate::History::events) of the event that shows it.
    pub event: usize,
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rule {} ({}) broke at event {}: {}", self.rule, self.name, self.event, self.detail)
    }
}

/// The verdict of one clause of a rule. The error has the index of an event and a description.
pub(crate) type Verdict = Result<(), (usize, String)>;

/// Returns a failed [`Verdict`] at an event unless the condition holds.
macro_rules! require {
    ($condition:expr, $event:expr, $($detail:tt)+) => {
        if !$condition {
            return Err(($event, format!($($detail)+)));
        }
    };
}
pub(crate) use require;

/// The first four bytes in hex, which distinguish the values of one run.
pub(crate) fn short(bytes: &[u8]) -> String {
    hex::encode(bytes.get(..4).unwrap_or(bytes))
}
