//! Rule 11: refusal of every attack. Each attack knows its own aim, and records a breach if it achieves it.
//!
//! Source: architecture.md §2; docs/security.md.

use crate::history::Event;
use crate::index::Index;
use crate::violation::Verdict;

pub(super) fn refused(index: &Index<'_>) -> Verdict {
    for (at, event) in index.events() {
        if let Event::Breach { attack, detail } = event {
            return Err((at, format!("the attack {attack} succeeded: {detail}")));
        }
    }
    Ok(())
}
