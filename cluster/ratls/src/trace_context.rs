//! The W3C `traceparent` header of outgoing requests.
//!
//! A binary that exports traces installs the function that makes the header, so that the others link no exporter. Source: ADR 0053.

use std::sync::OnceLock;

/// Name of the header.
pub const TRACEPARENT: &str = "traceparent";

static SOURCE: OnceLock<fn() -> Option<String>> = OnceLock::new();

/// Sets the function behind [`current`]. Only the first call counts.
pub fn install(source: fn() -> Option<String>) {
    SOURCE.get_or_init(|| source);
}

/// The header's value, if the calling task works for a sampled trace.
pub fn current() -> Option<String> {
    SOURCE.get().and_then(|source| source())
}
