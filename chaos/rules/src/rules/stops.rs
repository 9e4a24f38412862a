//! Rule 3: no stop of a node without a bad disk or an equivocation.
//!
//! Source: architecture.md §2, "Leaders and forks"; architecture.md §11, invariant 11.

use crate::history::{Event, StopCause};
use crate::index::Index;
use crate::violation::{Verdict, require};

pub(super) fn none(index: &Index<'_>) -> Verdict {
    for (at, event) in index.events() {
        let Event::Stopped { node, cause } = event else { continue };
        match cause {
            StopCause::Killed | StopCause::BadDisk => {}
            StopCause::Fork(why) => require!(at > index.trusted, at, "node {node} stopped on a fork without an equivocation: {why}"),
            StopCause::Itself(why) => return Err((at, format!("node {node} stopped by itself: {why}"))),
        }
    }
    Ok(())
}
