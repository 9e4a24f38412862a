//! Fault injection: a share holder that returns wrong partials.
//!
//! Tests use it to show that clients notice. It needs the feature `insecure-rogue`, which release builds refuse.
//! Source: threshold.md §1.3, §10 item 5.

use std::sync::atomic::{AtomicBool, Ordering};

use dstack_protocol::release::PartialPlain;

static TWISTS: AtomicBool = AtomicBool::new(false);

/// Switches wrong partials on or off for this process.
pub fn twist(twists: bool) {
    TWISTS.store(twists, Ordering::SeqCst);
}

/// If switched on, makes the partial wrong but leaves it well-formed.
pub(crate) fn twisted(mut plain: PartialPlain) -> PartialPlain {
    if TWISTS.load(Ordering::SeqCst)
        && let Some(element) = plain.elements.first_mut()
    {
        *element = plain.vk;
    }
    plain
}
